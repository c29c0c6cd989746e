"""Copies buckets from this primary to their new replicas (*learners*).

``server/replicas/snapshots.py`` decides what to send, and this module performs the I/O.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from random import Random
from typing import Any

from p2pkv import clock
from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.config import NodeConfig
from p2pkv.protocol.requests import Exchange, Pause
from p2pkv.protocol.wire import Abilities
from p2pkv.replication import Copy
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.server.replicas.pulling_peers import PullingPeers
from p2pkv.server.replicas.rejected_copies import RejectedCopies, is_optional
from p2pkv.server.replicas.snapshots import (
    GROWN_PIECE_BYTES,
    NATIVE_PIECE_KEYS,
    PIECE_BYTES,
    PIECE_KEYS,
    AbilitiesOf,
    CutOver,
    Failed,
    HasTime,
    NotYet,
    OutgoingSnapshot,
    Rejected,
    Wait,
)
from p2pkv.store.store import Store
from p2pkv.types import Member, NodeId

log = logging.getLogger("p2pkv.mover")

EARLY_S = 0.02
EARLY_MAX = 100
DISK_CHECK_S = 1.0
HELD_PARTS = 64
"""A piece's values cannot be evicted while they are sent, so it grows to at most 1/HELD_PARTS of
the memory."""
ENTRY_BYTES_MAX = 80
"""The most bytes that an entry of a snapshot takes in addition to its key."""


class Copier:
    """Sends the snapshots that this node's replicas request, each in a task of its own.

    ``copied`` is called with each bucket whose learner has received all objects. Before that,
    ``left_behind`` is called with the bucket, and the numbers of values and of unread blocks that
    the learner could not store. ``may_stay`` returns True for a member that need not give up its
    buckets.
    """

    def __init__(
        self,
        config: NodeConfig,
        store: Store,
        replicas: Replicas,
        driver: AsyncDriver,
        random: Random,
        copied: Callable[[int], object],
        has_disk: Callable[[Member], bool] = lambda _: False,
        left_behind: Callable[[int, int, int], object] = lambda _bucket, _values, _unread: None,
        pulling: PullingPeers | None = None,
        abilities: AbilitiesOf = lambda _: Abilities(),
        has_time_for_disk: HasTime = lambda _rate, _now: True,
        may_stay: Callable[[Member], bool] = lambda _: False,
    ) -> None:
        self._may_stay = may_stay
        self._rejected = RejectedCopies(random)
        replicas.is_postponed = self._is_postponed
        self._has_time_for_disk = has_time_for_disk
        self._abilities = abilities
        self._pulling = pulling
        self._left_behind = left_behind
        self._has_disk = has_disk
        self._copied = copied
        self._config = config
        self._store = store
        self._replicas = replicas
        self._driver = driver
        self._random = random
        self._running: set[asyncio.Task[None]] = set()
        self._progress_ns = 0
        self._failing: set[NodeId] = set()
        """The learners whose last snapshot failed. A retry does not advance ``progress_ns`` until
        the learner accepts a piece.
        """
        self.copied_total = 0
        self.copied_bytes_total = 0
        self.failed_total = 0
        self.left_behind_total = 0
        """The number of values that learners could not store, over all completed copies."""

    @property
    def in_flight(self) -> int:
        return len(self._running)

    @property
    def progress_ns(self) -> int:
        """When a copy last advanced. A pause for the rate limit counts as advancing."""
        return min(self._progress_ns, clock.monotonic())

    def rejected(self) -> list[tuple[int, NodeId]]:
        """Returns the bucket and learner of each copy that is in backoff after ``Rejected``."""
        return self._rejected.waiting(clock.monotonic())

    def _is_optional(self, bucket: int) -> bool:
        record = self._replicas.by_bucket[bucket].record
        return record is not None and is_optional(record, self._may_stay)

    def _waits(self, bucket: int, to: Member) -> bool:
        waits = self._rejected.waits(bucket, to.node, clock.monotonic())
        return waits and self._is_optional(bucket)

    def _is_postponed(self, bucket: int, to: Member) -> bool:
        """A rejected copy gets one more attempt at once, which only clears the learner."""
        return self._waits(bucket, to) and self._rejected.is_cleared(bucket, to.node)

    def _note_progress(self, copy: Copy, lasts_ns: int = 0) -> None:
        if copy.to.node not in self._failing:
            self._progress_ns = max(self._progress_ns, clock.monotonic() + lasts_ns)

    def start(self, copies: list[Copy], group: asyncio.TaskGroup) -> None:
        """Starts a task in ``group`` for each of the copies."""
        for copy in copies:
            task = group.create_task(self._copy(copy))
            self._running.add(task)
            task.add_done_callback(self._running.discard)

    async def _copy(self, copy: Copy) -> None:
        bucket, session = copy.bucket, copy.session
        done, clears = False, self._waits(bucket, copy.to)
        if clears:
            self._rejected.note_cleared(bucket, copy.to.node)
        try:
            for _ in range(EARLY_MAX):
                try:
                    await (self._clear(copy) if clears else self._drive(copy))
                    done = not clears
                    break
                except NotYet:
                    # The learner's watch of etcd lags behind this node's, usually by milliseconds.
                    await asyncio.sleep(self._random.uniform(EARLY_S / 2, EARLY_S))
        except Rejected as e:
            is_news = self._rejected.add(bucket, copy.to.node, clock.monotonic())
            log.log(
                logging.WARNING if is_news else logging.INFO,
                "bucket %d stays on this node for now, because %s. Give that node more memory or "
                "a lower weight, or unpin values",
                bucket,
                e,
            )
        except Failed as e:
            log.info("could not copy bucket %d to %s for now: %s", bucket, copy.to, e)
            await asyncio.sleep(self._random.uniform(0.1, 0.3))
        finally:
            now = clock.monotonic()
            if done:
                self._rejected.forget(bucket, copy.to.node)
                self._replicas.copy_done(bucket, session, now)
                self._copied(bucket)
            else:
                self.failed_total += not clears
                self._failing.add(copy.to.node)
                self._replicas.copy_failed(bucket, session, now)

    def _outgoing(self, copy: Copy) -> OutgoingSnapshot:
        limits = self._config.limits
        keys_max = limits.head_bytes_max // (limits.key_bytes_max + ENTRY_BYTES_MAX)
        return OutgoingSnapshot(
            self._store,
            self._replicas.by_bucket[copy.bucket],
            copy,
            max(1, self._config.move_bytes_per_s // self._config.moves_max),
            min(PIECE_BYTES, limits.message_bytes_max),
            min(PIECE_KEYS, keys_max),
            (lambda _: False) if self._store.tier and self._store.tier.off else self._has_disk,
            self._pulling,
            self._abilities,
            lambda rate, now: self._has_time_for_disk(rate * max(1, self.in_flight), now),
            lambda: self._is_optional(copy.bucket),
            min(GROWN_PIECE_BYTES, limits.message_bytes_max, self._store.arena.size // HELD_PARTS),
            min(NATIVE_PIECE_KEYS, keys_max),
        )

    async def _clear(self, copy: Copy) -> None:
        outgoing = self._outgoing(copy)
        outgoing.check_cleared(await self._driver.carry_out(outgoing.clearing(clock.monotonic())))

    async def _wait(self, call: Callable[[], object]) -> object:
        """Runs a blocking disk call on the disk's threads, and returns its result.

        If the drive hangs, the call never returns, but the disk tier disables itself. This method
        then raises Failed.
        """
        assert self._store.tier
        done = asyncio.wrap_future(self._store.tier.threads.submit(call))
        while not (await asyncio.wait([done], timeout=DISK_CHECK_S))[0]:
            if self._store.tier.off:
                raise Failed("the disk has failed")
        return done.result()

    async def _drive(self, copy: Copy) -> None:
        outgoing = self._outgoing(copy)
        copying = outgoing.run(clock.monotonic)
        result: Any = None
        effect: object = None
        try:
            while True:
                last, effect = effect, copying.send(result)
                if isinstance(last, Exchange):  # ``send`` raises unless the learner accepted it.
                    self._failing.discard(copy.to.node)
                    self._note_progress(copy)
                result = None
                if isinstance(effect, Exchange):
                    result = await self._driver.carry_out(effect)
                elif isinstance(effect, Pause):
                    self._note_progress(copy, effect.duration_ns)
                    await asyncio.sleep(effect.duration_ns / 1e9)
                elif isinstance(effect, Wait):
                    result = await self._wait(effect.call)
                    self._note_progress(copy)
                else:
                    assert isinstance(effect, CutOver)
                    now = clock.monotonic()
                    result = self._replicas.copy_cut(copy.bucket, copy.session, now)
        except StopIteration:
            self._failing.discard(copy.to.node)
            self._note_progress(copy)
            self.copied_total += 1
            self.copied_bytes_total += outgoing.sent_bytes
            self.left_behind_total += outgoing.dropped
            self._left_behind(copy.bucket, outgoing.dropped, outgoing.unread_blocks)
        finally:
            copying.close()
