"""Passes a rank's loads and saves to ``adapters.worker``, without blocking the scheduler.

The leader plans transfers by position, and SGLang has the positions' slots in tensors on the GPU.
Reading them waits for the GPU, so one thread does that, and then starts the worker.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import nullcontext
from queue import SimpleQueue
from typing import Any, NamedTuple

from p2pkv.adapters import logs
from p2pkv.adapters.blocks.plans import LOG, SavesDone, StepPlan, Transfer
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.sglang.linker.memory import RankMemory
from p2pkv.adapters.sglang.linker.options import LinkerOptions
from p2pkv.adapters.sglang.linker.tree import Slots
from p2pkv.adapters.worker.worker import ConnectorWorker
from p2pkv.client_access import cuda
from p2pkv.host.thread_pool import ThreadPool

log = logs.logger(LOG)

DIRECT_PIECE_BYTES_MIN = 0
"""A page is contiguous in each layer, so on a CPU it is always copied in place."""


class _Options(NamedTuple):
    blocks_per_group: int
    ttl_s: float | None
    relay_wait_s: float
    staging_bytes: int
    gpu_registered_bytes_max: int | None
    direct_piece_bytes_min: int = DIRECT_PIECE_BYTES_MIN


class Copies:
    """Only the scheduler's thread may call it. Each transfer is reported once no copy of it is in
    flight, even after an error.

    SGLang's forward passes run on ``forward_stream``. ``hosts`` has the host of each rank.
    """

    def __init__(
        self,
        cache: Cache,
        memory: RankMemory,
        options: LinkerOptions,
        tally: Tally,
        *,
        page_tokens: int,
        forward_stream: Any,
        rank: int,
        hosts: Sequence[str],
    ) -> None:
        first, *more = memory.groups
        self._forward_stream, self._hosts = forward_stream, hosts
        self._pages: Any = first.pages
        own = _Options(
            options.run_pages(page_tokens),
            options.ttl_s,
            options.relay_wait_s,
            options.staging_bytes,
            options.gpu_registered_bytes_max,
        )
        self._worker = ConnectorWorker(
            cache,
            first.pages,
            first.first_shard,
            own,
            tally,
            writer=first.writer,
            more_groups=more,
            rank=rank,
            replicas=first.replicas,
            check=first.check,
        )
        self._thread = ThreadPool(1, "p2pkv-slots")
        self._queued: deque[Callable[[], None]] = deque()
        self._loads: dict[str, Future[bool]] = {}
        self._unstarted_loads: SimpleQueue[str] = SimpleQueue()
        self._unstarted_saves: SimpleQueue[int] = SimpleQueue()

    def load(self, name: Fingerprint, transfer: Transfer, slots: Sequence[Slots]) -> Future[bool]:
        """Returns whether all pages were loaded. ``finish_loads`` sets that result."""
        future = self._loads[transfer.request] = Future[bool]()
        future.set_running_or_notify_cancel()  # SGLang frees the slots of a cancelled load at once.

        def start(loads: list[Transfer]) -> None:
            self._worker.start_loads(StepPlan(name, loads, [], self._hosts))

        self._submit([transfer], slots, start, lambda: self._unstarted_loads.put(transfer.request))
        return future

    def save(self, name: Fingerprint, transfers: list[Transfer], slots: Sequence[Slots]) -> None:
        def start(saves: list[Transfer]) -> None:
            self._worker.start_saves(StepPlan(name, [], saves))

        def fail() -> None:
            for transfer in transfers:
                self._unstarted_saves.put(transfer.job)

        self._submit(transfers, slots, start, fail)

    def cancel(self, jobs: Sequence[int]) -> None:
        self.begin()
        self._thread.submit(self._worker.start_saves, StepPlan(None, [], [], cancelled=jobs))

    def _submit(
        self,
        transfers: Sequence[Transfer],
        slots: Sequence[Slots],
        start: Callable[[list[Transfer]], None],
        fail: Callable[[], None],
    ) -> None:
        ready = self._ready()

        def run() -> None:
            try:
                located = self._located(transfers, slots, ready)
            except Exception:
                log.exception("the slots of a transfer cannot be read, so it is dropped")
                fail()
            else:
                start(located)

        self._queued.append(run)

    def begin(self) -> None:
        """Begins the transfers of this step. Call it once the step's batch is launched, since their
        threads would take the GIL from the scheduler at each of its torch calls."""
        while self._queued:
            self._thread.submit(self._queued.popleft())

    def _ready(self) -> list[Any]:
        """Returns the CUDA events that a transfer waits for. The current stream computes the slots,
        and with overlap scheduling, the last forward pass may use even those that are freed."""
        if not self._pages.on_gpu:
            return []
        of_slots = self._pages.now()
        with self._pages.on_stream(self._forward_stream):
            return [of_slots, self._pages.now()]

    def _located(
        self, transfers: Sequence[Transfer], slots: Sequence[Slots], ready: Sequence[Any]
    ) -> list[Transfer]:
        """Waits for the GPU, and returns the transfers with pages in place of their positions."""
        pages: dict[int, dict[int, int]] = {}
        with cuda.beside_captures() if self._pages.on_gpu else nullcontext():
            for marker in ready:
                self._pages.wait_for(marker)
            for group, positions, indices in slots:
                each = len(indices) // len(positions)
                numbers = (slot // each for slot in indices[::each].tolist())
                pages.setdefault(group, {}).update(zip(positions, numbers, strict=True))
        return [
            transfer._replace(
                runs=[
                    run._replace(blocks=[pages[run.group][at] for at in run.blocks])
                    for run in transfer.runs
                ]
            )
            for transfer in transfers
        ]

    def finish_loads(self) -> None:
        if not self._loads:
            return
        for request, failed in self._worker.take_finished().items():
            self._loads.pop(request).set_result(not failed)
        while not self._unstarted_loads.empty():
            self._loads.pop(self._unstarted_loads.get()).set_result(False)

    @property
    def is_loading(self) -> bool:
        return bool(self._loads)

    def take_done(self) -> SavesDone | None:
        """Returns the saves that have ended since the last call, with the times of loads."""
        done = self._worker.take_saved()
        while not self._unstarted_saves.empty():
            job = self._unstarted_saves.get()
            done = SavesDone({job: 1}, [job]).aggregate(done or SavesDone({}))
        return done if done and (done.counts or done.loads) else None

    def close(self) -> None:
        self._thread.shutdown()
        self._worker.close()
