"""What the adapters share about engines that reach p2pkv through Mooncake's or LMCache's code.

These *third-party connectors* build their own keys, from a model's name and the tokens. p2pkv adds
the engine's fingerprint to them: ``vllm.wrapped_connectors`` and ``sglang.wrapped_connectors`` do
that in the engine. The marks below let the shim and the LMCache adapters recognize such keys.

Every vLLM engine imports this module, so its own imports are minimal.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

HASH_MARK = b"p2pkv"
"""Mooncake's connector for vLLM gets block hashes that begin with this and the fingerprint."""
TAG = "p2pkv"
"""LMCache inside an engine gets a tag of this name."""
SALT_MARK = "p2pkv-"
"""LMCache's server gets salts that begin with this."""
UNSHARED = "p2pkv-unshared"
"""The salt, or the tag's name, of a request that shares no blocks. Nothing is stored under it."""
CAPABILITY = "p2pkv"
"""An LMCache server with p2pkv's adapter lists this among its capabilities."""
ASK_TIMEOUT_S = 30.0
"""An engine waits this long for that list, from a server that has just answered its connector."""

WHY_UNMARKED = (
    "vLLM's keys lack the engine's fingerprint, so nothing is loaded or saved. Check that "
    "VLLM_PLUGINS is unset or includes p2pkv, and look for an earlier message of p2pkv"
)
WHY_NOT_ASKED = (
    "cannot ask LMCache's server whether it uses p2pkv. If it does, nothing is loaded or saved "
    "until this engine restarts: %r"
)


class Scope(NamedTuple):
    """What the shim does with the keys of one call."""

    folder: str | None = ""
    """The part of the store's keys between the tenant and the caller's key. With None, every key is
    a miss."""
    why_not_saved: str = ""


def has_fingerprint(salt: str) -> bool:
    """Returns True if p2pkv's plugin has made this salt for LMCache's server."""
    return bool(re.fullmatch(SALT_MARK + "[0-9a-f]{32}", salt))


def any_server_uses_p2pkv(clients: Iterable[Any]) -> bool:
    """Asks LMCache's servers through these clients of theirs. Raises what the clients raise."""
    answers = [client.get_experimental() for client in clients]
    return any(CAPABILITY in answer.result(timeout=ASK_TIMEOUT_S) for answer in answers)


def is_under_shim() -> bool:
    """Returns True if this process gets the shim when it imports Mooncake's store."""
    try:
        spec = find_spec("mooncake")
    except (ImportError, ValueError):
        return False
    return Path((spec and spec.origin) or "").match("p2pkv/adapters/shim/mooncake/__init__.py")


def lacks_fingerprint(key: Any) -> bool:
    """Returns True if this process is a vLLM worker, and its connector's key has no fingerprint.

    The plugin is then disabled, has failed, or does not know that connector.
    """
    text = str(key)
    if f"@{HASH_MARK.hex()}" in text or f"@{TAG}%" in text:
        return False
    transfer = sys.modules.get("vllm.distributed.kv_transfer")
    return transfer is not None and bool(transfer.has_kv_transfer_group())
