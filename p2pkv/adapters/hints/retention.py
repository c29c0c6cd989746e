"""Pins and unpins stored blocks, as requested by the ``kv_hints`` of an engine's requests.

A request can use a hint to protect its blocks from eviction for some time (docs/routers.md). The
vLLM and SGLang adapters pass the hints to ``Retention``. It sends the pins from a background
thread, so the engine never waits for the store. ``hints.py`` decides what is pinned and for how
long.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from p2pkv import clock
from p2pkv.adapters import logs
from p2pkv.adapters.cache.cache import CLOSE_TIMEOUT_S, Cache
from p2pkv.adapters.cache.outcomes import attempt
from p2pkv.adapters.failure_log import FailureLog
from p2pkv.adapters.hints import hints
from p2pkv.adapters.hints.hints import Hints, PendingRetains, PinLease, PinLeases
from p2pkv.errors import QuotaExceeded

log = logs.logger(__name__)

COUNTS = {
    "hints": "Requests with kv_hints",
    "hints_ignored": "Envelopes and actions of kv_hints that were ignored",
    "retained_bytes": "Bytes that were pinned for kv_hints",
    "released_bytes": "Bytes that were pinned for kv_hints and later unpinned",
    "retain_refused_values": "Pins that were rejected because of a limit or a node's quota",
}
"""The counters' names and descriptions."""

Keys = Callable[[], Sequence[bytes]]
"""Gives the keys of a request, the most useful first. It is called only if they are retained."""


class Change(NamedTuple):
    releases: Sequence[str]
    retains: Mapping[str, float]
    keys: Sequence[bytes]

    @property
    def weight(self) -> int:
        return len(self.releases) + len(self.retains) * (1 + len(self.keys))


