"""Puts the transfers of p2pkv's connector, or of vLLM's lazy offloading, on virtual links."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from lib.playback.scale import BLOCK_BYTES
from lib.playback.timing import Background, Link, pools_in
from p2pkv.adapters.cache.job_pool import Job


def swapped_blocks(metadata: Any) -> set[int]:
    """Returns the newly allocated blocks that a step's swaps still have to write back."""
    loads = getattr(getattr(metadata, "step", None), "loads", ())
    swaps = filter(None, (getattr(load, "swap", None) for load in loads))
    return {block for swap in swaps for block in swap.write_back.blocks}


class P2PKVTransfers:
    """``scheduler`` and ``worker`` are the two instances of the connector."""

    def __init__(self, scheduler: Any, worker: Any, saves: Link, loads: Link) -> None:
        self._background = Background(scheduler._cache), Background(worker._cache)
        for pool in worker._cache.store_pool, *pools_in(worker._cache.store_pool):
            pool.submit = saves.submit
        # A load is queued only when it is due, since its deadline follows the real clock.
        loader, start = worker._worker._loader, worker._worker._loader.start
        loader.start = lambda *step: loads.submit(Job(partial(start, *step), lambda why: None))
        # vLLM would take the counters in every step, and discard them.
        self._stats = scheduler.get_kv_connector_stats, worker.get_kv_connector_stats
        scheduler.get_kv_connector_stats = lambda: None

    @staticmethod
    def planned_blocks(metadata: Any) -> tuple[int, int]:
        """Returns how many blocks a step saves and loads."""
        plan = metadata.step
        loaded = sum(len(load.blocks) for load in plan.loads)
        swapped = sum(len(load.swap.write_back.blocks) for load in plan.loads if load.swap)
        return sum(len(save.blocks) for save in plan.saves), loaded + swapped

    def settle(self) -> None:
        """Runs all background jobs that are not transfers."""
        for jobs in self._background:
            jobs.settle()

    def take_counts(self) -> Counter[str]:
        counts: Counter[str] = Counter()
        for stats in filter(None, (take() for take in self._stats)):
            counts.update(stats.data)
        return counts


class NoTransfers:
    """Stands for the transfers of an engine without a connector."""

    def __init__(self, scheduler: None, worker: None, saves: Link, loads: Link) -> None:
        pass

    @staticmethod
    def planned_blocks(metadata: None) -> tuple[int, int]:
        return 0, 0

    def settle(self) -> None:
        pass

    def take_counts(self) -> Counter[str]:
        return Counter()


class PendingCopy:
    """A copy, with the interface of the CUDA event that would follow it."""

    def __init__(self, copy: Callable[[], None]) -> None:
        self._copy, self._is_done = copy, False

    def query(self) -> bool:
        return self._is_done

    def synchronize(self) -> None:
        if not self._is_done:
            self._copy()
            self._is_done = True


class LazyOffloadTransfers:
    """Replaces only the copy backend of SimpleCPUOffloadConnector, so vLLM makes all decisions."""

    def __init__(self, scheduler: Any, worker: Any, saves: Link, loads: Link) -> None:
        assert scheduler.scheduler_manager._lazy_mode
        handler = worker.worker_handler
        handler._backend = self
        (self._device,) = (cache.numpy() for cache in handler.gpu_kv_caches.values())
        (self._host,) = (cache.numpy() for cache in handler.cpu_kv_caches.values())
        self._saves, self._loads = saves, loads
        self._counts: Counter[str] = Counter()

    def launch_copy(
        self,
        sources: list[int],
        targets: list[int],
        is_store: bool,
        event_idx: int,
        events_list: list[tuple[int, PendingCopy]],
        wait_event: Any = None,
    ) -> None:
        copy = PendingCopy(partial(self._copy, sources, targets, is_store))
        events_list.append((event_idx, copy))
        (self._saves if is_store else self._loads).submit(Job(copy.synchronize, lambda why: None))

    def _copy(self, sources: list[int], targets: list[int], is_store: bool) -> None:
        if is_store:
            self._host[targets] = self._device[sources]
            self._counts["saved_bytes"] += len(sources) * BLOCK_BYTES
        else:
            self._device[targets] = self._host[sources]
            self._counts["loaded_blocks"] += len(sources)

    @staticmethod
    def planned_blocks(metadata: Any) -> tuple[int, int]:
        return len(metadata.store_gpu_blocks), len(metadata.load_gpu_blocks)

    def settle(self) -> None:
        """This connector has no background jobs."""

    def take_counts(self) -> Counter[str]:
        counts, self._counts = self._counts, Counter()
        return counts
