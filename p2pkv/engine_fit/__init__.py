"""What each adapter relies on in its engine, and the check of an installed engine against that.

``of_vllm``, ``of_sglang`` and ``of_lmcache`` are the lists, written in the ``rules``. A release
that is newer than the tested ones is used only if it meets them, and the tests hold every supported
release against the same lists. The rules read the engine's ``sources`` and import nothing of it,
since an import takes seconds and may touch a GPU.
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
    """Returns a phrase for each thing that the rules ask of this version and the sources lack."""
    found: list[str] = []
    for rule in rules:
        found += rule.changes(sources, version)
    return list(dict.fromkeys(found))


__all__ = ["RELIED_ON", "Sources", "changes"]
