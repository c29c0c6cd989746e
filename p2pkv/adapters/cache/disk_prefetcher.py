"""Lets the nodes decide whether a hit on disk is worth loading (``Loads.is_in_time``)."""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.adapters import logs
from p2pkv.adapters.cache.bounds import LOOKUP_KEYS_MAX
from p2pkv.adapters.cache.cache import Cache
from p2pkv.adapters.failure_log import FailureLog

log = logs.logger(__name__)


class DiskPrefetcher:
    """Thread-safe."""

    def __init__(self, cache: Cache) -> None:
        self.cache, self._failure_log = cache, FailureLog(log)

    def prefetch(self, keys: Sequence[bytes], within: float | None, spare_s: float = 0) -> bool:
        """Prefetches a hit's keys from disk, unless their nodes decline. Returns False if one does.

        ``within`` is the time to compute the hit instead, and ``spare_s`` the time until its
        request will run. The decision is final, so only a load's deadline can overrule it.
        """
        if within is not None:
            options = {"within": within, "hit_keys": len(keys), "spare_ms": int(1000 * spare_s)}
            if False in self.cache.present(keys[:LOOKUP_KEYS_MAX], prefetch=True, **options):
                self._failure_log.report_declined()
                return False
            keys = keys[LOOKUP_KEYS_MAX:]
        if keys:
            self.cache.submit_prefetch(keys)
        return True
