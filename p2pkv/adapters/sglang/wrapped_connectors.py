"""Puts the engine's fingerprint into the keys of SGLang's code for Mooncake and LMCache.

``Engine`` decides when pages may be loaded and saved, as it does for p2pkv's own backend. It also
completes each request's ``extra_key``, which both Mooncake's and LMCache's keys cover.

Each rank hashes its own weights, and may finish later or get another digest than its peers. That is
harmless where SGLang takes the shortest hit of all ranks. With LMCache, one rank looks up for all,
so the ranks first agree on a fingerprint. The direct linker's first pipeline stage does so too, but
the stages run apart, and cannot agree while they serve.

With several stages, the linker therefore waits up to four minutes at startup for the fingerprint.
Mooncake's keys get the prefix ``mc/<tenant_id>/<fingerprint>/``, and LMCache's server gets the
fingerprint in its ``cache_salt``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.fingerprint.announcing import SETTINGS, WEIGHTS
from p2pkv.adapters.fingerprint.settings import digest_of
from p2pkv.adapters.options import SECTION
from p2pkv.adapters.sglang import internals
from p2pkv.adapters.sglang.engine import Engine, EngineState
from p2pkv.adapters.sglang.identity import Content
from p2pkv.adapters.sglang.options import Options
from p2pkv.adapters.wrapped_connectors import SALT_MARK, UNSHARED, Scope
from p2pkv.engine_fit.versions import importing

log = logs.logger("p2pkv.adapters.sglang")

WHY_NOT_SAVED = (
    "the engine's weights are being read or updated, or its cache may have pages of earlier ones "
    "or of a prefill engine"
)
HARMLESS = ("memory.lmcache_config_file", "memory.*linker*")
"""These arguments say where pages are stored, and have each host's addresses."""
STAGES_TIMEOUT_S = 240.0
"""The stages of a direct linker wait this long at startup for their fingerprints. A stage that
lacked its own would fail to load the first stage's hits, and SGLang would abort those requests."""
DIGITS = 15
"""A fingerprint has this many hexadecimal digits, so that it fits into an int64."""


class _Fingerprint:
    """This rank's fingerprint for pages of this ``shape``, which says what the keys leave out."""

    def __init__(self, engine: Engine, shape: Mapping[str, Any]) -> None:
        self._engine, self._shape = engine, {name: str(part) for name, part in shape.items()}
        self._last: tuple[Content | None, str] = None, ""
        engine.serve_third_party()

    def of(self, state: EngineState) -> str | None:
        """Returns the fingerprint's digest, or None while loads are disabled. Thread-safe."""
        if not state.loads or state.content is None:
            return None
        self._engine.note_load()
        return self.digest(state.content)

    def digest(self, content: Content) -> str:
        """Logs the fingerprint if it is new."""
        last, digest = self._last
        if content != last:
            parts = {WEIGHTS: content.weights, SETTINGS: content.settings, **self._shape}
            digest = digest_of(parts)[:DIGITS]
            self._last = content, digest
            log.info("fingerprint %s: %s, %s", digest, content.architecture, parts)
        return digest


def _engine(extra: Mapping[str, Any] | None) -> Engine | None:
    """Returns the calling engine, if any. Raises ConfigError."""
    harmless = (extra or {}).get(SECTION, {}).get("harmless_settings", ())
    with importing("sglang", "third-party connectors"):
        return Engine.of_caller(Options.read({"harmless_settings": [*HARMLESS, *harmless]}))


# -- Mooncake


def scope_of_shim(config: Any, *, is_linker: bool) -> Callable[[], Scope] | None:
    """Returns a function that tells the shim what to do with keys, or None outside an engine.

    Call it while SGLang creates a MooncakeStore with this HiCacheStorageConfig.
    """
    if (engine := _engine(config.extra_config)) is None:
        return None
    fingerprint = _Fingerprint(engine, _shape(engine, config, is_linker=is_linker))
    if is_linker and config.pp_size > 1:
        engine.wait_for_weights(STAGES_TIMEOUT_S)
    if engine.state.is_known and engine.state.content is not None:
        fingerprint.digest(engine.state.content)

    def scope() -> Scope:
        state = engine.state
        if (digest := fingerprint.of(state)) is None:
            return Scope(None, WHY_NOT_SAVED)
        return Scope(f"{digest}/", "" if state.saves else WHY_NOT_SAVED)

    return scope


def _shape(engine: Engine, config: Any, *, is_linker: bool) -> dict[str, Any]:
    """Returns how pages are split and arranged. Mooncake's keys have only the ranks' numbers."""
    if getattr(config, "unified_suffixes", None):  # These keys describe their values.
        return {"layout": "unified"}
    ranks = config.tp_lcm_size if config.should_split_heads else config.tp_size
    layout = "linker" if is_linker else internals.server_arguments()["memory.hicache_mem_layout"]
    return {
        "layout": layout,
        "ranks": 1 if internals.is_replicated(config) and not engine.has_states else ranks,
        "stages": config.pp_size,
        "contexts": config.attn_cp_size,
    }


# -- LMCache


def wrap_lmcache(connector: Any) -> None:
    """Adds the fingerprint to the salts of LMCache's connector. Call it from the scheduler.

    Both wrapped methods are collectives of all ranks, so all of them get the same salt.
    """
    look_up, store = connector.submit_lookup, connector.submit_store
    try:
        fingerprint_of_all = _agreement(connector)
    except Exception:
        log.exception("cannot identify the engine's pages, so nothing is loaded or saved")
        fingerprint_of_all = None

    def salted(given: str, *, saving: bool) -> str:
        digest = fingerprint_of_all(saving) if fingerprint_of_all else None
        return UNSHARED if digest is None else SALT_MARK + digest_of({digest: given})

    def submit_lookup(*arguments: Any, cache_salt: str, **keywords: Any) -> Any:
        return look_up(*arguments, cache_salt=salted(cache_salt, saving=False), **keywords)

    def submit_store(*arguments: Any, cache_salt: str, **keywords: Any) -> Any:
        salt = salted(cache_salt, saving=True)
        return None if salt == UNSHARED else store(*arguments, cache_salt=salt, **keywords)

    connector.submit_lookup, connector.submit_store = submit_lookup, submit_store


def _agreement(connector: Any) -> Callable[[bool], str | None]:
    """Returns a collective that gives the fingerprint for a load, or with True for a save."""
    import torch

    if (engine := _engine(None)) is None:
        raise LookupError("SGLang's scheduler is not found")
    fingerprint = _Fingerprint(engine, {"layout": "lmcache", "stages": connector.pp_size})
    rank, ranks = connector.sglang_worker_id, connector.sglang_world_size
    all_reduce = connector.parallel_all_reduce

    def agree(saving: bool) -> str | None:
        state = engine.state
        own = None if saving and not state.saves else fingerprint.of(state)
        slots = torch.zeros(ranks, dtype=torch.int64, device="cpu")
        slots[rank] = 0 if own is None else int(own, 16)
        all_reduce(slots, torch.distributed.ReduceOp.MAX)
        if 0 in (found := slots.tolist()):
            return None
        return own if len(set(found)) == 1 else digest_of({"ranks": str(found)})[:DIGITS]

    return agree