class Retention:
    """Pins and unpins an engine's blocks as its requests' ``kv_hints`` demand. Thread-safe.

    ``count`` is called with increments of the COUNTS metrics as keyword arguments. Pins remain
    after ``close`` until they expire, so a conversation's blocks stay pinned across an engine
    restart.
    """

    def __init__(self, cache: Cache, count: Callable[..., None] = lambda **counts: None) -> None:
        self._cache = cache
        self._timeout_s = cache.config.unsized_timeout_s
        """Pinning a value on disk waits for it to be read, so pins use a load's timeout."""
        self._report = count
        self._failure_log = FailureLog(log)
        self._leases = PinLeases(cache.config.retain_bytes_max, cache.config.retain_ttl_max_s)
        """Only the background thread accesses the leases, so they need no lock."""
        self._changed = threading.Condition()
        """Guards all that follows."""
        self._pending = PendingRetains()
        self._changes: list[Change] = []
        self._weight = 0
        self._counts: Counter[str] = Counter()
        self._thread: threading.Thread | None = None
        self._closed = False

    # -- the engine's side

    def arrived(self, request: str, envelope: Any) -> set[int]:
        """Handles a new request's hints, and returns the hashes of the blocks to fetch.

        Releases take effect now. Retains are deferred until ``finished`` is called.
        """
        if envelope is None:
            return set()
        given = self._parse(envelope)
        with self._changed:
            self._pending.arrived(request, given)
        self._submit(given.releases, {}, list)
        return given.fetches

    def retains(self, request: str) -> bool:
        """Returns True if the request's blocks are to be pinned when it ends."""
        with self._changed:
            return request in self._pending

    def finished(self, request: str, keys: Keys) -> None:
        with self._changed:
            retains = self._pending.finished(request)
        self._submit((), retains, keys)

    def apply(self, envelope: Any, keys: Keys) -> None:
        """Applies releases and retains immediately, for an engine that does not report finished
        requests."""
        if envelope is not None:
            given = self._parse(envelope)
            self._submit(given.releases, given.retains, keys)

    def _parse(self, envelope: Any) -> Hints:
        given = hints.parse(envelope)
        self._count(hints=1, hints_ignored=len(given.ignored))
        for reason in given.ignored:
            self._failure_log.report("a hint is ignored", reason, reason)
        return given

    def _submit(self, releases: Sequence[str], retains: Mapping[str, float], keys: Keys) -> None:
        if not (releases or retains) or not self._cache.config.retain_bytes_max:
            return
        wanted = keys()[: hints.KEYS_MAX // len(retains)] if retains else ()
        change = Change(releases, retains, wanted)
        with self._changed:
            taken = self._weight <= hints.KEYS_MAX and not self._closed
            if taken:
                self._changes.append(change)
                self._weight += change.weight
                self._changed.notify()
            if taken and self._thread is None:
                self._thread = threading.Thread(target=self._run, name="p2pkv-hints", daemon=True)
                self._thread.start()
        if not taken:
            self._count(hints_ignored=len(releases) + len(retains))
            self._failure_log.report_dropped("hint", "the queue was full")

    def _count(self, **counts: int) -> None:
        with self._changed:
            self._counts.update(counts)
        self._report(**counts)

    def figures(self) -> dict[str, int]:
        with self._changed:
            return {f"{name}_total": self._counts[name] for name in COUNTS}

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify()
        if self._thread is not None:
            self._thread.join(CLOSE_TIMEOUT_S)

    # -- the thread

    def _run(self) -> None:
        while (changes := self._wait()) is not None:
            self._step(changes)

    def _wait(self) -> list[Change] | None:
        """Waits for new changes or a due lease. Returns the changes, or None after ``close``."""
        at = self._leases.next_at
        timeout_s = None if at is None else (at - clock.monotonic()) / clock.SECOND_NS
        with self._changed:
            self._changed.wait_for(lambda: self._changes or self._closed, timeout_s)
            changes, self._changes, self._weight = self._changes, [], 0
            return None if self._closed else changes

    def _step(self, changes: Sequence[Change]) -> None:
        leases, now = self._leases, clock.monotonic()
        for releases, retains, keys in changes:
            for name in releases:
                leases.release(name)
            for name, ttl_s in retains.items():
                refused = leases.retain(name, keys, ttl_s, now)
                self._refuse(keys[len(keys) - refused :], "there are too many leases or keys")
        before = leases.pinned_bytes
        while keys := leases.to_unpin(clock.monotonic()):
            outcomes = self._request(self._cache.client.unpin, keys)
            leases.unpinned(keys, [isinstance(outcome, bool) for outcome in outcomes])
        self._count(released_bytes=before - leases.pinned_bytes)
        before = leases.pinned_bytes
        if due := leases.to_pin(clock.monotonic()):
            self._pin(*due)
        grown = leases.pinned_bytes - before
        self._count(retained_bytes=max(grown, 0), released_bytes=max(-grown, 0))

    def _pin(self, lease: PinLease, keys: Sequence[bytes]) -> None:
        new = self._leases.unsized(keys)
        found = attempt(new, lambda: self._cache.sizes(new, timeout=self._timeout_s)) if new else []
        sizes = {key: size for key, size in zip(new, found, strict=True) if isinstance(size, int)}
        admitted, refused = self._leases.admit(lease, keys, sizes)
        self._refuse(refused, "the engine's leases have reached cache.retain_bytes_max")
        left_ns = max(lease.ends_at - clock.monotonic(), clock.MILLISECOND_NS)
        responses = self._request(self._cache.client.pin, admitted, ttl=left_ns / clock.SECOND_NS)
        outcomes, over_quota = {}, []
        for key, response in zip(admitted, responses, strict=True):
            if isinstance(response, QuotaExceeded):
                over_quota.append(key)
                response = False
            outcomes[key] = response if isinstance(response, bool) else None
        self._refuse(over_quota, "a node has reached its hard_pin_quota")
        self._leases.pinned(lease, outcomes, clock.monotonic())

    def _refuse(self, keys: Sequence[bytes], why: str) -> None:
        """Counts keys that cannot be pinned, and marks them as used so that they are
        evicted later.
        """
        if keys:
            self._cache.submit_prefetch(keys)
            self._count(retain_refused_values=len(keys))
            self._failure_log.report("blocks are not retained", why, why)

    def _request(
        self, call: Callable[..., Any], keys: Sequence[bytes], **options: Any
    ) -> list[Any]:
        def some(items: Sequence[int]) -> Any:
            return call([keys[i] for i in items], timeout=self._timeout_s, **options)

        return attempt(keys, lambda: self._cache.ask(keys, some)) if keys else []
