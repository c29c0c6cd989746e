"""The class that SGLang loads as the storage of its HiCache.

Nothing is raised, and None never returned, for trouble with the store: a read that fails is a miss,
a write that fails is False, and the log tells the cause once.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import compress
from typing import Any, NamedTuple, TypeVar

from p2pkv import engine_versions
from p2pkv.adapters import logs
from p2pkv.adapters.cache import Cache, size_of
from p2pkv.adapters.keys import BlockKeys, Fingerprint
from p2pkv.adapters.notices import Notices
from p2pkv.adapters.retention import Retention
from p2pkv.adapters.sglang import hits, internals
from p2pkv.adapters.sglang.counters import SGLangCounters
from p2pkv.adapters.sglang.engine import OUTSIDE_AN_ENGINE, Engine, EngineState
from p2pkv.adapters.sglang.identity import (
    KV,
    Naming,
    model_name,
    names,
    never_loaded,
    page_keys,
    too_small,
)
from p2pkv.adapters.sglang.options import read
from p2pkv.adapters.sglang.pages import Pages, as_buffer, buffers, pages_of
from p2pkv.errors import ConfigError, P2PKVError

with engine_versions.importing("sglang"):
    from sglang.srt.mem_cache.hicache_storage import HiCacheStorage, PoolTransferResult

log = logs.logger("p2pkv.adapters.sglang")

T = TypeVar("T")

CLEAR_TIMEOUT_S = 30.0
DECLINED = True
"""What SGLang is told of a page that must not be saved. It would log each failure, and it is ready
for a saved page to be gone."""


class KeyedPool(NamedTuple):
    """A host pool: its pages, and the keys under which they are stored."""

    pages: Pages
    keys: Sequence[BlockKeys]

    def names(self, pages: Sequence[str], before: Sequence[str]) -> list[bytes]:
        return names(self.keys, pages, before)


class PoolView(NamedTuple):
    """The pools with the keys of one state of the engine. A call keeps to the view that it began
    with, since the scheduler may change the weights at any time."""

    pools: Mapping[str, KeyedPool]
    state: EngineState


class P2PKVStorage(HiCacheStorage):  # type: ignore[misc]
    """A rank's storage. SGLang calls it from several threads.

    Raises ConfigError for options that are not acceptable; a cluster that does not answer is
    logged. Outside an engine no weights can be seen, so the model's name stands for them.
    """

    rank_keyed_mha_drafts = True
    """Asks SGLang to have every rank save its pages of an MHA draft beside an MLA model."""

    def __init__(self, storage_config: Any, kwargs: Any = None) -> None:
        self._config = storage_config
        self._options, self._direct = read(storage_config.extra_config or {})
        options = self._options
        legacy = options.naming == "legacy"
        self._naming = Naming(options.model, options.namespace, options.blocks_per_group, legacy)
        if option := internals.unsupported_option(storage_config):
            raise ConfigError(f"SGLang's {option} cannot be used with p2pkv")
        name = model_name(storage_config, self._naming)  # before there is anything to be closed
        self._view = PoolView({}, OUTSIDE_AN_ENGINE)
        self._memory: set[tuple[int, int]] = set()
        self._counts_only = False
        """True if SGLang's own pool has no memory, so that the other pools have all that is stored.
        """
        self._notices = Notices(log)
        self._counters = SGLangCounters()
        self._cache: Cache = options.open(log)
        self._cache.usage.model = name
        self._retention = Retention(self._cache)
        self._engine = Engine.of_caller(options)
        if self._engine is not None:
            self._engine.attach(self._follow, options)

    # -- the pools

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        super().register_mem_pool_host(mem_pool_host)
        anchor = getattr(mem_pool_host, "anchor_entry", None)
        self._register(KV, mem_pool_host if anchor is None else anchor.host_pool)

    def register_mem_host_pool_v2(self, host_pool: Any, host_pool_name: Any) -> None:
        super().register_mem_host_pool_v2(host_pool, host_pool_name)
        if str(host_pool_name) != KV:
            self._register(str(host_pool_name), host_pool)

    def _register(self, name: str, pool: Any) -> None:
        """Raises ConfigError."""
        memory = buffers(pool)
        if not memory:
            self._counts_only |= name == KV
            return
        for place in memory:  # pools may share it
            if place not in self._memory:
                self._cache.client.register_buffer(*place)
                self._memory.add(place)
        split = name == KV and self._config.should_split_heads
        pieces = self._config.tp_lcm_size // self._config.tp_size if split else 1
        pages = pages_of(name, pool, self._direct or name != KV, pieces)
        pools, state = self._view
        keys = self._keys(pages, state)
        self._view = PoolView({**pools, name: KeyedPool(pages, keys)}, state)
        if state.is_known:
            log.info("pool %s: keys begin with %s; %s", name, keys[0].prefix, pages.facts)
        if (why := too_small(pages.facts)) and self._config.tp_rank == 0:
            log.warning("%s", why)
        why = never_loaded(self._config, pages.facts)
        if why and not internals.every_rank_saves_drafts(HiCacheStorage):
            log.error("%s", why)
        if name == KV and state.is_known:
            self._announce_first(wait=True)

    def _announce_first(self, *, wait: bool) -> None:
        settings = self._engine.settings if self._engine and self._view.state.content else None
        self._announce(partial(self._cache.announce, settings=settings, wait=wait))

    def _keys(self, pages: Pages, state: EngineState) -> Sequence[BlockKeys]:
        return page_keys(self._config, pages.facts, self._naming, pages.pieces, state.content)

    def _announce(self, announce: Callable[[Fingerprint], None]) -> None:
        keys = self._view.pools[KV].keys[0]
        if keys.rank == 0:  # stages of a pipeline may differ from each other
            announce(keys.fingerprint)
        self._cache.usage.count_as(keys.fingerprint, tokens=self._config.tp_rank == 0)

    def _follow(self, state: EngineState) -> None:
        pools, before = self._view
        if state.content != before.content:
            pools = {
                n: KeyedPool(pages, self._keys(pages, state)) for n, (pages, _) in pools.items()
            }
        if state != before:
            self._view = PoolView(pools, state)
        if state.content != before.content and KV in pools and state.is_known:
            if before.is_known:
                self._announce(self._cache.announce_update)
            else:
                self._announce_first(wait=False)

    # -- hints

    def consumes_kv_hints(self) -> bool:
        """Tells SGLang 1.0 whether hints are followed. It warns of hints without zero copy."""
        return self._direct and self._cache.config.retain_bytes_max > 0

    def _follow_hints(self, pages: Sequence[str], extra_info: Any) -> None:
        """Follows the hints that come with a request's lookup, before its pages are computed.

        The lookup fetches all pages anyway, so ``kv.fetch`` adds nothing.
        """
        envelope = (getattr(extra_info, "extra_info", None) or {}).get("kv_hints")
        if envelope is None:
            return

        def keys() -> list[bytes]:
            pools, state = self._view
            chain = [*before(extra_info), *pages] if state.loads else []
            return [key for pool in pools.values() for key in pool.names(chain, ())]

        self._quietly("kv_hints", lambda: self._retention.apply(envelope, keys), None)

    # -- whether pages are there

    def exists(self, key: str) -> bool:
        return self.batch_exists([key]) == 1

    def batch_exists(self, keys: list[str], extra_info: Any = None) -> int:
        """Returns how many pages from the start are there without a gap, in one round trip."""
        self._follow_hints(keys, extra_info)
        return self._quietly("batch_exists", lambda: self._match(keys, before(extra_info)), 0)

    def _match(self, pages: Sequence[str], ahead: Sequence[str]) -> int:
        pools, state = self._view
        if not state.loads:
            return 0
        pool = pools.get(KV)
        if pool is None or not pages:
            return len(pages) if self._counts_only else 0
        found = self._cache.match(pool.names(pages, ahead)) // len(pool.keys)
        if ahead and found < len(pages):  # its last question; SGLang asks for no page that it has
            self._cache.submit_prefetch(pool.names(ahead, ()))
        return found

    def batch_exists_v2(
        self, keys: list[str], pool_transfers: Any = None, extra_info: Any = None
    ) -> Any:
        """Works like ``batch_exists`` for several pools at once, also in one round trip."""
        self._follow_hints(keys, extra_info)
        wanted = list(pool_transfers or ())
        found = self._quietly(
            "batch_exists_v2",
            lambda: self._match_all(keys, wanted, before(extra_info)),
            hits.NOTHING,
        )
        by_name = {transfer.name: found.pools.get(str(transfer.name), 0) for transfer in wanted}
        counts = {name: count for name, count in by_name.items() if count}
        if found.kv:
            counts = {KV: found.kv, **counts}
        return PoolTransferResult(found.usable, counts, list(found.restorable))

    def _match_all(
        self, pages: Sequence[str], transfers: Sequence[Any], ahead: Sequence[str]
    ) -> hits.Hits:
        pools, state = self._view
        if not state.loads:
            return hits.NOTHING
        wanted = list(map(internals.wanted, transfers))
        asked = [KV] * (KV in pools) + [w.name for w in wanted if w.name in pools]
        columns = [pools[name].names(pages, ahead) for name in asked]
        there = self._cache.exists([name for column in columns for name in column])
        rows, begin = {}, 0
        for name, column in zip(asked, columns, strict=True):
            flags = there[begin : begin + len(column)]
            rows[name] = hits.whole(flags, len(pools[name].keys))
            begin += len(column)
        return hits.fold(rows.get(KV, [self._counts_only] * len(pages)), rows, wanted)

    # -- bytes, by index into the host pools

    def batch_get_v1(
        self, keys: list[str], host_indices: Any, extra_info: Any = None
    ) -> list[bool]:
        """Loads pages into the host pool, and returns for each whether it has come."""
        missed = [False] * len(keys)
        jobs = [(KV, keys, host_indices)]
        return self._quietly(
            "batch_get_v1", lambda: self._load(jobs, before(extra_info))[0], missed
        )

    def batch_set_v1(
        self, keys: list[str], host_indices: Any, extra_info: Any = None
    ) -> list[bool]:
        """Saves pages, and returns for each whether it is now stored, by this engine or another."""
        failed = [False] * len(keys)
        jobs = [(KV, keys, host_indices)]
        return self._quietly(
            "batch_set_v1", lambda: self._store(jobs, before(extra_info))[0], failed
        )

    def batch_get_v2(self, transfers: list[Any], extra_info: Any = None) -> dict[Any, list[bool]]:
        """Pages of several pools in one batch."""
        return self._each("batch_get_v2", transfers, extra_info, self._load)

    def batch_set_v2(self, transfers: list[Any], extra_info: Any = None) -> dict[Any, list[bool]]:
        return self._each("batch_set_v2", transfers, extra_info, self._store)

    def _each(
        self, what: str, transfers: Sequence[Any], extra_info: Any,
        act: Callable[[Any, Sequence[str]], list[list[bool]]],
    ) -> dict[Any, list[bool]]:  # fmt: skip
        jobs = [(str(t.name), t.keys or [], t.host_indices) for t in transfers]
        failed = [[False] * len(keys) for _, keys, _ in jobs]
        done = self._quietly(what, lambda: act(jobs, before(extra_info)), failed)
        return {t.name: flags for t, flags in zip(transfers, done, strict=True)}

    def _load(self, jobs: Sequence[Any], ahead: Sequence[str]) -> list[list[bool]]:
        view = self._view
        pools = [view.pools.get(name) for name, _, _ in jobs]
        keys: list[bytes] = []
        targets: list[Any] = []
        kept = []
        for pool, (_, pages, indices) in zip(pools, jobs, strict=True):
            places, keep = pool.pages.targets(indices, len(pages)) if pool else ([], ())
            keys += pool.names(pages, ahead) if pool else ()
            targets += places
            kept.append(keep)
        with self._counters.reading() as count:
            whole = self._get(view, keys, targets)
            results = self._by_page(pools, jobs, whole)
            for pool, (_, _, indices), keep, there in zip(pools, jobs, kept, results, strict=True):
                if pool:
                    pool.pages.loaded(indices, keep, there)
            count(sum(map(sum, results)), sum(map(size_of, compress(targets, whole))))
        return results

    def _get(self, view: PoolView, keys: Sequence[bytes], targets: Sequence[Any]) -> list[bool]:
        """Returns for each value whether it has come whole, and is of the present weights."""
        if not keys or not view.state.loads:
            return [False] * len(keys)
        if self._engine is not None:
            self._engine.note_load()
        outcomes, sizes = self._cache.load(keys, targets), list(map(size_of, targets))
        self._notices.tell_loads(outcomes, sizes)
        is_current = self._view.state is view.state
        return [is_current and o == size for o, size in zip(outcomes, sizes, strict=True)]

    def _store(self, jobs: Sequence[Any], ahead: Sequence[str]) -> list[list[bool]]:
        view = self._view
        if not view.state.saves:
            return [[DECLINED] * len(pages) for _, pages, _ in jobs]
        pools = [view.pools.get(name) for name, _, _ in jobs]
        keys: list[bytes] = []
        values: list[Any] = []
        for pool, (_, pages, indices) in zip(pools, jobs, strict=True):
            if pool:
                keys += pool.names(pages, ahead)
                values += pool.pages.values(indices, len(pages))
        with self._counters.writing() as count:
            stored = self._put_missing(keys, values)
            results = self._by_page(pools, jobs, stored)
            count(sum(map(sum, results)), sum(map(size_of, values)))
        return results

    def _put_missing(self, keys: Sequence[bytes], values: Sequence[Any]) -> list[bool]:
        """Stores the values that are missing, and returns for each whether it is there now."""
        if not keys:
            return []
        outcomes = self._cache.store(
            keys, values, ttl=self._options.ttl_s, write_once=True, skip_present=True
        )
        self._notices.tell_outcomes("store", outcomes)
        return [not isinstance(outcome, P2PKVError) for outcome in outcomes]

    def _by_page(
        self, pools: Sequence[KeyedPool | None], jobs: Sequence[Any], values: Sequence[bool]
    ) -> list[list[bool]]:
        """Returns, for each page of each job, whether all its values succeeded."""
        results, begin = [], 0
        for pool, (name, pages, _) in zip(pools, jobs, strict=True):
            if pool is None:
                results.append([self._counts_only and name == KV] * len(pages))
                continue
            end = begin + len(pages) * len(pool.keys)
            results.append(hits.whole(values[begin:end], len(pool.keys)))
            begin = end
        return results

    # -- bytes, in tensors

    def get(self, key: str, target_location: Any = None, target_sizes: Any = None) -> Any:
        """Fills the target tensor and returns it, or returns None for a miss."""
        return self.batch_get([key], [target_location])[0]

    def batch_get(
        self, keys: list[str], target_locations: Any = None, target_sizes: Any = None
    ) -> list[Any]:
        targets = list(target_locations or [None] * len(keys))
        missed = [None] * len(keys)
        return self._quietly("batch_get", lambda: self._fill(keys, targets), missed)

    def _fill(self, pages: Sequence[str], tensors: Sequence[Any]) -> list[Any]:
        view = self._view
        fresh = self.mem_pool_host.get_dummy_flat_data_page
        tensors = [fresh() if tensor is None else tensor for tensor in tensors]
        whole = self._get(view, view.pools[KV].names(pages, ()), list(map(as_buffer, tensors)))
        return [tensor if came else None for came, tensor in zip(whole, tensors, strict=True)]

    def set(
        self, key: str, value: Any = None, target_location: Any = None, target_sizes: Any = None
    ) -> bool:
        return self.batch_set([key], [value])

    def batch_set(
        self, keys: list[str], values: Any = None, target_locations: Any = None,
        target_sizes: Any = None,
    ) -> bool:  # fmt: skip
        """Stores the tensors, and returns True if all are stored."""
        return self._quietly("batch_set", lambda: self._put_tensors(keys, list(values)), False)

    def _put_tensors(self, pages: Sequence[str], tensors: Sequence[Any]) -> bool:
        pools, state = self._view
        if not state.saves:
            return DECLINED
        return all(self._put_missing(pools[KV].names(pages, ()), list(map(as_buffer, tensors))))

    # -- looking, ending

    def clear(self) -> bool:
        """Deletes all pages that have this engine's fingerprints, of every rank.

        SGLang also calls this when an engine changes its role, which costs the others nothing.
        """
        if self._engine is not None and self._engine.switches_role:
            return True

        def act() -> bool:
            for prefix in {k.prefix for pool in self._view.pools.values() for k in pool.keys}:
                self._cache.client.delete_range(prefix, timeout=CLEAR_TIMEOUT_S)
            return True

        return self._quietly("clear", act, False)

    def get_stats(self) -> Any:
        """Returns SGLang's StorageMetrics since the last call, or None unless it collects them."""
        if not self._config.enable_storage_metrics:
            return None
        from sglang.srt.observability.metrics_collector import StorageMetrics

        return self._counters.take(StorageMetrics())

    def figures(self) -> dict[str, int]:
        """Returns the metrics of the cache and of the hints."""
        return self._cache.figures() | self._retention.figures()

    def why_miss(self, key: str) -> Any:
        """Returns why a page is not there, for somebody who looks for the cause by hand."""
        return self._cache.why_miss(self._view.pools[KV].names([key], ())[0])

    def close(self) -> None:
        if self._engine is not None:
            self._engine.detach(self._follow)
        self._retention.close()
        self._quietly("close", self._cache.close, None)

    # -- trouble

    def _quietly(self, what: str, call: Callable[[], T], otherwise: T) -> T:
        """Returns the call's result, or logs its exception, which would end SGLang's thread."""
        try:
            return call()
        except P2PKVError as e:
            self._notices.tell(what, type(e).__name__, str(e))
        except Exception as e:
            log.exception("%s failed", what)
            self._notices.tell(what, type(e).__name__, str(e))
        return otherwise


def before(extra_info: Any) -> Sequence[str]:
    """Returns the pages that precede those of a call, as far as SGLang tells."""
    return (extra_info.prefix_keys or ()) if extra_info is not None else ()


__all__ = ["P2PKVStorage"]
