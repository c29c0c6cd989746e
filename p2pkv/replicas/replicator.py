"""Carries what this node's replicas say to peers and to etcd, and wakes them as time passes.

``Replicas`` decides; this module sends, waits, and tells it what came of it. Everything that comes
up in one turn of the event loop leaves together.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

import msgspec

from p2pkv import clock
from p2pkv.config import NodeConfig
from p2pkv.drivers.async_calls import Posted
from p2pkv.drivers.async_driver import AsyncDriver
from p2pkv.errors import AuthorityUnavailable
from p2pkv.placement.authority import Authority
from p2pkv.placement.cluster_view import ClusterView
from p2pkv.placement.records import BucketChange
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import TALK, OpKind, Prepare, decode, encode
from p2pkv.protocol.requests import Lost, Request
from p2pkv.protocol.wire import Kind
from p2pkv.replicas.copier import Copier
from p2pkv.replicas.learning import Learning
from p2pkv.replicas.link_prober import LinkProber
from p2pkv.replicas.local_replicas import Batch, Replicas
from p2pkv.replicas.staged_values import PIECES_PER_MESSAGE, is_alone, send_staged
from p2pkv.replicas.state_machine import Journal
from p2pkv.store.objects import Object
from p2pkv.store.payload import LOCATE_MIN
from p2pkv.transport.datagrams import Gossip
from p2pkv.transport.stream import parse_endpoint
from p2pkv.types import Member

log = logging.getLogger("p2pkv.replicator")

TICKS_PER_BEACON = 5
BATCHES_MAX = 4
"""Batches under way to one peer at the same time."""
BATCH_TIMEOUT_NS = 5 * clock.SECOND_NS
"""For an answer, from when the batch has arrived, or has last got on."""
LONG_BYTES = 1 << 20
"""A batch from here on may be on its way for long."""
CONTACT_MAX_NS = 2 * clock.SECOND_NS
"""A bucket is not handed over if etcd was last heard from longer ago: it would stay stopped."""
SILENT_BEACONS = 2.5
"""A peer that was not heard of for so many beacon intervals is knocked at."""
KNOCK_TIMEOUT_S = 0.25
OP_BYTES_MAX = 2 * 1024 + 64
"""What one operation takes of a head, at most."""
APART_NS = 60 * clock.SECOND_NS
"""So long values go along to a peer that refused a batch, even if it is on this host."""
RETRY_NS = 50 * clock.MILLISECOND_NS

_PUT = OpKind.PUT


class _Sent:
    """A batch under way."""

    __slots__ = ("arrived", "batch", "end", "posted", "until_ns")

    def __init__(self, batch: Batch, posted: Posted, now: int) -> None:
        self.batch = batch
        self.posted = posted
        self.until_ns = now + BATCH_TIMEOUT_NS
        self.end = self.arrived = 0
        """Of the connection's bytes: where it ends, if it is a long one, and how many arrived."""


