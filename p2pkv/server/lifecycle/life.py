"""Orchestrates a node's startup, signal handling and shutdown.

``Lifecycle._live`` lists the startup steps, each with its cleanup, so shutdown runs that list in
reverse. ``Lifecycle.leave`` handles SIGTERM in ``p2pkv node``, and ``Lifecycle.exit`` handles the
exit of a program that embeds a node. These modules of the package implement the steps:

    starting            reads the cluster metadata, opens the store and registers the node
    etcd_switchover     switches the node to the new etcd after a take-over (a manual etcd failover)
    term_exchange       queries other nodes for the current etcd
    metadata_backup     saves the metadata locally, for a take-over while the node is stopped
    startup_recovery    reconciles that copy and the disk with the new etcd
    signals             turns SIGTERM and SIGINT into a shutdown request
    exit_hooks          stops an embedded node when its program exits or receives SIGTERM
    exit_limits         bounds how long an embedded node then waits for etcd and for peers
    draining            moves all buckets and their values to other nodes
    restarting          announces a restart to the cluster, and hands over to the backups
    final_shutdown      makes the last calls to etcd, and keeps the values for the next process
    warm_restart        passes the memory to the next process
    rollback_detection  lets the next process detect that etcd has lost data
    disk_failures       records a disk failure in etcd
    late_rejoin         reclaims the buckets that were reset while the node was down
    dead_neighbours     forgets the nodes that have died on this host
"""

from __future__ import annotations

import asyncio
import enum
import logging
import time
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from random import Random
from typing import Any, TypeVar

from p2pkv import clock
from p2pkv.cluster.etcd.term_files import TermFiles, can_move, take_over_advice
from p2pkv.cluster.membership.timer_coalescing import Pause
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.config import NodeConfig, may_use_rdma
from p2pkv.config.config_sources import located
from p2pkv.errors import AuthorityUnavailable, ClosedClient, ConfigError, Conflict
from p2pkv.host.forks import leave_memory
from p2pkv.host.node_lock import HostLock
from p2pkv.host.thread_jobs import outlast, start_job, to_the_end
from p2pkv.server.lifecycle import starting
from p2pkv.server.lifecycle.checked_drain import CheckedDrain
from p2pkv.server.lifecycle.dead_neighbours import forget_dead_neighbours
from p2pkv.server.lifecycle.disk_failures import DiskFailureRecorder
from p2pkv.server.lifecycle.draining import Draining, warn_of_pins
from p2pkv.server.lifecycle.etcd_switchover import EtcdSwitchover
from p2pkv.server.lifecycle.exit_limits import EtcdBudget, until_stalled
from p2pkv.server.lifecycle.final_shutdown import FinalShutdown
from p2pkv.server.lifecycle.late_rejoin import LateRejoin
from p2pkv.server.lifecycle.metadata_backup import MetadataBackup
from p2pkv.server.lifecycle.parts import Assembler, NodeParts, Resources
from p2pkv.server.lifecycle.restarting import Restarting
from p2pkv.server.lifecycle.rollback_detection import RollbackDetector
from p2pkv.server.lifecycle.startup_recovery import StartupRecovery
from p2pkv.server.lifecycle.warm_restart import WarmRestart
from p2pkv.server.requests.one_sided import Fabric
from p2pkv.store.backlog import BucketBacklog
from p2pkv.store.disk.blocks import Disk
from p2pkv.store.recovery import Lineage
from p2pkv.store.tier import TierOptions, disk_of
from p2pkv.transport.cluster_key import KeyFile

log = logging.getLogger("p2pkv.node")

T = TypeVar("T")

