"""Detects a store in which an engine keeps KV blocks or encoder outputs. Both depend on weights.

The call stack of ``setup`` tells. Any other store keeps its keys as they are.

Some of the engines' options cannot work. With ``reuse_pd_transfer_engine``, vLLM registers no
memory. SGLang's ``check_server`` and TensorRT-LLM's ``mooncake_store.pool`` wait for a real master.
LMDeploy requires a positive ``global_segment_size``.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Sequence
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.wrapped_connectors import WHY_UNMARKED, Scope, lacks_fingerprint

log = logs.logger("p2pkv.adapters.mooncake")

WARM_UP = "sglang_mooncake_store_warmup_key"
"""SGLang fails to start unless it can write and read a key that begins with this."""

ENCODER_STORES = {"mooncake_store_embedding", "mooncake_embedding_store"}
"""The modules of vLLM's and SGLang's stores for encoder outputs."""
WITHOUT_ENCODER = Scope(
    None,
    "the keys of encoder outputs do not identify the weights, so nothing is loaded or saved. "
    "Under vLLM, use P2PKVEncoderConnector instead",
)

ScopeOf = Callable[[Sequence[Any]], Scope]
"""Returns what happens to the keys of a call."""


def as_they_are(keys: Sequence[Any]) -> Scope:
    return Scope()


def scopes_of_caller() -> ScopeOf:
    """Returns the rule for the store that is being set up. If an engine cannot be identified, all
    its keys are misses."""
    callers = {}
    for frame, _ in traceback.walk_stack(sys._getframe()):
        engine, *modules = str(frame.f_globals.get("__name__")).split(".")
        if engine in ("vllm", "sglang") and ENCODER_STORES.intersection(modules):
            return lambda keys: WITHOUT_ENCODER
        for base in type(frame.f_locals.get("self")).__mro__:
            callers[str(base.__module__).partition(".")[0], base.__name__] = frame.f_locals
    if ("vllm", "KVConnectorBase_V1") in callers or ("lmcache", "RemoteConnector") in callers:
        return _only_with_fingerprint
    if (backend := callers.get(("sglang", "MooncakeStore"))) is None:
        return as_they_are
    scope = _scope_of_sglang(backend, is_linker=("sglang", "MooncakeDirectLinker") in callers)
    if scope is None:
        return as_they_are
    return lambda keys: Scope() if len(keys) == 1 and str(keys[0]).startswith(WARM_UP) else scope()


def _only_with_fingerprint(keys: Sequence[Any]) -> Scope:
    """Under vLLM, the plugin has put the fingerprint into the keys."""
    return Scope(None, WHY_UNMARKED) if any(map(lacks_fingerprint, keys)) else Scope()


def _scope_of_sglang(variables: dict[str, Any], *, is_linker: bool) -> Callable[[], Scope] | None:
    """``variables`` are those of the constructor of SGLang's MooncakeStore."""
    try:
        from p2pkv.adapters.sglang.wrapped_connectors import scope_of_shim

        return scope_of_shim(variables["storage_config"], is_linker=is_linker)
    except Exception:
        log.exception("cannot identify the engine's pages, so nothing is loaded or saved")
        return lambda: Scope(None, "the engine is not identified")
