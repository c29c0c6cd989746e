"""The fingerprint and the block names of a running engine, which follow its weights.

Anything that a user has the core do may have changed the weights, so the workers are asked for
their digest before the next block is looked up or saved. The core's thread waits for the answer:
no block is ever named by weights that are gone. An update deletes nothing and needs no store.
"""

from __future__ import annotations

import enum
import time
from collections.abc import Sequence
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.settings import digest_of, flatten
from p2pkv.adapters.vllm.identity import fingerprints, inspection
from p2pkv.adapters.vllm.identity.block_names import BlockNames, ByContent
from p2pkv.adapters.vllm.identity.harmless import HARMLESS
from p2pkv.adapters.vllm.identity.loras import Loras
from p2pkv.adapters.vllm.identity.naming import BlockNaming
from p2pkv.adapters.vllm.internals import Call, EngineCoreAccess, PrefixCacheReset, started_ns
from p2pkv.adapters.vllm.metadata import LOG
from p2pkv.adapters.weights import unique

log = logs.logger(LOG)


class Doubt(enum.IntEnum):
    """Why the weights may no longer be those of the fingerprint. The higher value wins."""

    NONE = 0
    WAS_IDLE = 1
    """A trainer that shares the model's memory may have written to it. A spot check tells."""
    CACHE_RESET = 2
    """A trainer resets the cache after it has written. All parameters are read."""
    WORKERS_CALLED = 3
    """A user has had the workers run something. All parameters are read."""


class EngineIdentity:
    """All calls come from the core's thread. Raises ConfigError if the options demand another
    fingerprint.

    ``by_name``: the engine's fingerprint as far as it does not depend on the workers' reports.
    ``offloads``: the engine keeps blocks in a connector, which a plain reset does not clear.
    ``shape``: see ``BlockNaming.fingerprint``.
    """

    def __init__(
        self,
        core: EngineCoreAccess,
        cache: Cache,
        naming: BlockNaming,
        by_name: Fingerprint,
        hash_tokens: int,
        *,
        offloads: bool = False,
        shape: Fingerprint | None = None,
    ) -> None:
        self._core, self._cache, self._offloads = core, cache, offloads
        config = core.config
        reports = core.ask_workers(inspection.report, started_ns(config))
        settings = _merged([report.settings for report in reports])
        self._weights = self._first_weights = _combined([report.weights for report in reports])
        architecture = str(config.model_config.architecture)
        self._first = self.fingerprint = naming.fingerprint(
            by_name, architecture, self._weights, settings, shape
        )
        self._doubt = Doubt.NONE
        self._loras = Loras(flatten({"lora": config.lora_config}, HARMLESS))
        not_reusable = max(report.not_reusable for report in reports)
        if not_reusable:
            log.warning("nothing is loaded or saved: %s", not_reusable)
        loras = ByContent(self._loras.digest, core.hash_blocks) if naming.digests_loras else None
        self.names = BlockNames(
            hash_tokens,
            reusable=not not_reusable,
            media_hashed=_hashes_media(config),
            loras=loras,
            warn=lambda text: log.warning("%s", text),
        )
        cache.usage.model = by_name.model
        cache.announce(self.fingerprint, settings=naming.counted_settings(settings))
        core.wrap_add_request(self._add_request)
        core.wrap_collective_rpc(self._call_workers)
        core.wrap_reset_prefix_cache(self._reset_cache)
        core.wrap_add_lora(self._add_lora)
        core.wrap_remove_lora(self._remove_lora)

    def refresh(self) -> bool:
        """Brings the fingerprint up to date, and returns True if it has changed. Costs nothing
        unless something has put the weights in doubt.

        A paused engine may have given their memory away, so call this only if it is not paused, or
        computes all the same.
        """
        if not self._doubt:
            return False
        thorough, self._doubt = self._doubt > Doubt.WAS_IDLE, Doubt.NONE
        try:
            weights = _combined(self._core.ask_workers(inspection.weights_digest, thorough))
        except Exception:  # if a worker has died, the engine learns of it in its own way
            log.exception("the workers do not tell their weights, so no blocks are shared")
            weights = unique()
        if weights == self._weights:
            return False
        self._weights = weights
        unchanged = weights == self._first_weights
        self.fingerprint = (
            self._first if unchanged else fingerprints.with_weights(self._first, weights)
        )
        self.names.weights_changed()
        self._cache.announce_update(self.fingerprint)
        return True

    @property
    def may_be_updated(self) -> bool:
        """Returns True if the workers have run something whose effect ``refresh`` has yet
        to see.
        """
        return self._doubt is Doubt.WORKERS_CALLED

    # -- what the core is asked to do

    def _add_request(self, call: Call, request: Any) -> Any:
        if self._core.idle:
            self._doubt = max(self._doubt, Doubt.WAS_IDLE)
        return call()

    def _call_workers(self, call: Call, by_engine: bool) -> Any:
        self._doubt = Doubt.WORKERS_CALLED
        result = call()
        self._core.ask_workers(inspection.update_ended, by_engine)
        return result

    def _reset_cache(self, call: Call, reset: PrefixCacheReset) -> Any:
        self._doubt = max(self._doubt, Doubt.CACHE_RESET)
        cleared = call()
        if cleared and (reset.connector or not self._offloads):
            self.names.cache_cleared()
        return cleared

    def _add_lora(self, call: Call, lora: Any) -> Any:
        began_ns = time.time_ns()
        added = call()
        self._loras.loaded(lora, began_ns)
        return added

    def _remove_lora(self, call: Call, lora_id: int) -> Any:
        removed = call()
        self._loras.removed(lora_id)
        return removed


def _hashes_media(config: Any) -> bool:
    media = config.model_config.multimodal_config
    return bool(
        not media or media.mm_processor_cache_gb or config.cache_config.enable_prefix_caching
    )


def _combined(digests: Sequence[str]) -> str:
    """Workers that agree give one digest, so that it does not depend on their number."""
    if len(set(digests)) == 1:
        return digests[0]
    return digest_of({str(rank): digest for rank, digest in enumerate(digests)})


def _merged(of_workers: Sequence[dict[str, str]]) -> dict[str, str]:
    names = {name for settings in of_workers for name in settings}
    return {
        name: " | ".join(dict.fromkeys(settings.get(name, "not set") for settings in of_workers))
        for name in names
    }