TIMER_SLACK_S = 0.01
"""The event loop's timers may fire this much too early."""
NEARLY_EMPTY_S, NEARLY_EMPTY_MOVES = 0.05, 16
"""An exiting node that can send all its values within ``NEARLY_EMPTY_S`` moves more in parallel.

It transfers ``NEARLY_EMPTY_MOVES`` buckets concurrently, because round trips dominate its handover,
rather than the bandwidth that ``moves_max`` protects.
"""
FILES_EVERY_S = 5.0
"""A node checks the files in /dev/shm this often, since others may remove or abandon them."""
INTERRUPTED = " (the handover was interrupted)"


class End(enum.Enum):
    """How a node stopped."""

    DRAINED = "all buckets were handed over"
    RESTARTING = "it has stopped in order to come back"
    STOPPED = "it was told to stop at once, or was the last node"
    GAVE_UP = "others did not take its buckets within drain_timeout_s"
    LEFT_VALUES = "others took its buckets, but not all their values"

    @property
    def is_failure(self) -> bool:
        """True if the node's process exits with code 1 instead of 0."""
        return self in (End.GAVE_UP, End.LEFT_VALUES)


class Lifecycle:
    """Starts and stops one node. ``Node`` documents the calls that it passes on to this class."""

    def __init__(
        self, config: NodeConfig, authority: Authority | None, assembler: Assembler
    ) -> None:
        self._config = config
        self._authority = authority
        self._assembler = assembler
        self._parts: NodeParts | None = None
        """None until the node has joined its cluster."""
        self._etcd_switchover = (
            EtcdSwitchover(config) if not authority and can_move(config.etcd) else None
        )
        self.operator_has_acted = asyncio.Event()
        """Set when the tenants or the replication factor change, to save the metadata promptly."""
        self._ready = asyncio.Event()
        self._renewed = asyncio.Event()
        self._stopping = asyncio.Event()
        self._stop_requested = False
        self._restart_prepared = False
        self._budget = EtcdBudget()
        self._main: asyncio.Task[None] | None = None

    # -- control calls

    async def start(self, on_end: Callable[[], None] | None = None) -> None:
        self._main = asyncio.create_task(self._run(), name=f"p2pkv-node-{self._config.node_id}")
        if on_end:
            self._main.add_done_callback(lambda _: on_end())
        with located(self._config):
            await unless(self._ready, self.wait())

    async def leave(
        self, hurry: asyncio.Event, handed_over: Callable[[], None] = lambda: None
    ) -> End:
        """Hands the buckets over as ``on_stop`` says, calls ``handed_over``, and stops.

        Setting ``hurry`` aborts the handover.
        """
        end = None
        if self._is_serving and not hurry.is_set():
            if self.comes_back:
                await unless(hurry, self._hand_over())
            elif (end := await unless(hurry, self._drain_for_leave())) is None:
                self._warn_of_loss(INTERRUPTED)
        handed_over()
        await self.stop()
        return End.RESTARTING if self.comes_back else end or End.STOPPED

    async def exit(self, hurry: asyncio.Event) -> None:
        """Like ``leave``, but aborts the handover if it stalls. Used by embedded nodes."""
        self._budget.limit()
        try:
            if self._is_serving and not hurry.is_set():
                await unless(hurry, self._hand_over_at_exit())
                if hurry.is_set() and not self.comes_back:
                    self._warn_of_loss(INTERRUPTED)
        finally:
            await self.stop()

    @property
    def comes_back(self) -> bool:
        if self._authority is not None and self._authority.superseded:
            return False
        if self._parts is None:
            return self._config.on_stop == "keep"
        keeps = self._config.on_stop == "keep" and not self._draining.is_wanted
        is_replaced = self._parts.cluster_view.is_refounded or self._must_rejoin
        return (keeps or self._restart_prepared) and not is_replaced

    @property
    def _must_rejoin(self) -> bool:
        return self._etcd_switchover is not None and self._etcd_switchover.must_rejoin

    async def drain(self, timeout_s: float) -> bool:
        return self._parts is not None and await self._checked_drain.drain(timeout_s)

    async def prepare_restart(self) -> bool:
        if not self._is_serving:
            raise ClosedClient("the node is not running")
        self._restart_prepared |= not self._draining.is_wanted
        return self._restart_prepared and await self._restarting.prepare()

    async def stop(self) -> None:
        self._stop_requested = True
        self._stopping.set()
        if self._main is not None:
            await self._main

    async def wait(self) -> None:
        if self._main is not None:
            await asyncio.shield(self._main)

    @property
    def _is_serving(self) -> bool:
        return self._parts is not None and not self._stopping.is_set()

    async def _hand_over(self) -> None:
        log.info(
            "stopping for a restart, which the cluster expects within %g s; a second signal stops "
            "immediately",
            self._config.restart_timeout_s,
        )
        with suppress(ClosedClient):  # The node has just stopped by itself.
            await self.prepare_restart()

    async def _hand_over_at_exit(self) -> None:
        parts, draining = self._parts, self._draining
        assert parts is not None
        assert self._authority is not None
        view, copier = parts.cluster_view, parts.copier
        stalled = until_stalled(
            lambda: (
                view.held,
                view.owned,
                copier.progress_ns,
                parts.left_behind.backups.responses,
            ),
            draining.awaits_live_peer,
            self._authority,
            self._budget,
        )
        if self.comes_back:
            if why := await _first(stalled, self._hand_over()):
                log.warning(
                    "stopping before backups have taken over this node's buckets (%s); their keys "
                    "are unavailable until failover or restart",
                    why,
                )
            return

        async def drain() -> str:
            await draining.drain(self._config.drain_timeout_s, at_exit=True)
            return "drain_timeout_s expired" if draining.live_takers() else "its peers are down"

        metrics = parts.stats().figures
        stored = metrics["value_bytes"] + metrics.get("disk_value_bytes", 0)
        if stored <= NEARLY_EMPTY_S * self._config.move_bytes_per_s:
            parts.replicas.allow_copies(NEARLY_EMPTY_MOVES)
        parts.left_behind.finish_within(self._config.drain_timeout_s)
        planning = parts.planner.plan_exit(lambda: draining.dead() | parts.replicas.dead)
        why = await _first(stalled, drain(), planning)
        if draining.is_last():
            log.info("no other node is left to take the buckets")
        else:
            self._warn_of_loss(f" ({why})")

    async def _drain_for_leave(self) -> End:
        config, parts = self._config, self._parts
        assert parts is not None
        log.info("handing the buckets over; a second signal stops immediately")
        disk_s = parts.stats().figures.get("disk_value_bytes", 0) / config.move_bytes_per_s
        if disk_s > config.drain_timeout_s:
            log.warning(
                "draining the disk needs %d s, more than drain_timeout_s, so values in memory move "
                "first and blocks on disk may be lost; raise drain_timeout_s or move_bytes_per_s",
                disk_s,
            )
        deadline = time.monotonic() + config.drain_timeout_s
        parts.left_behind.finish_within(config.drain_timeout_s)
        if await self._draining.drain(config.drain_timeout_s):
            return End.DRAINED
        self._warn_of_loss()
        if parts.cluster_view.held and not parts.cluster_view.owned:
            log.warning(
                "%d backup copies were not handed over, so their buckets have one copy fewer until "
                "they are replicated again",
                parts.cluster_view.held,
            )
        if parts.left_behind.values and not parts.cluster_view.owned:
            return End.LEFT_VALUES
        return End.GAVE_UP if time.monotonic() >= deadline - TIMER_SLACK_S else End.STOPPED

    def _warn_of_loss(self, why: str = "") -> None:
        if (parts := self._parts) is None:
            return
        held, left = parts.cluster_view.owned, parts.left_behind.values
        if left:
            log.warning(
                "%d values were not handed over: the other nodes had no space or no disk tier for "
                "them, or the drain ran out of time",
                left,
            )
        if not held:
            return
        has_disk = self._config.disk_path
        caveat = ", except those on disk if this node restarts in time" if has_disk else ""
        log.warning(
            "%d buckets were not handed over%s; values with no other copy are lost%s",
            held,
            why,
            caveat,
        )

    # -- the order of starting and stopping

    async def _run(self) -> None:
        """Runs the node, and restarts it in-process if its cluster or its etcd is replaced."""
        config, given = self._config, self._authority
        key_file, may_wipe = starting.open_keys(config), config.disk_wipe
        while True:
            self._authority = given or starting.connect(config, self._stopping, self._renewed)
            try:
                async with AsyncExitStack() as at_stop:
                    await self._live(self._authority, key_file, may_wipe, at_stop)
                if self._stop_requested or not self._must_rejoin:
                    return
                log.warning(
                    "this node missed an etcd take-over; it is rejoining the cluster and loses its "
                    "values in memory and possibly those on disk"
                )
            except AuthorityUnavailable as e:
                if advice := take_over_advice(config.etcd):
                    raise AuthorityUnavailable(f"{e}; {advice}") from None
                raise
            except _ClusterReplaced as e:
                if given is not None or self._stop_requested:
                    raise
                log.warning("%s", e)
            may_wipe = True  # The blocks on disk may belong to a replaced cluster.
            self._parts = None
            self._stopping.clear()
            self._renewed.clear()

    async def _live(
        self, authority: Authority, key_file: KeyFile, may_wipe: bool, at_stop: AsyncExitStack
    ) -> None:
        """Runs the startup steps, and serves. ``at_stop`` undoes them in the reverse order."""
        config, assembler = self._config, self._assembler

        # 1. The node reads the cluster metadata from etcd. A stop does not wait for the response.
        await authority.open()
        at_stop.push_async_callback(authority.close)
        recovery = StartupRecovery(config, authority)
        if self._etcd_switchover:
            await unless(self._stopping, self._etcd_switchover.begin(authority, recovery))
        found = await unless(self._stopping, starting.find_cluster(config, key_file, authority))
        if found is None:
            return
        meta = found.meta

        # 2. It claims its id on this host, and its HTTP port.
        lock = HostLock.acquire(meta.cluster_id, config.node_id)
        at_stop.callback(lock.release)
        locked_ns = clock.monotonic()
        at_stop.enter_context(assembler.bind_http())

        # 3. It adopts its kept memory, or allocates new memory, and registers it for RDMA. Holding
        # the host lock proves that the previous process has written its final receipt (see
        # ``rollback_detection``).
        trust_records = recovery.for_disk(await authority.disks.trust_records(config.node_id))
        is_first_start = config.node_id not in found.view.boots
        warm_restart = WarmRestart(config, meta.cluster_id, found.expects_memory, is_first_start)
        at_stop.push_async_callback(warm_restart.aclose)
        arena = await to_the_end(warm_restart.open_arena, trust_records)
        leave_memory(arena)
        ucx = config.ucx if may_use_rdma(config) else "off"
        if fabric := await Fabric.open(ucx, config.rdma_devices, arena):
            at_stop.push_async_callback(fabric.close)

        # 4. It opens its disk and its store concurrently, since each may take minutes.
        disk_arguments = (
            meta.cluster_id,
            meta.bucket_count,
            trust_records,
            may_wipe,
            found.view.tenants,
        )
        opening = asyncio.gather(
            start_job(disk_of, config, *disk_arguments),
            start_job(starting.open_store, config, found, warm_restart, arena, self._lineage),
            return_exceptions=True,
        )
        cancelled = await outlast(opening)
        disk, store = opening.result()
        if isinstance(disk, Disk):
            at_stop.callback(disk.close)
        if isinstance(store, BaseException):
            raise store
        at_stop.callback(store.close)
        if isinstance(disk, Disk):
            store.add_tier(TierOptions(disk, self._lineage, config.disk_admission))
        store.backlog.call_soon = asyncio.get_running_loop().call_soon
        starting.confirm_successions(store, config.node_id, found.view.buckets)
        rollback_detector = RollbackDetector(
            config, authority.disks, store, found.view, trust_records, warm_restart.adopted
        )
        shutdown = FinalShutdown(authority, store, warm_restart, rollback_detector, self._budget)
        at_stop.push_async_callback(shutdown.leave_values)
        if isinstance(error := cancelled or disk, BaseException):
            raise error  # Raised only now, so that ``leave_values`` keeps the adopted memory.
        await recovery.carry_over(store, found.view)
        if config.published_index:
            store.publish()
        if (
            not warm_restart.adopted
        ):  # A process that keeps its memory has waited for its own leases.
            await starting.outlast_hot_leases(config.node_id, found.view, locked_ns)
        if self._etcd_switchover:
            await unless(self._stopping, self._etcd_switchover.look_again())
        if self._stopping.is_set() or self._must_rejoin:
            return  # Not registered yet, so the cluster keeps waiting for the node's next process.

        # 5. It binds its ports, and registers in etcd as a new member. The planner then resets the
        # buckets of its previous boot, including those that were handed over since step 1.
        if config.disk_path:
            starting.confirm_successions(store, config.node_id, (await authority.load()).buckets)
        listeners = at_stop.enter_context(closing(assembler.listen(key_file, found)))
        shutdown.member = member = await starting.register(config, authority, listeners)
        if not config.disk_path and config.on_stop != "keep":  # Its values die with its process.
            lock.record_boot(member.boot)
            at_stop.callback(lock.record_boot, None)
        at_stop.push_async_callback(shutdown.deregister)

        # 6. It creates its components from the current cluster metadata.
        resources = Resources(
            authority,
            meta,
            member,
            warm_restart,
            fabric,
            store,
            listeners,
            self._stopping,
            self._renewed,
            self._etcd_switchover,
            found.view.buckets,
        )
        self._view = await authority.load()
        shutdown.parts = parts = assembler.compose(resources, self._view)
        at_stop.push_async_callback(shutdown.close_parts)

        # 7. It serves until it is stopped. If an error stops it instead, it keeps no memory.
        jobs = self._jobs(resources, parts, rollback_detector, lock, recovery)
        if switchover := self._etcd_switchover:
            files, view = TermFiles(config.etcd), parts.cluster_view
            metadata_backup = MetadataBackup(
                files, lambda: switchover.term, view, store, recovery.noted
            )
            jobs.append(metadata_backup.run(self.operator_has_acted))
            at_stop.push_async_callback(metadata_backup.note)
        await self._serve(authority, parts, jobs)
        shutdown.in_order, shutdown.keeps_memory = True, self.comes_back

    def _jobs(
        self,
        resources: Resources,
        parts: NodeParts,
        rollback_detector: RollbackDetector,
        lock: HostLock,
        recovery: StartupRecovery,
    ) -> list[Coroutine[Any, Any, None]]:
        """Creates the drain, restart and late-return components, and lists their jobs."""
        config, authority, store = self._config, resources.authority, resources.store
        view, sessions, pause = (
            parts.cluster_view,
            parts.sessions,
            parts.timer_coalescer.for_background(4),
        )
        announce = partial(warn_of_pins, store, parts.planner.forecast_drain)
        self._draining = Draining(
            authority, view, sessions, parts.liveness, parts.left_behind, Random(), announce
        )
        self._checked_drain = CheckedDrain(parts, self._draining)
        self._restarting = Restarting(
            config,
            authority,
            view,
            parts.replicas,
            store,
            sessions,
            resources.listeners,
            self._budget,
        )
        late_rejoin = LateRejoin(authority, view, store, parts.driver)
        parts.handlers.answer_also({**self._draining.handlers, **late_rejoin.handlers})

        async def reclaim_buckets() -> None:
            await recovery.await_resets(store, view.view)
            await late_rejoin.run()

        jobs = [self._draining.run(), reclaim_buckets(), _watch_backlog(store.backlog)]
        jobs.append(_watch_files(resources.warm_restart, lock, pause))
        jobs.append(forget_dead_neighbours(authority, view.view, lock, pause))
        if self._etcd_switchover:
            parts.handlers.answer_also(self._etcd_switchover.handlers)
            jobs += self._etcd_switchover.jobs(authority, view.view, parts.fencing, self._stopping)
        if rollback_detector.are_allowed and (store.tier or config.on_stop == "keep"):
            jobs.append(rollback_detector.run(view.view, pause))
        if rollback_detector.are_allowed and store.tier:
            jobs.append(DiskFailureRecorder(config, store.tier.disk).run())
        return jobs

    async def _serve(
        self, authority: Authority, parts: NodeParts, jobs: list[Coroutine[Any, Any, None]]
    ) -> None:
        """Runs all tasks until the node is stopped, or until one of them fails."""
        self._parts = parts
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(job) for job in (*parts.start(), *jobs)]
                self._ready.set()
                await self._stopping.wait()
                await self._stop_serving(parts)
                for task in tasks:
                    task.cancel()
        except asyncio.CancelledError:
            # ``asyncio.run`` cancels all tasks when its main coroutine returns, and then waits for
            # them, so the shutdown time must be bounded.
            self._budget.limit()
            self._stop_requested = True
            await self._stop_serving(parts)
        except ExceptionGroup as failed:
            if isinstance(first := failed.exceptions[0], ConfigError):
                raise first from None  # Its message is for the operator.
            raise
        finally:
            self._stopping.set()
        if self.comes_back:
            # Announce only after the tasks have stopped, so that this starts no handover to a node
            # that is also stopping.
            await self._restarting.announce()
        if authority.superseded and not self._must_rejoin:
            raise Conflict(
                f"node {self._config.node_id!r} was started elsewhere or forgotten by an operator; "
                "this process has stopped"
            )
        if parts.cluster_view.is_refounded and not self._stop_requested:
            raise _ClusterReplaced(
                f"cluster {self._config.cluster!r}: another cluster of this name has replaced it "
                "in etcd, for example because other nodes restored their records after etcd lost "
                "its data; this node is dropping its values and joining that cluster"
            )

    async def _stop_serving(self, parts: NodeParts) -> None:
        if self.comes_back:
            await self._restarting.stop_serving()
        parts.liveness.leave()

    def _lineage(self) -> Lineage:
        assert self._authority is not None
        return Lineage(self._view.history.mark, self._authority.restored)


class _ClusterReplaced(Conflict):
    """Another cluster of the same name has replaced the one that this node is in."""


async def _watch_backlog(backlog: BucketBacklog) -> None:
    """Stops the node if a job fails, since the event loop would only log that."""
    failed = asyncio.Event()
    backlog.on_failure = failed.set
    backlog.check()
    await failed.wait()
    backlog.check()


async def _watch_files(warm_restart: WarmRestart, lock: HostLock, pause: Pause) -> None:
    while True:
        lock.restore()
        warm_restart.look_at_files()
        await pause(FILES_EVERY_S)


async def _first(*jobs: Coroutine[Any, Any, str | None]) -> str | None:
    """Returns the result of the job that finishes first, and cancels the others."""
    tasks = [asyncio.create_task(job) for job in jobs]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    return done.pop().result()


async def unless(event: asyncio.Event, job: Coroutine[Any, Any, T]) -> T | None:
    """Returns the job's result, or cancels the job and returns None if the event is set first."""
    task, waiting = asyncio.create_task(job), asyncio.create_task(event.wait())
    try:
        await asyncio.wait({task, waiting}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        task.cancel()
        waiting.cancel()
        await asyncio.wait({task, waiting})
    return None if task.cancelled() else task.result()
