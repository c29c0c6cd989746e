"""Wraps a client as an engine's cache. Store errors and timeouts become cache misses.

* Each node has a circuit breaker. After ``failures_max`` consecutive failed reads or writes,
  the node is skipped until a background probe succeeds, and its keys miss immediately. In a
  ``write_once`` cache, failed writes stop only writes, and backups serve a skipped node's keys.
* Background work runs in thread pools with bounded queues. Under overload, jobs are dropped and
  counted (load shedding), so callers never wait for queue space.
* ``exists`` and ``match`` mark their hits as recently used and prefetch them from disk. Hits that
  would take longer to load than to compute are reported as misses (see ``cost_model.py``).
* If lookups name their ``request``, its hits are counted once, however often it repeats the lookup.
* ``why_miss`` explains a miss, and the log reports the number of hits.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from functools import partial
from itertools import compress
from types import TracebackType
from typing import Any, Self

from p2pkv import clock
from p2pkv.adapters import logs
from p2pkv.adapters.cache.backlog import BacklogLimits
from p2pkv.adapters.cache.bounds import LOOKUP_KEYS_MAX
from p2pkv.adapters.cache.cost_model import CostModel
from p2pkv.adapters.cache.guarded_calls import Call, GuardedCalls, Read
from p2pkv.adapters.cache.hit_counts import HitCounter
from p2pkv.adapters.cache.job_pool import Job, JobPool, StorePool
from p2pkv.adapters.cache.key_history import Reason, WhyMiss
from p2pkv.adapters.cache.load_pool import LoadPool
from p2pkv.adapters.cache.misses import MissExplainer, as_bytes
from p2pkv.adapters.cache.outcomes import TROUBLE, NotAsked, attempt, hits_from_start
from p2pkv.adapters.cache.probing import Prober
from p2pkv.adapters.cache.savings import Savings
from p2pkv.adapters.cache.sizes import size_of
from p2pkv.adapters.cache.usage import Reporter
from p2pkv.adapters.failure_log import FailureLog
from p2pkv.adapters.fingerprint.announcing import Announcer
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.nodes.circuit_breaker import Peer
from p2pkv.adapters.nodes.hosts import ThisHost
from p2pkv.adapters.nodes.survey import NodeSurvey
from p2pkv.client import Client
from p2pkv.client_access import NEIGHBOURS, OFFSET_MAX, RANK_DESCRIPTORS_MAX, ClientAccess, Key
from p2pkv.config import CacheConfig
from p2pkv.errors import DeadlineExceeded, InvalidArgument, OutOfRange, P2PKVError, Unreachable
from p2pkv.host.finalizers import defer_if_on_own_thread, run_in_background, watch
from p2pkv.protocol.wire import COST_US_MAX

log = logs.logger(__name__)

CLOSE_TIMEOUT_S = 5.0

Done = Callable[[list[Any]], None]
"""A callback that gets the outcome of each key, on a thread of the cache."""


def _backlog_limits(config: CacheConfig) -> BacklogLimits:
    """Returns the limits on the work that may wait in a queue."""
    return BacklogLimits(config.jobs_max, config.jobs_bytes_max, _ns(config.job_age_max_s))


class Cache:
    """Wraps a client for use as an inference engine's cache. Thread-safe.

    Most calls return one *outcome* per key: the client's result, or a ``P2PKVError`` as a value.
    These calls do not raise store failures. Bad arguments still raise ``InvalidArgument``, and a
    closed client raises ``ClosedClient``.

    The constructor's options are:

    - ``owned``: ``close`` also closes the client.
    - ``measures``: estimate the engine's prefill speed from the time between a miss and the
      ``store`` of the same key.
    - ``host``: nodes with this host label count as local. By default, the local nodes are those
      that run on the same kernel as this process.
    - ``write_once``: declares that you store all values with ``write_once=True``, so that a key
      always has the same content. A node that may not serve its buckets, for example because it is
      fenced, still returns such values. With this option, reads of that node's other keys fail
      immediately instead of being retried.

    These names are for any program, and most programs need only the first two groups:

    - Lifecycle: ``connect``, ``announce``, ``announce_update``, ``flush``, ``close``
    - Blocks: ``match``, ``exists``, ``finished``, ``load``, ``store``, ``get``, ``sizes``,
      ``delete``
    - Background calls: ``submit_exists``, ``submit_presence``, ``submit_prefetch``,
      ``submit_load``, ``submit_store``
    - Custom calls: ``ask``, ``submit_ask``, ``count``, ``patience``, ``client``, ``config``
    - Diagnostics: ``why_miss``, ``figures``, ``usage``

    Every other name is meant for p2pkv's own adapters.
    """

    def __init__(
        self,
        client: Client,
        config: CacheConfig | None = None,
        *,
        owned: bool = False,
        measures: bool = False,
        host: str = "",
        write_once: bool = False,
    ) -> None:
        self.client = client
        self.config = config = config or CacheConfig()
        self.usage = usage = Reporter(client)
        self._access = ClientAccess(client)
        self._announcer = Announcer(client, lambda found: usage.describe(unshared=found))

        # These are meant for p2pkv's own adapters.
        self.calls = calls = GuardedCalls(client, config, self._announcer.renew_soon, write_once)
        self.host = ThisHost(client, calls.health, host)
        self.survey = NodeSurvey(client, self.host, config.probe_timeout_s, calls.note_silent)
        calls.follow_ring = self.survey.follow_ring
        self.savings = Savings(usage)
        self.counts_savings = True
        """An adapter with a better estimate of the time saved turns this off, and updates
        ``savings`` itself."""
        self.pace = CostModel(config.compute_bytes_per_s)
        """Decides whether a hit is loaded. ``exists``, ``load`` and ``store`` use it under a lock.

        An adapter that calls none of these methods may instead use it directly, from a single
        thread.
        """
        limits = _backlog_limits(config)
        self.store_pool = StorePool(config.threads, limits)
        """The threads of ``submit_store``. An adapter may give them jobs of its own."""
        self.load_pool = LoadPool(config.threads, limits)
        """The threads of ``submit_load``. An adapter may give them jobs of its own."""
        self.fetch_pool = JobPool("p2pkv-fetches", max(1, config.load_batches - 1), limits)
        """Extra threads that let one of an adapter's loads fetch several batches concurrently."""
        self.offer_pool = JobPool("p2pkv-offers", 1, limits)
        """Runs disk admission requests and recency updates (touches). A single thread keeps them in
        order."""

        self._owned = owned
        if owned and write_once:
            self._access.limit_connections(RANK_DESCRIPTORS_MAX)
        self._measures = measures
        self._failure_log = FailureLog(log)
        self._misses = MissExplainer(client, config.history_keys_max)
        self._lock = threading.Lock()
        """Guards ``pace`` and ``_hits``."""
        self._hits = HitCounter(config.requests_max)
        self._lookups = JobPool("p2pkv-lookups", config.threads, limits)
        """Lookups have their own threads, so that a lookup never waits behind a large transfer."""
        self._prefetches = JobPool("p2pkv-prefetches", config.threads, limits)
        """Prefetches have their own threads, so that they never delay a request's lookup."""
        pools = self.store_pool, self.offer_pool, self.load_pool, self._lookups, self._prefetches
        self._parts = (*pools, self.fetch_pool, calls.prober, self._announcer, self.usage)
        end = partial(_close, self._parts, self.survey, client if owned else None, CLOSE_TIMEOUT_S)
        self._watch = watch(self, partial(run_in_background, end))

    def connect(self, timeout_s: float) -> None:
        """Connects to the cluster, with a timeout of ``timeout_s`` seconds.

        This call is optional, but without it the first lookups may time out. Even with a longer
        timeout, it waits at most 5 s for an unresponsive node. It succeeds if any node responds.

        On failure, it raises an error such as ``Unreachable``, ``ClusterMismatch`` or
        ``AuthorityUnavailable``. The cache then probes the cluster in the background, and logs when
        the cluster responds.
        """
        try:
            if not self.survey.connect(timeout_s):
                raise Unreachable("no node of the cluster responded")
        except TROUBLE as e:
            self.calls.await_cluster(e)
            raise

    def announce(
        self,
        fingerprint: Fingerprint,
        *,
        settings: Mapping[str, str] | None = None,
        wait: bool = True,
        blocks_per_group: int | None = None,
    ) -> None:
        """Registers this engine's fingerprint, and logs how other engines of the same model differ.

        Pass the ``settings`` whose digest is in the fingerprint, so that the log can name the ones
        that differ. ``blocks_per_group`` is compared too, although it is not in the fingerprint.

        Raises ``ConfigError`` if a different fingerprint with the same digest is already
        registered. An engine that is already serving can pass ``wait=False``, which registers in
        the background and logs that error instead.
        """
        self.usage.count_as(fingerprint)
        self.usage.describe(blocks_per_group=blocks_per_group or 0)
        name = self.usage.model
        self._announcer.announce(fingerprint, settings or {}, wait, blocks_per_group, name)

    def announce_update(self, fingerprint: Fingerprint) -> None:
        """Registers the engine's new fingerprint after a weight update. Does not block."""
        self.usage.count_as(fingerprint)
        self.usage.describe(unshared={})
        self._announcer.announce_update(fingerprint)

    # -- lookups

    def exists(self, keys: Sequence[Key], *, request: Hashable = None) -> list[bool]:
        """Returns for each key whether it is known to be present. A failed lookup gives False.

        Values that would take longer to load than to compute give False too, if the cache knows the
        prefill speed from ``measures`` or from the option ``compute_bytes_per_s``.

        The timeout is ``lookup_timeout_s`` per batch of up to 4,096 keys. ``request`` identifies
        the engine's request, so that its hits are counted only at its first lookup. The metrics
        count only the leading consecutive hits, since an engine can use only a prefix.
        """
        return [outcome is True for outcome in self._exists(keys, request)]

    def match(self, keys: Sequence[Key], *, request: Hashable = None) -> int:
        """Returns the length of the longest prefix of ``keys`` that is present.

        Works like ``exists``, but does not prefetch values from disk beyond the first miss.
        """
        on_disk: set[bytes] = set()
        hits = hits_from_start(self._exists(keys, request, left_on_disk=on_disk))
        if on_disk and (cold := [key for key in keys[:hits] if as_bytes(key) in on_disk]):
            self.submit_prefetch(cold)
        return hits

    def _exists(
        self, keys: Sequence[Key], request: Hashable, within: float | None = None, **options: Any
    ) -> list[Any]:
        query = partial(self.present, keys, prefetch=True, **options)
        return self.exists_by(lambda s: (keys, query(within=s)), len(keys), request, within)

    def count(
        self,
        outcomes: Sequence[Any],
        *,
        request: Hashable = None,
        keys: Sequence[Key] = (),
        keys_of_one: Sequence[Key] = (),
    ) -> tuple[int, int]:
        """Adds the result of a custom lookup, run through ``ask``, to the metrics and the log.

        ``outcomes`` has one item per block, where True means present. Only the leading consecutive
        True items count as hits, and all others as misses. A block may have several keys, such as
        one per rank. Pass either ``keys``, with the same number of keys for each block, or
        ``keys_of_one``, all keys of one representative block. Returns the numbers of hits and
        misses that had not yet been counted for this ``request``.
        """
        hits = hits_from_start(outcomes)
        unavailable = sum([isinstance(o, TROUBLE) for o in outcomes[hits:] if o is not False])
        with self._lock:
            found, missed = self._hits.resolved(request, hits, len(outcomes) - hits, unavailable)
            report = self._hits.report(clock.monotonic())
        each = len(keys_of_one) or max(1, len(keys) // max(1, len(outcomes)))
        self.usage.count(keys_of_one or keys, found=found * each, missed=missed * each)
        if unavailable:
            self._failure_log.report_outcomes(
                "lookup", [o for o in outcomes if type(o) is not NotAsked]
            )
        if report:
            log.info("%s", report)
        return found, missed

    def finished(self, request: Hashable) -> None:
        """Drops the hit-counting state of a request that will do no more lookups."""
        with self._lock:
            self._hits.finished(request)

    def sizes(self, keys: Sequence[Key], *, timeout: float | None = None) -> list[Any]:
        """Returns the size of each value, or None for a miss, by default within
        ``lookup_timeout_s``.
        """
        timeout = timeout or self.config.lookup_timeout_s
        beyond = [(OFFSET_MAX, 0)]  # The error has the size, so no data is transferred.

        def call(client: Client, items: Sequence[int]) -> Sequence[Any]:
            return client.batch_get_range(_of(keys, items), beyond * len(items), timeout=timeout)

        return [o.size if isinstance(o, OutOfRange) else o for o in self.calls.read(keys, call)]

    # -- transfers

    def get(self, keys: Sequence[Key]) -> list[Any]:
        """Returns each value as bytes, or None for a miss, within ``unsized_timeout_s``."""
        timeout = self.config.unsized_timeout_s
        return self._load(keys, lambda client, i: client.batch_get(_of(keys, i), timeout=timeout))

    def load(
        self,
        keys: Sequence[Key],
        targets: Sequence[Any],
        *,
        ranges: Sequence[tuple[int, int | None]] | None = None,
        within: float | None = None,
        size: int | None = None,
        stream: Any = None,
        origins: Sequence[Key] = (),
        began: int | None = None,
        get: Callable[..., list[Any]] | None = None,
        may_decline: bool = False,
        times: bool = True,
    ) -> list[Any]:
        """Copies values into ``targets``, like ``Client.batch_get_into``.

        Returns for each key the number of bytes copied, None for a miss, or an error. The targets
        are written only during this call. After a miss or an error, the content of that key's
        target is undefined.

        - ``size``: the total bytes of all targets, if the caller knows it. It sets the timeout.
        - ``origins``: if ``keys`` name temporary copies relayed through the local node, the
          original keys. They decide whether the load counts as local.
        - ``began``: for relayed copies, the time at which relaying began, in nanoseconds of
          ``clock.monotonic``, so that the measured load time includes it.
        - ``get``: a function to call instead of ``Client.batch_get_into``.
        - ``may_decline``: skip the load if recent loads have been slower than computing. Each
          outcome is then a ``NotAsked`` error.
        - ``times``: record the load's duration for the choice between loading and computing. Pass
          False if the caller times its loads itself; ``may_decline`` then has no effect.
        """
        _check_pairs("targets", targets, keys)
        if ranges is not None:
            _check_pairs("ranges", ranges, keys)
        size = sum(map(size_of, targets)) if size is None else size
        began = began or clock.monotonic()
        options = {"within": within, "timeout": self.patience(size), "stream": stream}

        def call(client: Client, items: Sequence[int]) -> list[Any]:
            get_into = get or client.batch_get_into
            if len(items) == len(keys):
                return get_into(list(keys), list(targets), ranges=ranges, **options)
            some = ranges and _of(ranges, items)
            return get_into(_of(keys, items), _of(targets, items), ranges=some, **options)

        if not times:
            return self._load(keys, call, origins, began)
        local = sum(self.host.has(origins or keys))
        reads_disk = sum(self.host.has_in_memory(origins or keys)) < local
        if may_decline and not self._pays(len(keys), local):
            return [NotAsked("recent loads were slower than recomputing")] * len(keys)
        outcomes = self._load(keys, call, origins, began)
        if NotAsked in map(type, outcomes) or (within is None and None in outcomes):
            return outcomes  # Timing an incomplete load would overstate the load speed.
        now = clock.monotonic()
        with self._lock:
            self.pace.loaded(
                len(keys), size, (now - began) / clock.SECOND_NS, now, None if reads_disk else local
            )
        return outcomes

    def _pays(self, keys: int, local: int) -> bool:
        with self._lock:
            return self.pace.pays(keys, clock.monotonic(), local)

    def _load(
        self, keys: Sequence[Key], call: Read, origins: Sequence[Key] = (), began: int | None = None
    ) -> list[Any]:
        began, are_local = began or clock.monotonic(), self.host.has(origins or keys)
        if not all(are_local):
            self._access.keep_connections(keys)
        outcomes = self.calls.read(keys, call)
        now = clock.monotonic()
        if set(map(type, outcomes)) == {int}:  # The usual load needs no loop over its keys.
            sizes, loaded = outcomes, len(keys)
        else:
            sizes, loaded = _arrived(outcomes)
        if loaded:
            local = sum(compress(sizes, are_local))
            counts = {"loaded_keys": loaded, "loaded_bytes": sum(sizes), "local_bytes": local}
            self.usage.add_counts(counts)
        if self.counts_savings and (tokens := self.usage.tokens(origins or keys)):
            with self._lock:
                key_s = self.pace.measured_s
            self.savings.spent((now - began) / clock.SECOND_NS)
            token_s = None if key_s is None else key_s * len(keys) / tokens
            self.savings.loaded(tokens * loaded // len(keys), token_s, now)
        return outcomes

    def store(
        self,
        keys: Sequence[Key],
        values: Sequence[Any],
        *,
        ttl: float | None = None,
        skip_present: bool = False,
        size: int | None = None,
        **options: Any,
    ) -> list[Any]:
        """Stores values, each given as one buffer or as several.

        Returns for each key the number of copies stored, or an error. With ``skip_present``, it
        looks the keys up first and sends only the values that it did not find. The result is 0 for
        a key that ``skip_present`` skipped or ``if_absent`` found. It is also 0 if a put without
        ``write_once`` finds a write-once value.

        ``options`` are the same as for ``Client.put_from``. By default, ``cost`` is estimated from
        the engine's prefill speed, if that is known. A ``timeout`` can only shorten the cache's own
        timeout for the put (see ``patience``). ``size`` is the total bytes of all values, if the
        caller knows it.
        """
        _check_pairs("values", values, keys)
        size = sum(map(size_of, values)) if size is None else size
        if cost := self._cost_of(keys, size, options.get("cost")):
            options["cost"] = cost
        if skip_present:
            return self._store_missing(keys, values, ttl, options)
        given_s = options.pop("timeout", None)
        timeout = min(self.patience(size), math.inf if given_s is None else given_s)
        self._access.keep_connections(keys)
        outcomes = self.ask(
            keys,
            lambda i: self.client.batch_put_from(
                _of(keys, i), _of(values, i), ttl=ttl, timeout=timeout, **options
            ),
        )
        self._note_stored(keys, outcomes, ttl)
        return outcomes

    def _cost_of(self, keys: Sequence[Key], size: int, given: float | None) -> float | None:
        """Reports the keys to ``pace`` as computed, and returns the ``cost`` to store with them.

        The cost is ``given`` if set, and otherwise the estimated seconds to recompute one value.
        ``size`` is the total bytes of all values.
        """
        with self._lock:
            self.pace.stored(keys, clock.monotonic())
            if keys and not given and (cost := self.pace.cost_s(size / len(keys))):
                return min(cost, COST_US_MAX / 1e6)
        return given

    def _store_missing(
        self, keys: Sequence[Key], values: Sequence[Any], ttl: float | None, options: dict[str, Any]
    ) -> list[Any]:
        found = self.present(keys, skips_disks=self._access.saves_blocks)
        missing = [i for i, there in enumerate(found) if there is not True]
        outcomes: list[Any] = [0] * len(keys)
        if missing:
            stored = self.store(_of(keys, missing), _of(values, missing), ttl=ttl, **options)
            for i, outcome in zip(missing, stored, strict=True):
                outcomes[i] = outcome
        return outcomes

    def delete(self, keys: Sequence[Key]) -> list[Any]:
        """Deletes keys, and returns for each key whether it existed."""
        timeout = self.config.transfer_timeout_s
        outcomes = self.calls.write_uncounted(
            keys, lambda i: self.client.batch_delete(_of(keys, i), timeout=timeout)
        )
        self._misses.deleted([k for k, o in zip(keys, outcomes, strict=True) if o is True])
        return outcomes

    # -- background calls

    def submit_store(
        self, keys: Sequence[Key], values: Sequence[Any], done: Done | None = None, **options: Any
    ) -> bool:
        """Queues a ``store``. Returns False, and never calls ``done``, if the queue is full.

        ``done`` receives the outcomes, which are ``NotAsked`` errors if the job was dropped from
        the queue. The values' memory must not change until ``done`` has been called.
        """
        keys, values = list(keys), list(values)

        def run() -> None:
            outcomes = attempt(keys, lambda: self.store(keys, values, **options))
            if done is not None:
                done(outcomes)

        def drop(why: str) -> None:
            self._dropped(keys, why)
            if done is not None:
                done([NotAsked(f"the put was dropped: {why}")] * len(keys))

        taken = self.store_pool.submit(Job(run, drop), sum(map(size_of, values)))
        if not taken:
            self._dropped(keys, "the queue was full")
        return taken

    def submit_load(
        self,
        keys: Sequence[Key],
        targets: Sequence[Any],
        done: Done,
        *,
        on_disk: bool = False,
        **options: Any,
    ) -> bool:
        """Queues a ``load``. Returns False, and never calls ``done``, if the queue is full.

        The targets may be written until ``done`` has been called. ``on_disk`` says that a lookup
        found some of the values only on disk, so that other loads need not wait behind this one.
        """
        keys, targets = list(keys), list(targets)
        size = sum(map(size_of, targets))
        load = partial(self.load, keys, targets, **options)
        pool = self.load_pool.pool_for(is_local=all(self.host.has_in_memory(keys)), on_disk=on_disk)
        return self._submit(pool, keys, size, load, done)

    def submit_exists(
        self,
        keys: Sequence[Key],
        done: Done,
        *,
        request: Hashable = None,
        within: float | None = None,
        left_on_disk: set[bytes] | None = None,
    ) -> bool:
        """Queues an ``exists``. Returns False, and never calls ``done``, if the queue is full.

        ``done`` receives True, False or a ``P2PKVError`` for each key. Only True is a hit. If the
        queue is full, treat all keys as misses. For ``left_on_disk``, see ``CacheReads``.
        """
        keys = list(keys)
        look_up = partial(self._exists, keys, request, within, left_on_disk=left_on_disk)
        return self._submit(self._lookups, keys, 0, look_up, done)

    def submit_presence(self, keys: Sequence[Key], done: Done) -> bool:
        """Like ``submit_exists``, but updates neither metrics nor recency, and also reports hits
        that would be slower to load than to compute."""
        keys = list(keys)
        return self._submit(self._lookups, keys, 0, partial(self.present, keys), done)

    def submit_prefetch(self, keys: Sequence[Key]) -> bool:
        """Queues a prefetch, which marks the keys as used and loads them from disk into memory.

        Returns False if the queue is full.
        """
        keys = list(keys)
        mark = partial(self.present, keys, prefetch=True)
        return self._submit(self._prefetches, keys, 0, mark, lambda _: None)

    def submit_ask(self, keys: Sequence[Key], call: Call, done: Done) -> bool:
        """Queues an ``ask`` on the lookup threads. Returns False if the queue is full."""
        keys = list(keys)
        return self._submit(self._lookups, keys, 0, partial(self.ask, keys, call), done)

    def _submit(
        self,
        pool: JobPool,
        keys: Sequence[Key],
        size: int,
        call: Callable[[], list[Any]],
        done: Done,
    ) -> bool:
        def drop(why: str) -> None:
            self._failure_log.report_dropped("read", why)
            done([NotAsked(f"the read was dropped: {why}")] * len(keys))

        taken = pool.submit(Job(lambda: done(attempt(keys, call)), drop), size)
        if not taken:
            self._failure_log.report_dropped("read", "the queue was full")
        return taken

    # -- custom calls

    def ask(self, keys: Sequence[Key], call: Call) -> list[Any]:
        """Runs a custom client call through the circuit breakers, and returns each key's outcome.

        ``call`` receives the indices of the keys whose nodes are healthy. It must return their
        outcomes, or raise them as a ``BatchError``. The other keys get a ``NotAsked`` error.
        """
        return self.calls.write(keys, call)

    def read(self, keys: Sequence[Key], call: Call) -> list[Any]:
        """Works like ``ask``, for a call that only reads."""
        return self.calls.read(keys, lambda _, items: call(items))

    def patience(self, size: int) -> float:
        """Returns the timeout in seconds for a transfer of ``size`` bytes."""
        return self.config.transfer_timeout_s + size / self.config.transfer_bytes_per_s_min

    # -- diagnostics

    def _note_stored(self, keys: Sequence[Key], outcomes: Sequence[Any], ttl: float | None) -> None:
        """Adds the outcomes of puts to the metrics, and to the history for ``why_miss``."""
        self._misses.stored(keys, outcomes, 0 if ttl is None else _ns(ttl))
        kinds = list(map(type, outcomes))
        failed = sum(kinds.count(kind) for kind in set(kinds) if issubclass(kind, P2PKVError))
        self.usage.count(keys, saved=len(keys) - failed - outcomes.count(0), dropped=failed)

    def _dropped(self, keys: Sequence[Key], why: str) -> None:
        self.usage.count(keys, dropped=len(keys))
        self._failure_log.report_dropped("put", why)
        self._misses.dropped(keys, why)

    def why_miss(self, key: Key) -> WhyMiss:
        """Explains why a key is a miss. May take up to twice ``lookup_timeout_s``.

        The explanation uses this cache's history of its last ``history_keys_max`` keys. Operations
        of other clients are unknown. A key that this cache stored and another client deleted is
        therefore reported as evicted. A missing key that is not in the history is reported as never
        stored.
        """
        if refused := self.calls.refused([key], self.calls.health.unavailable):
            return WhyMiss(Reason.BREAKER_OPEN, str(refused[0]))
        timeout = self.config.lookup_timeout_s
        (there,) = self.present([key])
        if isinstance(there, P2PKVError):
            return WhyMiss(Reason.UNREACHABLE, f"{type(there).__name__}: {there}")
        return self._misses.why(key, there, timeout)

    def figures(self) -> dict[str, int]:
        """Returns the cache's metrics by name.

        Counters end in ``_total``. Hits and misses are counted in KV blocks, and ``exists`` and
        ``match`` count each key as one block.
        """
        hits, breakers = self._hits, self.calls.health
        return {
            "hits_total": hits.hits_total,
            "misses_total": hits.misses_total,
            "misses_unavailable_total": hits.unavailable_total,
            **self.savings.figures(),
            "peers_refused": len(breakers.failing),
            "breakers_opened_total": breakers.left_healthy_total,
            **self.client.rdma_metrics(),
            **{f"stores_{name}": n for name, n in self.store_pool.figures().items()},
            **{f"loads_{name}": n for name, n in self.load_pool.figures().items()},
            **{f"lookups_{name}": n for name, n in self._lookups.figures().items()},
            **{f"prefetches_{name}": n for name, n in self._prefetches.figures().items()},
        }

    # -- for p2pkv's own adapters

    def exists_by(
        self,
        look_up: Callable[[float | None], tuple[Sequence[Key], list[Any]]],
        number: int,
        request: Hashable = None,
        within: float | None = None,
    ) -> list[Any]:
        """Like ``exists``, for ``number`` values whose keys are determined by the lookup itself.

        ``look_up`` is called with the time budget for loading the values, in seconds, or with None
        for no limit. The budget is ``within``, or else is derived from the time to compute the
        values. ``look_up`` returns the keys and their outcomes. This method returns one outcome per
        key; only True is a hit.
        """
        with self._lock:
            within = within or self.pace.budget_s(number)
        began = clock.monotonic()
        keys, outcomes = look_up(within)
        now = clock.monotonic()
        if self.counts_savings and self.usage.counts_tokens:
            self.savings.spent((now - began) / clock.SECOND_NS)
        self.count(outcomes, request=request, keys=keys)
        found = [key for key, there in zip(keys, outcomes, strict=True) if there is True]
        missed = [key for key, there in zip(keys, outcomes, strict=True) if there is False]
        with self._lock:
            if self._measures:
                self.pace.missed(missed, now)
            worth = self.pace.worth_loading(len(found), partial(self.host.has, found), now)
        hits, declined = found[:worth], found[worth:]
        self._misses.looked_up(hits, declined, missed if within else (), now)
        if not declined:
            return outcomes
        self._failure_log.report_declined()
        loaded = set(map(as_bytes, hits))
        return [as_bytes(key) in loaded for key in keys]

    def note_computed(self, keys: Sequence[Key]) -> float:
        """Reports that the values of previously missed keys were computed, to time the prefill.

        This has an effect only with the constructor's ``measures``. ``store`` reports its own keys,
        so call this only if the values are stored under different keys than were looked up. Returns
        the prefill time per byte in seconds, or 0 if unknown.
        """
        with self._lock:
            self.pace.stored(keys, clock.monotonic())
            return self.pace.byte_cost_s

    def present(self, keys: Sequence[Key], **options: Any) -> list[Any]:
        """Returns the outcomes of ``Client.batch_exists``, without counting hits or misses.

        Accepts that call's options, and also ``left_on_disk`` (see ``CacheReads``). With
        ``skips_disks``, values that are only on disk are misses. With ``within``, the keys are one
        hit, whose values on a disk are all misses unless it can read all of them in time.
        """
        if options.pop("skips_disks", False):
            on_disk = options["left_on_disk"] = set[bytes]()
            found = self.present(keys, **options)
            pairs = zip(map(as_bytes, keys), found, strict=True)
            return [key not in on_disk and there for key, there in pairs] if on_disk else found
        timeout_s, left_on_disk = options.pop("timeout", None), options.pop("left_on_disk", None)
        hit_keys = options.pop("hit_keys", len(keys) if options.get("within") else 0)
        spare_ms = options.pop("spare_ms", 0)

        def query(client: Client, some: list[Key], timeout: float) -> Sequence[Any]:
            return client.batch_exists(some, timeout=timeout, **options)

        if len(keys) > NEIGHBOURS:  # Blocks that are placed by hash need the same nodes each time.
            self._access.keep_connections(keys, nodes_min=NEIGHBOURS + 1)
        return self._in_parts(keys, query, timeout_s, left_on_disk, hit_keys, spare_ms)

    def peek(self, keys: Sequence[Key], timeout: float | None = None) -> list[Any]:
        """Gets small values and returns the outcomes. A value on a busy disk misses immediately."""

        def get(client: Client, some: list[Key], timeout: float) -> Sequence[Any]:
            # ``within`` must exceed the timeout. Otherwise a slow node would be reported as a miss
            # instead of as a failure.
            return client.batch_get(some, within=timeout + 0.002, timeout=timeout)

        return self._in_parts(keys, get, timeout)

    def _in_parts(
        self,
        keys: Sequence[Key],
        query: Callable[[Client, list[Key], float], Sequence[Any]],
        timeout_s: float | None,
        left_on_disk: set[bytes] | None = None,
        hit_keys: int = 0,
        spare_ms: int = 0,
    ) -> list[Any]:
        """Queries LOOKUP_KEYS_MAX keys at a time, and gives each part the same timeout."""
        default_s, outcomes = self.config.lookup_timeout_s, []
        timeout = min(default_s, timeout_s or default_s)
        for start in range(0, len(keys), LOOKUP_KEYS_MAX):
            part = keys[start : start + LOOKUP_KEYS_MAX]

            def call(client: Client, items: Sequence[int], part: Sequence[Key] = part) -> Any:
                return query(client, _of(part, items), timeout)

            outcomes += self.calls.read(
                part,
                call,
                left_on_disk,
                is_hasty=timeout < default_s / 2,
                hit_percent=100 * hit_keys // len(part),
                spare_ms=spare_ms,
            )
        return outcomes

    def submit_lookup(self, job: Job, *, ahead: bool = False) -> None:
        """Queues a lookup job defined by an adapter. If the queue is full, calls ``job.drop``.

        Pass ``ahead=True`` if no request is waiting for the result yet. The job then runs on the
        prefetch threads, where it cannot delay urgent lookups.
        """

        def drop(why: str) -> None:
            self._failure_log.report_dropped("read", why)
            job.drop(why)

        if not (self._prefetches if ahead else self._lookups).submit(Job(job.run, drop)):
            drop("the queue was full")

    def survey_soon(self) -> None:
        """Requests new reports from the nodes in the background, if they are due."""
        self.survey.ask_soon()

    @property
    def failing_nodes(self) -> list[Peer]:
        """Returns the nodes that writes currently skip."""
        return list(self.calls.health.failing)

    # -- lifecycle

    def flush(self, timeout_s: float) -> bool:
        """Waits until all queued stores are done. Returns False on timeout."""
        return self.store_pool.idle(timeout_s)

    def close(self, timeout_s: float = CLOSE_TIMEOUT_S) -> None:
        """Drops the queued work and stops the threads.

        Raises ``DeadlineExceeded`` if a thread is still running after ``timeout_s``.
        """
        if defer_if_on_own_thread(partial(self.close, timeout_s)):
            return
        self._watch.detach()
        _close(self._parts, self.survey, self.client if self._owned else None, timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()


def _close(
    parts: Iterable[JobPool | Prober | Announcer | Reporter],
    survey: NodeSurvey,
    client: Client | None,
    timeout_s: float,
) -> None:
    end = time.monotonic() + timeout_s
    ended = [part.close(max(0.0, end - time.monotonic())) for part in parts]
    survey.close(min(timeout_s, 1.0))  # If it is waiting for a dead node, it may exit later.
    if client is not None:
        client.close()
    if not all(ended):
        raise DeadlineExceeded(f"a cache thread did not exit within {timeout_s} s")


def _arrived(outcomes: Sequence[Any]) -> tuple[list[int], int]:
    """Returns the bytes received for each key, and the number of values received."""
    sizes, loaded = [], 0
    for outcome in outcomes:
        if isinstance(outcome, (bytes, int)):
            sizes.append(outcome if isinstance(outcome, int) else len(outcome))
            loaded += 1
        else:
            sizes.append(0)
    return sizes, loaded


def _check_pairs(name: str, values: Sequence[Any], keys: Sequence[Key]) -> None:
    if len(values) != len(keys):
        raise InvalidArgument(f"{name}: {len(values)} for {len(keys)} keys")


def _of(values: Sequence[Any], items: Sequence[int]) -> list[Any]:
    return list(values) if len(items) == len(values) else [values[i] for i in items]


def _ns(seconds: float) -> int:
    return round(seconds * clock.SECOND_NS)
