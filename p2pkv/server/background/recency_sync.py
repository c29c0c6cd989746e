"""Propagates access recency to backups, so that they keep the values read at the primary.

A read sets the reference bit only on the copy that serves it, so a backup would otherwise evict
values that are in use at its primary. A few times a second, the primary therefore scans its bits
(``_native/store/uses.c``) and sends the keys of newly read values to the backups, which set their
own bits. Every kind of read sets the same bit, so reads do no extra work.

A backup responds with the values that it lacks, and with the number of its bytes that are free or
hold unread values. The primary sends up to that many bytes of the missing values again through the
replication log, and the backup evicts for them as for any put. So these values displace colder
ones, and a backup that holds only values in use is left alone.

These messages are only eviction hints. Losing or delaying one affects only which values a backup
keeps.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from p2pkv import clock
from p2pkv.cluster.membership.timer_coalescing import Pause
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Reply, Request
from p2pkv.protocol.responses import Response
from p2pkv.protocol.tenants import slot_of
from p2pkv.protocol.wire import Kind, Status
from p2pkv.server.replicas.anti_entropy import RESPONSE_TIMEOUT_NS, AntiEntropy, RequestCarrier
from p2pkv.server.replicas.state_machine import Journal
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.store.disk_loads import Place
from p2pkv.store.objects import Object, extent_bytes
from p2pkv.types import Member

SWEEP_S = 0.25
"""The time between two sweeps."""
SWEEP_KEYS = 2048
"""One sweep sends up to this many newly read keys, and resends as many unconfirmed ones."""
UNCONFIRMED_MAX = 8 * SWEEP_KEYS
"""The limit on unconfirmed keys kept for resending. Others are resent when next read."""
IN_USE_NS = 60 * clock.SECOND_NS
"""A value counts as in use for this long after its last read."""
LACKING_ANSWERS = 2
"""A copy is reported missing after this many misses in a row. The first only starts a repair."""

Rooms = Counter[tuple[Member, int]]
"""The bytes that a backup can store without evicting values in use, by (backup, tenant slot)."""


class _Use(NamedTuple):
    read_ns: int
    misses: int = 0
    """The number of responses in a row in which a backup lacked the value."""


class RecencySync:
    """Implements both sides: the primary's notifications and the backups' responses."""

    def __init__(
        self,
        journal: Journal,
        anti_entropy: AntiEntropy,
        driver: RequestCarrier,
        now: Callable[[], int] = clock.monotonic,
    ) -> None:
        self.told_total = 0
        self._journal = journal
        self._store = journal.store
        self._anti_entropy = anti_entropy
        self._driver = driver
        self._now = now
        self._unconfirmed: dict[Place, _Use] = {}
        """Values in use that some backup has not confirmed, in round-robin order."""

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        return {Kind.USED: self._on_used}

    def metrics(self) -> dict[str, float]:
        lacking = sum(use.misses >= LACKING_ANSWERS for use in self._unconfirmed.values())
        return {"copies_in_use_missing": lacking, "copies_uses_told_total": self.told_total}

    # -- as primary

    async def run(self, dawdle: Pause) -> None:
        """Sweeps until cancelled. ``dawdle`` is the longer pause while nothing is read."""
        while True:
            await (asyncio.sleep if await self.sweep() else dawdle)(SWEEP_S)

    async def sweep(self) -> bool:
        """Sends backups a batch of recently read keys, and repairs the copies that they lack.

        Returns True if there were any keys to send.
        """
        if not self._journal.replicas.shared:
            self._unconfirmed.clear()
            return False
        now = self._now()
        again = list(islice(self._unconfirmed, SWEEP_KEYS))
        places = list(dict.fromkeys(again + (read := self._store.take_uses(SWEEP_KEYS))))
        if not places:
            return False
        unacknowledged, lacking, room = await self._notify(places)

        before = {p: self._unconfirmed.pop(p) for p in self._unconfirmed.keys() & places}
        just_read, open_places = (
            set(read),
            [p for p in places if p in lacking or p in unacknowledged],
        )
        buckets, keys = [bucket for bucket, _ in open_places], [key for _, key in open_places]
        wanted: list[tuple[Object, list[Member]]] = []
        for place, item in zip(
            open_places, self._store.find_batch(buckets, keys, now), strict=True
        ):
            use = before.get(place, _Use(now))
            use = _Use(now if place in just_read else use.read_ns, use.misses + (place in lacking))
            if item is None or now - use.read_ns > IN_USE_NS:
                continue
            if len(self._unconfirmed) < UNCONFIRMED_MAX:
                self._unconfirmed[place] = use
            if place in lacking:
                wanted.append((item, lacking[place]))
        self._repair(wanted, room)
        return True

    async def _notify(
        self, places: Sequence[Place]
    ) -> tuple[set[Place], dict[Place, list[Member]], Rooms]:
        """Sends these keys to their backups.

        Returns the unconfirmed keys to resend, the backups that lack each missing key, and each
        backup's available space.
        """
        in_step = self._anti_entropy.in_step({bucket for bucket, _ in places})
        to_notify: dict[Member, list[Place]] = defaultdict(list)
        for place in places:
            for member in in_step.get(place[0], ()):
                to_notify[member].append(place)
        requests = {
            to: Request(to, Kind.USED, wire.Used(theirs)) for to, theirs in to_notify.items()
        }
        self.told_total += sum(map(len, to_notify.values()))
        unacknowledged: set[Place] = set()
        lacking: dict[Place, list[Member]] = {}
        room: Rooms = Counter()
        deadline = self._now() + RESPONSE_TIMEOUT_NS
        replies = await self._driver.exchange(list(requests.values()), deadline) if requests else []
        for member, reply in zip(requests, replies, strict=True):
            if not isinstance(reply, Reply) or reply.kind != Kind.KEPT:
                unacknowledged.update(to_notify[member])
                continue
            rooms = {**reply.body.rooms, 0: reply.body.room}
            room.update({(member, slot): n for slot, n in rooms.items()})
            for place, status in zip(to_notify[member], reply.body.statuses, strict=False):
                if status == Status.MISS:
                    lacking.setdefault(place, []).append(member)
                elif status:
                    unacknowledged.add(place)
        return unacknowledged, lacking, room

    def _repair(self, wanted: Sequence[tuple[Object, list[Member]]], room: Rooms) -> None:
        """Rewrites each value if one of the backups that lack it has the space."""
        fitting: list[Object] = []
        for item, members in wanted:
            slot = slot_of(item.key)
            if any(item.extent_bytes <= room[member, slot] for member in members):
                fitting.append(item)
                for member in members:
                    room[member, slot] -= item.extent_bytes
        for bucket in self._anti_entropy.write_again(fitting):
            self._journal.copied(bucket)  # Rewritten objects do not inherit pins on the backups.

    # -- as backup

    def _on_used(self, session: Session, body: wire.Used, frames: Frames, now: int) -> Response:
        if session.member is None:
            raise ProtocolError("only nodes may report which values were used")
        statuses = self._journal.logs.keep(body.places, now)
        if Status.DEFERRED in statuses:
            rows = zip(body.places, statuses, strict=True)
            self._renew([place for place, status in rows if status == Status.DEFERRED], now)
        results = zip(body.places, statuses, strict=False)
        slots = {slot_of(key) for (_, key), status in results if status == Status.MISS}
        rooms = {slot: self._store.cold_bytes(slot) for slot in slots}
        fields = statuses if any(statuses) else b"", rooms.pop(0, 0)
        # Omit per-tenant space in a cluster without tenants, where a key may merely resemble a
        # tenant's.
        return Kind.KEPT, wire.Kept(*fields, rooms if self._store.tenants.present else {}), ()

    def _renew(self, places: Sequence[Place], now: int) -> None:
        """Loads blocks that the disk is about to evict, so that they are rewritten as on a read."""
        store = self._store
        found = store.presence([bucket for bucket, _ in places], [key for _, key in places], now)
        sizes = {place: there.size for place, there in zip(places, found, strict=True) if there}
        if store.tier and sizes:
            store.take_pages(sum(map(extent_bytes, sizes.values())))
            store.tier.loads.ask(sizes, None, now)
