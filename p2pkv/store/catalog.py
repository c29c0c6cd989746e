"""The committed objects of a node: index, eviction queue, expiry, pins.

All that changes when an object comes or goes changes here, together.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from itertools import accumulate, takewhile
from typing import Final

from p2pkv._native.index import Writer
from p2pkv.errors import ConfigError
from p2pkv.protocol.arena_layout import HEADER_BYTES, State
from p2pkv.protocol.wire import Status
from p2pkv.store.arena import Arena
from p2pkv.store.digests import mark
from p2pkv.store.eviction import LRU, EvictionPolicy
from p2pkv.store.eviction_plan import gaps_between, row_for, victims_for
from p2pkv.store.expiry import ExpiryHeap
from p2pkv.store.extents import Extents
from p2pkv.store.objects import METADATA_BYTES, Bucket, Counters, Object, Pin, Reason, write_header

MILLISECOND_NS: Final = 1_000_000
EXPIRE_STEP: Final = 256
"""So many expired objects go at once where a put has no room."""
RUN_SEARCH: Final = 4
"""A run for several values is looked for in so many times as much memory of what goes first."""
NO_FENCE: Final = (1 << 62, 0)
ROW_LOOKS: Final = 2048
"""So many neighbours are looked at for a run of what goes first: a few milliseconds."""
FULL_SHARE: Final = 2
"""For a batch of several sizes the arena is full if less than one part in so many of it is free."""
YOUNG_SHARE: Final = 4
"""What was put while one part in so many of the arena was filled is young."""

# Members of enumerations are looked up through a descriptor, which hot loops would feel.
_COMMITTED = State.COMMITTED
_SOFT, _HARD = Pin.SOFT, Pin.HARD
_EVICTED, _EXPIRED, _CORRUPT = Reason.EVICTED, Reason.EXPIRED, Reason.CORRUPT
_OK, _MISS = Status.OK, Status.MISS


class Index(dict[int, dict[bytes, Object]]):
    """Objects by bucket and key; a bucket that is not open has none."""

    _EMPTY: Final[dict[bytes, Object]] = {}

    def __missing__(self, bucket: int) -> dict[bytes, Object]:
        return self._EMPTY


class Catalog:
    """Objects in an arena; the base of Store, which says what the arguments are."""

    def __init__(
        self,
        arena: Arena,
        *,
        metadata_limit_bytes: int,
        hard_pin_quota: float,
        policy: EvictionPolicy[Object] | None,
        published: Writer | None = None,
    ) -> None:
        if not 0 <= hard_pin_quota <= 1:
            raise ConfigError(f"hard_pin_quota = {hard_pin_quota}: must be from 0 to 1")
        self.arena = arena
        self.published = published
        self.extents = Extents(arena, published)
        self.buckets: dict[int, Bucket] = {}
        self.index = Index()
        self.policy: EvictionPolicy[Object] = LRU(self._was_read) if policy is None else policy
        self.expiry: ExpiryHeap[Object] = ExpiryHeap()
        self.counters = Counters()
        self.metadata_limit_bytes = metadata_limit_bytes
        self._hard_pin_quota = hard_pin_quota
        self.evictable_bytes = 0
        self.allocated: set[Object] = set()
        self.pinned: set[Object] = set()
        """Those that are never evicted, allocated ones included."""
        self.hard_pinned_bytes = 0
        self.on_lost: Callable[[Collection[Object], Reason], object] | None = None
        """Told of objects that nobody wanted to go: evicted, or corrupt."""
        self.make_way: Callable[[int], object] = lambda now: None
        """Called before a put is refused: others give back what they have only in case."""
        self.under_way: Callable[[], Iterable[Object]] = lambda: ()
        """Of the allocated objects those that will be visible, or gone, in a moment."""
        self._hand = 0
        """Up to here neighbours went that were not the oldest: the next ones lie behind that."""
        self._fence = NO_FENCE
        """Between pinned objects there is no room for so many bytes, in a memory of that size."""
        self._version = 0
        self._old_version = self._young_version = 0
        """Objects up to the first are old; the other will be the next one."""
        self._turn_bytes = self.extents.allocator.size // YOUNG_SHARE

    # -- coming and going

    def _show(self, bucket: Bucket, item: Object, now: int) -> None:
        """Commits an allocated object. One of the same key must have left the figures before."""
        self._version = item.version = self._version + 1
        item.state = _COMMITTED
        if not item.stamp:  # nobody else has to know it by its place in a log
            item.stamp = item.version
        write_header(self.arena.view, item)
        bucket.objects[item.key] = item
        bucket.value_bytes += item.size
        if bucket.dirty is not None:
            bucket.dirty[item.key] = None
        if item.pin is not _HARD:
            self.policy.add(item, item.pin is _SOFT)
            self.evictable_bytes += item.extent_bytes
        if item.options.ttl_ms:
            self.expiry.set(item, now + item.options.ttl_ms * MILLISECOND_NS)
        else:
            bucket.digest += mark(item.key, item.stamp)

    def _show_plain(self, items: Sequence[Object], before: Sequence[Object | None]) -> None:
        """As ``_show`` for objects without options, and ``_leave`` for those in their places."""
        buckets, version, view = self.buckets, self._version, self.arena.view
        for item, there in zip(items, before, strict=True):
            bucket, key = buckets[item.bucket], item.key
            version += 1
            item.version = version
            item.state = _COMMITTED
            if not item.stamp:
                item.stamp = version
            bucket.digest += mark(key, item.stamp)
            write_header(view, item)
            bucket.objects[key] = item
            if there is None:
                bucket.sorted_keys = None
                bucket.value_bytes += item.size
            else:
                bucket.value_bytes += item.size - there.size
                bucket.digest -= mark(key, there.stamp)
            if bucket.dirty is not None:
                bucket.dirty[key] = None
        self._version = version

    def _remove(self, items: Collection[Object], reason: Reason) -> int:
        """Takes objects out of the store; answers the largest free extent that came of it."""
        for item in items:
            self._detach(item)
        return self._bury(items, reason)

    def _bury(self, items: Collection[Object], reason: Reason) -> int:
        """Counts objects that left, and gives their extents back. No reader finds them any more."""
        if self.published is not None and items:
            self.published.withdraw(items)
        self.counters.lost[reason] += len(items)
        if (reason is _EVICTED or reason is _CORRUPT) and self.on_lost is not None:
            self.on_lost(items, reason)
        self.counters.lost_bytes[reason] += sum([item.size for item in items])
        return self.extents.give_back(items)

    def _was_read(self, item: Object) -> bool:
        """Whether somebody read it by the published index since this was asked last."""
        return item.slot >= 0 and self.published is not None and self.published.take_use(item.slot)

    def _detach(self, item: Object) -> None:
        bucket = self.buckets[item.bucket]
        del bucket.objects[item.key]
        bucket.sorted_keys = None
        self._leave(bucket, item)

    def _leave(self, bucket: Bucket, item: Object) -> None:
        """What an object's leaving changes, but for the index; to be followed by ``_bury``."""
        bucket.value_bytes -= item.size
        if bucket.dirty is not None:
            bucket.dirty[item.key] = None
        if item.pins or item.pin is _HARD:
            self._unharden(item)
        else:
            self.policy.remove(item)
            self.evictable_bytes -= item.extent_bytes
        if item.expires_at:
            self.expiry.set(item, 0)
        else:
            bucket.digest -= mark(item.key, item.stamp)

    def _set_expiry(self, item: Object, expires_at: int) -> None:
        """When a committed object expires; 0: never. What expires is in no digest."""
        bucket = self.buckets[item.bucket]
        bucket.digest -= 0 if item.expires_at else mark(item.key, item.stamp)
        self.expiry.set(item, expires_at)
        bucket.digest += 0 if item.expires_at else mark(item.key, item.stamp)
        self._note_change(item)

    def restamp(self, item: Object, stamp: int) -> None:
        """A committed object was written again as it is; one that has left is left alone."""
        if item.state is _COMMITTED:
            if not item.expires_at:
                self.buckets[item.bucket].digest += mark(item.key, stamp) - mark(
                    item.key, item.stamp
                )
            item.stamp = stamp
            self._note_change(item)

    def expire_due(self, now: int, limit: int) -> int:
        """Removes expired objects, looking at no more than ``limit``; answers how many."""
        expired: list[Object] = []
        for item in self.expiry.due(now, limit):
            self._detach(item)
            expired.append(item)
        self._bury(expired, _EXPIRED)
        return len(expired)

    # -- pins

    @property
    def hard_pinned(self) -> int:
        """How many objects are never evicted."""
        return len(self.pinned)

    @property
    def hard_pin_quota_bytes(self) -> int:
        """What may be hard-pinned of the memory that is there; may be less than what is."""
        return int(self._hard_pin_quota * self.extents.allocator.size)

    def pin(self, item: Object) -> Status:
        """One more pin of a session: hard-pinned until all are gone. OK, MISS or QUOTA."""
        return self._repin(item, item.pin, item.pins + 1)

    def unpin(self, item: Object) -> Status:
        """One pin less. OK, or MISS if the object left, whose pins left with it.

        Raises ValueError if it has none.
        """
        if item.state is _COMMITTED and not item.pins:
            raise ValueError(f"no pin is held on {item!r}")
        return self._repin(item, item.pin, item.pins - 1)

    def set_pin(self, item: Object, pin: Pin) -> Status:
        """Changes the object's own pin. OK, MISS or QUOTA."""
        return self._repin(item, pin, item.pins)

    def _repin(self, item: Object, pin: Pin, pins: int) -> Status:
        if item.state is not _COMMITTED:
            return _MISS
        was, will = item.hard_pinned, pins > 0 or pin is _HARD
        change = (will - was) * item.extent_bytes
        if change > max(0, self.hard_pin_quota_bytes - self.hard_pinned_bytes):
            self.counters.refused_quota += 1
            return Status.QUOTA
        if not was:
            self.policy.remove(item)
        item.pin, item.pins = pin, pins
        if not will:
            self.policy.add(item, pin is _SOFT)
        if will != was:
            (self.pinned.add if will else self.pinned.remove)(item)
            self._fence = self._fence if will else NO_FENCE
        self.hard_pinned_bytes += change
        self.evictable_bytes -= change
        self._note_change(item)
        return _OK

    def _unharden(self, item: Object) -> None:
        if item.hard_pinned:
            self.pinned.remove(item)
            self._fence = NO_FENCE
            self.hard_pinned_bytes -= item.extent_bytes
            item.pins = 0

    def _note_change(self, item: Object) -> None:
        dirty = self.buckets[item.bucket].dirty
        if dirty is not None:
            dirty[item.key] = None

    # -- room: what nobody wants any more is freed first; what is evicted is decided before it goes

    def _extents_for(self, lengths: list[int], now: int) -> list[int | None]:
        """Offsets of values in extents of these bytes, as far as there is room or can be made."""
        offsets = self.extents.take(lengths)
        if offsets is None and self._free_lapsed(now):
            offsets = self.extents.take(lengths)
            while offsets is None and self._free_lapsed(now):
                offsets = self.extents.take(lengths)
        if offsets is not None:
            return [*offsets]
        if len(set(lengths)) == 1:
            found = self._alike(lengths[0], len(lengths), now)
            return [*found, *[None] * (len(lengths) - len(found))]
        return self._together(lengths) or self._each_size(lengths, now)

    def _free_lapsed(self, now: int) -> bool:
        """Frees what nobody wants any more, or some of it; whether there was any."""
        before = self.extents.allocator.free_bytes
        self.extents.reap()
        while self.expiry.timed and self.extents.allocator.free_bytes == before:
            if not self.expire_due(now, EXPIRE_STEP):
                break
        return self.extents.allocator.free_bytes > before

    def _together(self, lengths: list[int]) -> list[int | None] | None:
        """Offsets of values of several sizes in one run, where that takes no more than the oldest:
        in a full arena, as what was put together lies together. None: nothing was done."""
        total, free = sum(lengths), self.extents.allocator
        if free.free_bytes > total // FULL_SHARE:
            return None
        victims = victims_for(free, self._oldest(RUN_SEARCH * total), total)
        if victims is None:
            victims = self._near(total, _is_idle)
        if not victims or self.extents.used(victims):
            return None
        self._remove(victims, _EVICTED)
        offsets = self.extents.take(lengths)
        return None if offsets is None else [*offsets]

    def _oldest(self, bytes_: int) -> Iterator[Object]:
        """What goes first, up to so many bytes and one object more."""
        for item in self.policy.victims():
            if not item.readers:
                yield item
                bytes_ -= item.extent_bytes
                if bytes_ <= 0:
                    return

    def _each_size(self, lengths: list[int], now: int) -> list[int | None]:
        found: list[int | None] = [None] * len(lengths)
        for length in sorted(set(lengths), reverse=True):
            alike = [i for i, other in enumerate(lengths) if other == length]
            for i, offset in zip(alike, self._alike(length, len(alike), now), strict=False):
                found[i] = offset
        return found

    def _alike(self, length: int, count: int, now: int) -> list[int]:
        """Offsets of up to ``count`` values in extents of ``length`` bytes.

        What is evicted for them is as old as can be, and no more than they take.
        """
        found: list[int] = []
        if self.extents.allocator.largest_free >= length:
            found = self._free_alike(length, count)
        while len(found) < count:
            victims = self._victims_for(length, count - len(found))
            if victims:
                self._remove(victims, _EVICTED)
            elif not self._others_make_way(now):
                break
            found += self._free_alike(length, count - len(found))
        return found

    def _others_make_way(self, now: int) -> bool:
        """Whether more is free, or may be evicted, by what others gave back."""
        before = self.extents.allocator.free_bytes + self.evictable_bytes
        self.make_way(now)
        return self.extents.allocator.free_bytes + self.evictable_bytes > before

    def _has_room_soon(self, length: int) -> bool:
        """Whether a value that found no room will, once what is under way is done."""
        coming = {item for item in self.under_way() if item.pin is not _HARD}
        return bool(coming and self._row_for(length, {}, coming))

    def _free_alike(self, length: int, count: int) -> list[int]:
        offsets = self.extents.take([length] * count)
        if offsets is not None:
            return offsets
        found: list[int] = []
        while (offset := self.extents.take_one(length)) is not None:
            found.append(offset)
        return found

    def _victims_for(self, length: int, count: int) -> list[Object]:
        """What has to go for so many extents, or for as many as can be. None is free."""
        free = self.extents.allocator
        if length > free.free_bytes + self.evictable_bytes or self._is_fenced(length):
            return []
        busy: dict[Object, None] = {}
        while True:
            victims = victims_for(free, self._idle(busy), length, count)
            if victims is None:
                victims = self._row_for(length * count, busy) if count > 1 else []
                victims = victims or self._row_for(length, busy)
            used = self.extents.used(victims)
            if not used:
                if busy:
                    self.policy.touch_batch([*busy])
                return victims
            busy.update(dict.fromkeys(used))

    def _row_for(
        self, length: int, busy: dict[Object, None], coming: Container[Object] = ()
    ) -> list[Object]:
        """Neighbours that have to go for an extent: those of what goes first, if that can be, else
        any. ``coming``: what is allocated and may go, too."""

        def may_go(item: Object) -> bool:
            if item.state is _COMMITTED:
                return not (item.readers or item.hard_pinned or item in busy)
            return item in coming

        def is_plain(item: Object) -> bool:
            return item.pin is not _SOFT and may_go(item)

        if self._is_fenced(length):
            return []
        row = self._near(length, is_plain)
        if not row:
            free, objects = self.extents.allocator, self.extents.objects
            gaps = self._gaps(length, coming)
            places = [(max(start, self._hand), end) for start, end in gaps if end > self._hand]
            places += gaps
            row = row_for(free, objects, places, length, is_plain, ROW_LOOKS)
            row = row or row_for(free, objects, places, length, may_go)
        if row:
            self._hand = row[-1].offset + row[-1].extent_bytes - HEADER_BYTES
        return row

    def _near(self, length: int, may_go: Callable[[Object], bool]) -> list[Object]:
        """As ``row_for``, from one of those on that go first."""
        free = self.extents.allocator
        starts = (item.offset - HEADER_BYTES for item in self.policy.victims())
        starts = (start - free.free_before(start) for start in starts)
        places = ((start, start + length) for start in starts)
        return row_for(free, self.extents.objects, places, length, may_go, ROW_LOOKS)

    def _gaps(self, length: int, coming: Container[Object]) -> list[tuple[int, int]]:
        """Start and end of what has so many bytes and lies between objects that must stay."""
        size = self.extents.allocator.size
        taken = sorted([(o.offset - HEADER_BYTES, o.extent_bytes) for o in self.pinned])
        if not gaps_between(taken, size, length):
            self._fence = length, size
            return []
        stays = [o for o in (*self.allocated, *self.extents.retiring) if o not in coming]
        taken += [(o.offset - HEADER_BYTES, o.extent_bytes) for o in stays]
        taken += [(room.start, len(room)) for room in self.extents.rooms]
        return gaps_between(sorted(taken), size, length)

    def _is_fenced(self, length: int) -> bool:
        """Whether there is known to be no room between what is pinned."""
        least, size = self._fence
        return length >= least and self.extents.allocator.size <= size

    def _idle(self, busy: dict[Object, None]) -> Iterator[Object]:
        """Candidates for eviction but for those that are busy, and those that are being read, which
        are added to them: it would free nothing."""
        for item in self.policy.victims():
            if item.readers:
                busy[item] = None
            elif item not in busy:
                yield item

    def _run_for(self, least: int, most: int, now: int, evict: bool) -> int | None:
        """An offset with a run of ``least`` bytes or more, as near to ``most`` as can be.

        It is for values that are yet to come: so what goes for it is neither pinned nor young.
        """
        free = self.extents.allocator
        if free.largest_free < least:
            while self._free_lapsed(now) and free.largest_free < least:
                pass
        if evict and free.largest_free < least:
            victims = victims_for(free, self._old(RUN_SEARCH * most), most)
            if victims is None:
                victims = self._near(most, self._is_old) or self._near(least, self._is_old)
            elif not victims and least < most:
                victims = victims_for(free, self._old(most), least) or []
            if not self.extents.used(victims):
                self._remove(victims, _EVICTED)
        length = min(most, free.largest_free)
        return None if length < least else self.extents.take_one(length)

    def _old(self, bytes_: int) -> Iterator[Object]:
        """What goes first, up to so many bytes, as long as it is old and not pinned."""
        return takewhile(self._is_old, self._oldest(bytes_))

    def _is_old(self, item: Object) -> bool:
        return item.version <= self._old_version and _is_idle(item)

    def _note_age(self) -> None:
        """To be called when ``_turn_bytes`` were put."""
        self._old_version, self._young_version = self._young_version, self._version
        self._turn_bytes = self.counters.put_bytes + self.extents.allocator.size // YOUNG_SHARE

    def _records_for(self, keys: Sequence[bytes], now: int) -> tuple[int, Sequence[Object]]:
        """How many of the keys, from the first, can stay within the bound of metadata, and what has
        to go for them: by ``_keep_bound``, once they are there."""
        extents, limit = self.extents, self.metadata_limit_bytes
        needed = METADATA_BYTES * len(keys) + sum(map(len, keys))
        if extents.metadata_bytes + needed <= limit:
            return len(keys), ()
        extents.reap()
        while extents.metadata_bytes + needed > limit and self.expire_due(now, EXPIRE_STEP):
            pass
        room = limit - extents.metadata_bytes
        victims: list[Object] = []
        busy: dict[Object, None] = {}
        for item in self._idle(busy) if room < needed else ():
            if not extents.used((item,)):
                victims.append(item)
                room += item.metadata_bytes
                if room >= needed:
                    break
        self.policy.touch_batch([*busy])
        costs = accumulate(METADATA_BYTES + len(key) for key in keys)
        return sum(1 for cost in costs if cost <= room), victims

    def _keep_bound(self, victims: Sequence[Object]) -> None:
        """Evicts as many of them as the bound of metadata asks for."""
        over = self.extents.metadata_bytes - self.metadata_limit_bytes
        gone: list[Object] = []
        for item in victims:
            if over <= 0:
                break
            if item.state is _COMMITTED:
                gone.append(item)
                over -= item.metadata_bytes
        if gone:
            self._remove(gone, _EVICTED)


def _is_idle(item: Object) -> bool:
    """Whether it may go before anything that is pinned, and nobody reads it."""
    return item.state is _COMMITTED and not (item.pin or item.pins or item.readers)