class Replicator:
    """See the module. ``wake`` after anything that may have given the replicas something to say."""

    def __init__(
        self,
        config: NodeConfig,
        journal: Journal,
        learning: Learning,
        cluster_view: ClusterView,
        driver: AsyncDriver,
        sockets: Gossip,
        copier: Copier,
        link_prober: LinkProber,
        authority: Authority,
        random: Random,
    ) -> None:
        self._config = config
        self._journal = journal
        self._store = journal.store
        self._replicas: Replicas = journal.replicas
        arena = journal.store.arena
        self._source = str(arena.path), arena.size, arena.proof
        """What a peer on this host needs to find this node's memory."""
        self._learning = learning
        self._cluster_view = cluster_view
        self._driver = driver
        self._sockets = sockets
        self._copier = copier
        self._link_prober = link_prober
        self._authority = authority
        self._random = random
        self._under_way: dict[Member, int] = {}
        self._sent: list[_Sent] = []
        """Batches under way, and some that were answered since the tick."""
        self._not_before: dict[Member, int] = {}
        """When to try again to reach a peer that could not be reached."""
        self._knocking: set[Member] = set()
        self._staging: set[tuple[Member, int]] = set()
        """Members and buckets of which a value goes there in pieces."""
        self._apart_until: dict[Member, int] = {}
        """Peers that refused a batch: they may be unable to read this node's memory."""
        self._group: asyncio.TaskGroup | None = None
        self._flush_wanted = False
        self.batches_total = 0
        self.batches_lost_total = 0
        self.prepared_total = 0
        self.prepared_bytes_total = 0

    # -- when

    async def run(self) -> None:
        """Tick until cancelled."""
        tick_s = self._config.beacon_s / TICKS_PER_BEACON
        async with asyncio.TaskGroup() as group:
            self._group = group
            try:
                while True:
                    self._tick(clock.monotonic())
                    await asyncio.sleep(tick_s)
            finally:
                self._group = None  # from here on it takes no tasks

    def _tick(self, now: int) -> None:
        self._replicas.tick(now, self._etcd_answers(now), self._link_prober.tick(now))
        self._journal.tell_evictions()
        self._learning.reap(now)
        self._knock(now)
        self._give_up_late(now)
        self.flush()

    def _give_up_late(self, now: int) -> None:
        """End the batches that got no answer in time."""
        self._sent = [sent for sent in self._sent if not sent.posted.ended]
        for sent in self._sent:
            if sent.arrived < sent.end:
                self._note_arrival(sent, now)
            if sent.until_ns <= now:
                self._driver.give_up(sent.posted)

    def _note_arrival(self, sent: _Sent, now: int) -> None:
        """What gets on over a slow way is as good as an answer; standing still is not."""
        batch = sent.batch
        try:
            arrived = self._driver.sent_to(batch.to)[1]
        except OSError:  # the connection's own events tell
            return
        if arrived > sent.arrived:
            sent.arrived, sent.until_ns = arrived, now + BATCH_TIMEOUT_NS
            self._replicas.note_arrival(batch.to, [p.bucket for p in batch.prepares], now)

    def hurry(self) -> None:
        """What is new leaves at once if nothing is under way, else with what else comes up."""
        if any(self._under_way.values()):
            self.wake()
        else:
            self.flush()

    def wake(self) -> None:
        """See to it that what is new leaves in this turn of the event loop."""
        if not self._flush_wanted and self._group is not None:
            self._flush_wanted = True
            asyncio.get_running_loop().call_soon(self.flush)

    def flush(self) -> None:
        """Send what there is to send, and begin what there is to begin."""
        self._flush_wanted = False
        group, replicas = self._group, self._replicas
        replicas.settle(clock.monotonic())
        if group is None:
            return
        if replicas.has_unsent:
            self._journal.tell_evictions()  # along with what they made room for
            self._send_batches(group)
        if replicas.talks:
            for talk in replicas.talk():
                self._sockets.send(talk.to, TALK, encode(talk))
        if replicas.proposals:
            changes, replicas.proposals = replicas.proposals, []
            group.create_task(self._propose(changes))
        if replicas.copies:
            copies, replicas.copies = replicas.copies, []
            self._copier.start(copies, group)

    def take(self, frame: bytes) -> None:
        """Small messages came from a peer. Raises ProtocolError if it is none."""
        talk = decode(frame)
        if self._cluster_view.is_newest(talk.sender):
            self._replicas.take_talk(talk, clock.monotonic())
            self.wake()

    def broke(self, member: Member) -> None:
        """The connection to a peer broke: see whether it is gone."""
        if self._group is not None and member not in self._knocking:
            self._knocking.add(member)
            self._group.create_task(self._knock_at(member))

    # -- operations

    def _send_batches(self, group: asyncio.TaskGroup) -> None:
        now = clock.monotonic()
        busy = {m for m, n in self._under_way.items() if n >= BATCHES_MAX}
        if self._not_before:
            busy |= {m for m, until in self._not_before.items() if until > now}
        limits = self._config.limits
        full = self._replicas.batches(now, busy, self._staging)
        for whole in full:
            for batch in fitting(whole, limits.message_bytes_max, limits.head_bytes_max):
                self._begin(batch, group, now)
        if full and self._replicas.has_unsent:
            self.wake()  # what did not fit follows at once

    def _begin(self, batch: Batch, group: asyncio.TaskGroup, now: int) -> None:
        to, entries = batch.to, batch.entries
        self._under_way[to] = self._under_way.get(to, 0) + 1
        # Held until the answer is here: what is committed may be overwritten, and gone, before.
        held: list[Object] = [e.staged for e in entries if e.op.kind == _PUT]
        self._store.hold_batch(held)
        reads_here, size = self._reads_here(to, now), 0
        if not reads_here and is_alone(entries, self._config.limits.message_bytes_max):
            self._staging.add((to, batch.prepares[0].bucket))
            group.create_task(self._send_staged(batch, held))
            return
        if reads_here:
            request = self._located(batch, held)
        else:
            payload = [self._store.value(item) for item in held if item.size]
            size = sum(map(len, payload))
            request = Request(to, Kind.REPLICATE, wire.Replicate(batch.prepares), payload)
        sent = _Sent(batch, self._driver.post(request, partial(self._end, batch, held)), now)
        if size >= LONG_BYTES and not sent.posted.ended:
            sent.end, sent.arrived = self._driver.sent_to(to)
        self._sent.append(sent)

    async def _send_staged(self, batch: Batch, held: list[Object]) -> None:
        """A value that no message holds, in pieces, and then its operation."""
        answer: Any = None
        place = batch.to, batch.prepares[0].bucket
        try:
            if await self._stage(batch, held[0]):
                body = wire.Replicate(batch.prepares, staged=True)
                request = Request(batch.to, Kind.REPLICATE, body)
                deadline = clock.monotonic() + BATCH_TIMEOUT_NS
                answer = (await self._driver.exchange((request,), deadline))[0]
        finally:
            self._staging.discard(place)
            self._end(batch, held, answer)

    def _end(self, batch: Batch, held: list[Object], answer: Any) -> None:
        """``held``: the values that went along, of which we have a token each."""
        self._under_way[batch.to] -= 1
        try:
            self._take_answer(batch, answer)  # clients wait for it
        finally:
            self._store.release_batch(held)

    async def _stage(self, batch: Batch, item: Object) -> bool:
        prepare, entry, to = batch.prepares[0], batch.entries[0], batch.to

        def still(filled: int) -> bool:
            now = clock.monotonic()
            return self._replicas.note_staged(to, prepare.bucket, entry, filled, now)

        piece_bytes = self._config.limits.message_bytes_max // PIECES_PER_MESSAGE
        value = self._store.value(item)
        return await self._driver.run(
            send_staged(to, prepare, value, piece_bytes, still, clock.monotonic)
        )

    def _reads_here(self, to: Member, now: int) -> bool:
        """Whether a peer takes values from this node's memory by itself."""
        apart = self._apart_until and now < self._apart_until.get(to, 0)
        return not apart and self._driver.shares_memory(to)

    def _located(self, batch: Batch, held: list[Object]) -> Request:
        """A batch for a peer on this host, which is told where the large values lie."""
        sizes = [item.size for item in held]
        if sizes and min(sizes) >= LOCATE_MIN:  # as is usual
            large, payload = held, []
            offsets = [item.offset for item in held]
        else:
            large = [item for item in held if item.size >= LOCATE_MIN]
            payload = [self._store.value(item) for item in held if 0 < item.size < LOCATE_MIN]
            offsets = [item.offset if item.size >= LOCATE_MIN else 0 for item in held]
        if not large:
            return Request(batch.to, Kind.REPLICATE, wire.Replicate(batch.prepares), payload)
        versions = [item.version for item in held]
        body = wire.Replicate(batch.prepares, self._source, offsets, versions)
        return Request(batch.to, Kind.REPLICATE, body, payload)

    def _take_answer(self, batch: Batch, answer: Any) -> None:
        now = clock.monotonic()
        self.batches_total += 1
        if answer is None or isinstance(answer, Lost) or answer.kind != Kind.REPLICATED:
            self.batches_lost_total += 1
            if answer is not None and not isinstance(answer, Lost):
                self._apart_until[batch.to] = now + APART_NS
            self._not_before[batch.to] = now + RETRY_NS
            self._replicas.not_delivered(batch.to, [p.bucket for p in batch.prepares])
            return
        self._not_before.pop(batch.to, None)
        self._journal.take_no_room(batch.to, answer.body.acks)
        self._replicas.take_prepare_acks(batch.to, answer.body.acks, now)
        self.prepared_total += len(batch.entries)
        self.prepared_bytes_total += sum([e.op.size for e in batch.entries])
        if self._replicas.talkative:
            self.wake()

    # -- etcd

    def _etcd_answers(self, now: int) -> bool:
        contact = self._authority.last_contact_ns
        return contact is not None and now - contact <= CONTACT_MAX_NS

    async def _propose(self, changes: list[BucketChange]) -> None:
        """Change records; go on until each outcome is definite (invariant I12)."""
        wait = 0.05
        records = self._cluster_view.view.buckets
        while changes:
            try:
                outcomes = await self._authority.update_buckets(changes)
            except AuthorityUnavailable:
                outcomes = []
            known = {o.bucket: o for o in outcomes if not o.unknown}
            if any(o.lost and o.current is None for o in known.values()):
                # Deleted, or unreadable, by hand: it would be proposed again at once, and again.
                await asyncio.sleep(self._random.uniform(0.5, 1.0))
            self._cluster_view.take_records((b, o.current) for b, o in known.items())
            now = clock.monotonic()
            for change in changes:
                if change.bucket in known:
                    self._replicas.decided(change, records.get(change.bucket), now)
            self.wake()
            changes = [c for c in changes if c.bucket not in known]
            if changes:
                await asyncio.sleep(self._random.uniform(wait / 2, wait))
                wait = min(wait * 2, 1.0)

    # -- who is gone

    def forget_superseded(self) -> None:
        """Keep nothing of lives of nodes that a newer one has followed."""
        boots = self._cluster_view.view.boots
        over = [m for m in self._replicas.remembered if boots.get(m.node, m.boot) > m.boot]
        self._replicas.forget(over)
        for member in over:
            self._not_before.pop(member, None)
            self._apart_until.pop(member, None)

    def _knock(self, now: int) -> None:
        """Look after peers that are silent. A refused connection is a process that is gone."""
        assert self._group is not None
        limit = int(SILENT_BEACONS * self._config.beacon_s * 1e9)
        for member in self._replicas.silent(now, limit):
            if member not in self._knocking:
                self._knocking.add(member)
                self._group.create_task(self._knock_at(member))

    async def _knock_at(self, member: Member) -> None:
        try:
            record = self._cluster_view.address_of(member)
            if record is None or not record.control:
                return
            writer: asyncio.StreamWriter | None = None
            try:
                address = parse_endpoint(record.control[0])
                async with asyncio.timeout(KNOCK_TIMEOUT_S):
                    _, writer = await asyncio.open_connection(*address)
            except (ConnectionRefusedError, ConnectionResetError):
                log.warning("%s is gone: it refuses connections", member)
                self._replicas.suspect(member)
            except (OSError, TimeoutError, ValueError):
                pass  # it may be only far away, or slow, or its address is none
            if writer is not None:
                writer.close()
                with suppress(OSError):
                    await writer.wait_closed()
            await asyncio.sleep(self._config.beacon_s / 2)
        finally:
            self._knocking.discard(member)


