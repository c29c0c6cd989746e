"""Blocks on their way from disk into memory: each is read once, however many wait for it."""

from __future__ import annotations

import os
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec

from p2pkv.disk.blocks import Disk
from p2pkv.protocol.wire import Status
from p2pkv.store.objects import extent_bytes

LOADS_MAX: Final = 256
"""Under way; their addresses fit into the smallest pipe."""
WAITING_MAX: Final = 4096
SHARE: Final = 8
"""A load takes one part in so many of the memory, and none begins while two parts are taken."""
LOAD_BYTES_MAX: Final = 256 << 20
LOADING_BYTES_MAX: Final = 1 << 30
"""Keeps drives busy. More would only stand before the next get, which cannot pass it there."""

Place = tuple[int, bytes]
"""Bucket and key."""
Then = Callable[[list[bytes]], object]


class _Wish(msgspec.Struct):
    sizes: dict[Place, int]
    then: Then | None
    no_room: list[bytes] = []
    loads: int = 0

    @property
    def size(self) -> int:
        return sum(self.sizes.values())


class _Load(msgspec.Struct):
    sizes: dict[Place, int]
    wishes: list[_Wish] = []


class Loads:
    """Call ``finish`` when ``fd`` is readable."""

    def __init__(self, call: Callable[..., Any], disk: Disk, memory_bytes: int) -> None:
        self.joined = 0
        """Blocks that were on their way already when they were asked for."""
        self.finished = 0
        """Loads that have ended."""
        self.watchers: set[Callable[[Iterable[Place]], object]] = set()
        """Are told the places of each load that ends."""
        self.fd, self._done = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._call = call
        self._disk = disk
        self._share = memory_bytes // SHARE
        self._waiting: dict[Then, _Wish] = {}
        self._prefetches: deque[_Wish] = deque()
        self._loads: dict[int, _Load] = {}
        self._load_of: dict[Place, int] = {}
        self._waiting_bytes = self._prefetch_bytes = self._loading_bytes = 0

    @property
    def idle(self) -> bool:
        return not self._loads

    def late(self, sizes: Mapping[Place, int], within_ns: int) -> list[Place]:
        """Those that would not be there in time, if they are read in their order."""
        late, ahead = [], self._waiting_bytes
        for place, size in sizes.items():
            begun = place in self._load_of
            ahead += 0 if begun else size
            if self._disk.estimate_ns(0 if begun else ahead) > within_ns:
                late.append(place)
        return late

    def ask(self, sizes: Mapping[Place, int], then: Then | None, now: int) -> None:
        """Load the first of these, as far as one load goes, or none if too many wait.

        ``then`` is called while they are held, with the keys for which no room can be made.
        Without it this is a prefetch, which waits for all others.
        """
        if then and len(self._waiting) >= WAITING_MAX:
            then([])
            return
        wish, room = _Wish({}, then), min(self._share, LOAD_BYTES_MAX)
        for place, size in sizes.items():
            room -= (extent := extent_bytes(size))
            if room < 0 and wish.sizes:
                break
            wish.sizes[place] = extent
        if wish.sizes.keys() <= self._load_of.keys():
            self._begin(wish, now)
        elif then:
            self._waiting[then] = wish
            self._waiting_bytes += wish.size
        elif self._prefetch_bytes < 2 * self._share and len(self._prefetches) < WAITING_MAX:
            self._prefetches.append(wish)  # more would evict each other
            self._prefetch_bytes += wish.size
        self._begin_waiting(now)

    def withdraw(self, then: Then) -> None:
        """Unless it has begun. Else a busy disk would read only what nobody waits for any more."""
        if wish := self._waiting.pop(then, None):
            self._waiting_bytes -= wish.size

    def _begin_waiting(self, now: int) -> None:
        most = min(2 * self._share, LOADING_BYTES_MAX)
        while self._loading_bytes < most and len(self._loads) < LOADS_MAX:
            if self._waiting:
                wish = self._waiting.pop(next(iter(self._waiting)))
                self._waiting_bytes -= wish.size
            elif self._prefetches:
                wish = self._prefetches.popleft()
                self._prefetch_bytes -= wish.size
            else:
                return
            self._begin(wish, now)

    def _begin(self, wish: _Wish, now: int) -> None:
        new = {place: size for place, size in wish.sizes.items() if place not in self._load_of}
        self.joined += len(wish.sizes) - len(new)
        if new:
            address, statuses = self._call("load", now, self._done, list(new))
            for (_, key), status in zip(new, statuses, strict=True):
                if status in (Status.OUT_OF_MEMORY, Status.TOO_LARGE):
                    wish.no_room.append(key)
            self._loads[address] = _Load(new)
            self._load_of.update(dict.fromkeys(new, address))
            self._loading_bytes += sum(new.values())
        for address in {self._load_of[place] for place in wish.sizes}:
            self._loads[address].wishes.append(wish)
            wish.loads += 1

    def finish(self, now: int) -> None:
        """Commit what has been read, and tell who waits for it."""
        for address in self._read_done():
            load = self._loads.pop(address)
            self.finished += 1
            self._loading_bytes -= sum(load.sizes.values())
            for place in load.sizes:
                del self._load_of[place]
            self._call("commit_load", address, now)
            try:
                for tell in self.watchers:
                    tell(load.sizes)
                for wish in load.wishes:
                    wish.loads -= 1
                    if wish.then and not wish.loads:
                        wish.then(wish.no_room)
            finally:
                self._call("end_load", address)
        self._begin_waiting(now)

    def _read_done(self) -> Iterator[int]:
        while self._loads:
            try:
                yield int.from_bytes(os.read(self.fd, 8), sys.byteorder)
            except BlockingIOError:
                return

    def close(self) -> None:
        """Waits until the disk writes to the arena no more."""
        os.set_blocking(self.fd, True)
        for address in self._read_done():
            del self._loads[address]
            self._call("end_load", address)
        os.close(self.fd)
        os.close(self._done)
