"""Holds an SGLang engine's loads back, so that a test can make several of them fail together."""

from __future__ import annotations

import threading
from multiprocessing.connection import Connection
from typing import Any

from p2pkv.adapters.sglang.wrapping import precede

TOGETHER = 3


class HeldLoads:
    """Lives in the scheduler's process, and talks to the test through a pipe.

    1. After the test's first message, loads wait.
    2. Once ``TOGETHER`` loads are in flight and the GPU's pool cannot take another request, the
       scheduler reports its state, and stands still until the test's second message.
    3. At the next flush, it reports how many loads have failed, and what is still allocated.
    """

    def __init__(self, test: Connection) -> None:
        from sglang.srt.managers.scheduler import Scheduler

        from p2pkv.adapters.sglang.storage import P2PKVStorage

        self._test, self._may_load, self._held, self._failed = test, threading.Event(), set(), set()
        self._may_load.set()
        load = P2PKVStorage._load

        def held_load(backend: Any, jobs: Any) -> Any:
            self._may_load.wait()
            results = load(backend, jobs)
            if not any(results[0]):
                self._failed |= self._held & {jobs[0].pages[0]}
            return results

        P2PKVStorage._load = held_load
        precede(Scheduler, "process_input_requests", lambda arguments: self._step(arguments[0]))

    def _step(self, scheduler: Any) -> None:
        if self._test.poll() and self._test.recv():
            self._may_load.clear()
        if self._may_load.is_set():
            return
        cache = scheduler.tree_cache
        loads = [each for each in cache.ongoing_prefetch.values() if each.host_indices is not None]
        unheld = cache.token_to_kv_pool_allocator.available_size() + cache.evictable_size()
        if len(loads) < TOGETHER or not scheduler.running_batch.batch_is_full:
            return
        self._held = {load.operation.hash_value[0] for load in loads}
        self._test.send(
            {
                "loads": len(loads),
                "waiting": len(scheduler.waiting_queue),
                "unheld_tokens": unheld,
            }
        )
        self._test.recv()
        self._may_load.set()
        precede(cache, "reset", lambda _: self._test.send((len(self._failed), _leaks(scheduler))))


def _leaks(scheduler: Any) -> dict[str, int]:
    cache = scheduler.tree_cache
    unheld = cache.token_to_kv_pool_allocator.available_size() + cache.evictable_size()
    host = cache.cache_controller.mem_pool_host
    counts = {
        "gpu_tokens": scheduler.max_total_num_tokens - unheld,
        "host_tokens": host.size - host.available_size(),
        "loads": len(cache.ongoing_prefetch) + len(cache.prefetch_loaded_tokens_by_reqid),
        "withheld_requests": len(scheduler.p2pkv_engine._scheduler.queue._withheld),
    }
    return {name: count for name, count in counts.items() if count}