def fitting(batch: Batch, bytes_max: int, head_bytes_max: int) -> list[Batch]:
    """The batch in parts of which each fits a message, unless it is one value that does not."""
    entries = batch.entries
    small = len(entries) * OP_BYTES_MAX <= head_bytes_max
    if small and sum([entry.op.size for entry in entries]) <= bytes_max:
        return [batch]
    parts: list[Batch] = []
    room = head_room = 0
    left = iter(entries)
    for prepare in batch.prepares:
        begins: list[int] = []
        for i, op in enumerate(prepare.ops):
            if not parts or op.size > room or head_room < OP_BYTES_MAX:
                parts.append(Batch(batch.to, [], []))
                room, head_room = bytes_max, head_bytes_max
                begins.append(i)
            elif not i:
                begins.append(i)
            room -= op.size
            head_room -= OP_BYTES_MAX
            parts[-1].entries.append(next(left))
        ends = [*begins[1:], len(prepare.ops)]
        for part, start, end in zip(parts[-len(begins) :], begins, ends, strict=True):
            part.prepares.append(_cut(prepare, start, end))
    return parts


def _cut(prepare: Prepare, start: int, end: int) -> Prepare:
    """The operations from ``start`` to ``end`` alone."""
    return msgspec.structs.replace(
        prepare,
        first=prepare.first + start,
        ops=prepare.ops[start:end],
        origins=prepare.origins[start:end],
    )
