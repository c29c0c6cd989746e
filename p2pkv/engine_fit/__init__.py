"""Checks that an installed engine is compatible with its adapter.

``of_vllm.py``, ``of_sglang.py`` and ``of_lmcache.py`` list the engine APIs that each adapter
depends on, using the rule types in ``rules.py``. An engine release newer than the tested ones is
rejected if it breaks a rule in its adapter's list, unless ``P2PKV_UNTESTED_ENGINES=1`` is set.
``scripts/test-engines`` checks the oldest and the newest supported releases against the same lists.
The check is static: it parses the engine's files (``sources.py``), because importing an engine
takes seconds and may access a GPU.

``versions.py`` has the tested releases. This package imports only the shared basics, and never an
engine.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from p2pkv.engine_fit import of_lmcache, of_sglang, of_vllm
from p2pkv.engine_fit.rules import FitRule, Version
from p2pkv.engine_fit.sources import Sources

RELIED_ON: Mapping[str, Mapping[str, Sequence[FitRule]]] = {
    "vllm": of_vllm.RELIED_ON,
    "sglang": of_sglang.RELIED_ON,
    "lmcache": of_lmcache.RELIED_ON,
}
"""The rules by the name of the engine, and by the name of the adapter's class."""


def changes(rules: Sequence[FitRule], sources: Sources, version: Version) -> list[str]:
    """Describes each requirement for this version that the engine's sources do not meet."""
    found: list[str] = []
    for rule in rules:
        found += rule.changes(sources, version)
    return list(dict.fromkeys(found))


__all__ = ["RELIED_ON", "Sources", "changes"]
