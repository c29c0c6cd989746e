"""The connector's worker, which copies blocks between the engine's memory and the store.

Loads and saves run on background threads. Loads from this host's nodes have fast paths:
``whole_loads.py`` for a GPU, and ``local_copies.py`` for a CPU.

Other blocks move in batches. For a CPU engine, the client may read and write the KV cache in place
(a *direct* batch). All other batches go through staging buffers, and a GPU copies one buffer while
the client transfers the next. The client uses the buffer's GPU memory (its *mirror*) if it can
reach it directly, and otherwise the buffer's host memory.

Every planned load and save is reported as finished, even after an error, since the engine holds its
blocks until then. No copy of those blocks is in flight after that report.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.blocks.plans import LOG, CopyPath, Run, SavesDone, StepPlan
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.usage import EVERY_S
from p2pkv.adapters.worker.batches import (
    Batcher,
    Buffers,
    GroupMemory,
    WorkerKeys,
    largest_pages,
)
from p2pkv.adapters.worker.buffer_plan import plan_buffers
from p2pkv.adapters.worker.finite_check import FiniteCheck
from p2pkv.adapters.worker.loads import Loader
from p2pkv.adapters.worker.options import WorkerOptions
from p2pkv.adapters.worker.pages import Pages
from p2pkv.adapters.worker.registered_pages import RegisteredPages
from p2pkv.adapters.worker.saves import Saver
from p2pkv.adapters.worker.warm_up import warm_up
from p2pkv.client_access import ClientAccess

log = logs.logger(LOG)


class ConnectorWorker:
    """Executes the scheduler's plans on one rank. Queries are thread-safe, but plans must come from
    one thread."""

    def __init__(
        self,
        cache: Cache,
        pages: Pages,
        first_shard: int,
        options: WorkerOptions,
        tally: Tally,
        *,
        writer: bool = True,
        more_groups: Sequence[GroupMemory] = (),
        registers: bool = True,
        awaits_use: bool = False,
        rank: int = 0,
        replicas: int = 1,
        check: FiniteCheck | None = None,
    ) -> None:
        """Sets up the connector's worker.

        ``pages``, ``first_shard``, ``writer``, ``replicas`` and ``check`` are the GroupMemory of
        the first group of layers, which for many models is the only one. Without ``registers``,
        all blocks are staged. ``RegisteredPages`` explains ``awaits_use``.
        """
        self._cache = cache
        self._groups = [GroupMemory(pages, first_shard, writer, replicas, check), *more_groups]
        self._largest = largest_pages(self._groups)
        self._options = options
        self._tally = tally
        self._keys: WorkerKeys | None = None
        for_loads, for_saves, rows = plan_buffers(
            cache.config,
            options.staging_bytes,
            self._largest.block_bytes,
            writes=any(group.writer for group in self._groups),
            on_gpu=self._largest.on_gpu,
        )
        if self._largest.on_gpu and options.staging_bytes < self._largest.block_bytes:
            log.warning(
                "staging_bytes = %d is less than one block of %d bytes, so transfers are slow and "
                "the connector may use more GPU memory than it reserved. Set it to at least one "
                "block in kv_connector_extra_config",
                options.staging_bytes,
                self._largest.block_bytes,
            )
        self._load_buffers = Buffers(cache, self._largest, for_loads, rows)
        self._save_buffers = Buffers(cache, self._largest, for_saves, rows)
        buffers = self._load_buffers.on_gpu + self._save_buffers.on_gpu
        self._registered = RegisteredPages(
            cache, [group.pages for group in self._groups], buffers, options, awaits_use=awaits_use
        )
        batcher = self._batcher = Batcher(self._groups, self._registered, rows, tally)
        if buffers and buffers[0].stream is not None:
            try:
                with batcher.beside_engine():
                    warm_up(self._groups, buffers[0], rows)
            except RuntimeError as e:  # The engine can still serve, as after a failed transfer.
                log.warning("a copy kernel failed at startup, so loads and saves may too: %s", e)
        of_saves = self._save_buffers if for_saves else self._load_buffers
        self._saver = Saver(cache, batcher, of_saves, options, tally)
        self._loader = Loader(cache, batcher, self._load_buffers, self._saver, options, tally, rank)
        self._registers = registers
        self._recent: tuple[WorkerKeys, Run] | None = None
        """The last run of the latest transfer."""
        self._path_due = 0.0
        self._before_loads: Any = None
        """The CUDA event that loads wait for before they write to the KV cache."""
        self.register_memory()

    # -- a step

    def order_loads(self) -> None:
        """Makes the loads that start from now on wait for the work that the engine has queued."""
        self._before_loads = self._largest.now()

    def start_loads(self, plan: StepPlan) -> None:
        """Starts the planned loads on other threads."""
        if plan.loads:
            self._loader.start(self._keys_for(plan), plan, self._before_loads)

    def start_saves(self, plan: StepPlan) -> None:
        """Starts the planned saves, whose blocks are complete."""
        if plan.saves:
            self._saver.start(self._keys_for(plan), plan.saves)
        if plan.cancelled:
            self._saver.cancel(plan.cancelled)

    def start_early_saves(self, plan: StepPlan) -> StepPlan:
        """Starts the saves of blocks computed in earlier steps. Returns the plan without them."""
        early = [save for save in plan.saves if save.begins_early]
        if not early:
            return plan
        self._saver.start(self._keys_for(plan), early)
        return plan._replace(saves=[save for save in plan.saves if not save.begins_early])

    def write_back_now(self, plan: StepPlan, timeout_s: float) -> bool:
        """Runs a plan's one write-back outside of a step. Returns True if it has succeeded."""
        (save,) = plan.saves
        return self._saver.write_back_now(self._keys_for(plan), save, timeout_s)

    def _keys_for(self, plan: StepPlan) -> WorkerKeys:
        if self._keys is None or plan.fingerprint != self._keys.fingerprint:
            assert plan.fingerprint is not None
            self._keys = WorkerKeys(plan.fingerprint, self._options.blocks_per_group)
            first = next((group for group in self._groups if group.pages.shards), self._groups[0])
            self._cache.usage.count_as(plan.fingerprint, tokens=first.writer)
        if runs := (plan.saves or plan.loads)[-1].runs:
            self._recent = self._keys, runs[-1]
        return self._keys

    # -- transfer results

    def take_finished(self) -> dict[str, Sequence[int]]:
        """Returns the requests whose load has finished since the last call, each with the blocks
        that were not loaded."""
        return self._loader.take_finished()

    def forget_failed_blocks(self) -> None:
        """Clears the failed blocks from pending load reports, since those blocks get new owners."""
        self._loader.forget_failed_blocks()

    def take_saved(self) -> SavesDone | None:
        """Returns the saves that have finished since the last call, with the load timings."""
        saved = self._saver.take_done()
        if timings := self._loader.take_timings():
            saved = saved or SavesDone({})
            saved.loads += timings
        if saved and (now := time.monotonic()) >= self._path_due:
            saved.path, self._path_due = self._path(), now + EVERY_S
        return saved

    def _path(self) -> CopyPath | None:
        """Returns how the latest transfer's last block has moved, if that is known."""
        if self._recent is None:
            return None
        keys, run = self._recent
        for at in self._batcher.parts[run.group][:1]:
            memory, registered = self._groups[at], self._registered
            names = keys.of(run._replace(hashes=run.hashes[-1:]), memory)
            if names and (transport := ClientAccess(self._cache.client).transport_of(names[0])):
                is_mirrored = all(registered.are_mirrored(memory.pages, names, loads=False))
                return CopyPath(transport, is_mirrored or registered.is_direct(at))
        return None

    def count_rdma(self) -> None:
        """Brings the tally's counts of RDMA up to date."""
        if any((metrics := self._cache.client.rdma_metrics()).values()):
            self._tally.follow_rdma(metrics)
        if refused := self._registered.refused_buffers():
            self._tally.follow_refusals(refused)

    # -- lifecycle

    def flush(self, timeout_s: float) -> bool:
        """Waits until no save is in flight. Returns False if the time ran out first."""
        return self._cache.store_pool.idle(timeout_s)

    def settle(self, timeout_s: float) -> bool:
        """Waits until nothing touches the engine's memory.

        Returns False if the time ran out first.
        """
        end = time.monotonic() + timeout_s
        return self._cache.load_pool.idle(timeout_s) and self.flush(
            max(0.0, end - time.monotonic())
        )

    def register_memory(self) -> None:
        """Registers memory for direct transfers, at startup and again after ``release_memory``."""
        self.order_loads()  # The engine may still be filling new memory with zeros.
        if self._registers:
            self._registered.register()

    def expect_local_blocks(self) -> None:
        """Requests registration of the local nodes' memory ahead of its first use."""
        self._registered.expect_use()

    def release_memory(self, timeout_s: float) -> bool:
        """Works like ``settle``, and then unregisters the engine's memory.

        A sleeping engine releases its GPU memory, and on waking maps new physical memory at the
        same addresses. A stale registration would pin the old memory, and RDMA would still write
        there.
        """
        settled = self.settle(timeout_s)
        self._registered.release()
        return settled

    def close(self) -> None:
        """Stops the worker's own threads. The load and save threads stop with the cache."""
        self._saver.close()
        self._registered.stop_registrar()
