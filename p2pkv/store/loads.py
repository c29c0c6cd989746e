"""Loads blocks from disk into memory. Each block is read once, however many requests wait for
it."""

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
"""At most this many loads are under way, so that their addresses fit into the smallest pipe."""
WAITING_MAX: Final = 4096
"""At most this many requests wait for their load to begin, and as many prefetches."""
LOAD_DIVISOR: Final = 8
"""One load takes at most 1/LOAD_DIVISOR of the memory. None begins while twice that is loading."""
LOAD_BYTES_MAX: Final = 256 << 20
"""One load takes at most this many bytes, unless a single block is larger."""
LOADING_BYTES_MAX: Final = 1 << 30
"""This many bytes under way keep the drives busy. More would only delay the next get, which cannot
overtake them in the disk's queue."""

Place = tuple[int, bytes]
"""A place is a bucket and a key."""
Then = Callable[[list[bytes]], object]


class _LoadRequest(msgspec.Struct):
    """Describes the blocks that one caller waits for, and counts the loads that bring them."""

    sizes: dict[Place, int]
    then: Then | None
    no_memory: list[bytes] = []
    loads: int = 0

    @property
    def size(self) -> int:
        return sum(self.sizes.values())


class _Load(msgspec.Struct):
    sizes: dict[Place, int]
    requests: list[_LoadRequest] = []


class Loads:
    """Schedules the loads of one store. Its owner calls ``finish`` when ``fd`` is readable."""

    def __init__(self, call: Callable[..., Any], disk: Disk, memory_bytes: int) -> None:
        self.joined = 0
        """This counts the blocks that were already loading when they were asked for."""
        self.finished = 0
        """This counts the loads that have ended."""
        self.watchers: set[Callable[[Iterable[Place]], object]] = set()
        """Each watcher is called with the places of every load that ends."""
        self.fd, self._done = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._call = call
        self._disk = disk
        self._bytes_per_load = memory_bytes // LOAD_DIVISOR
        self._waiting: dict[Then, _LoadRequest] = {}
        self._prefetches: deque[_LoadRequest] = deque()
        self._loads: dict[int, _Load] = {}
        self._load_of: dict[Place, int] = {}
        self._waiting_bytes = self._prefetch_bytes = self._loading_bytes = 0

    @property
    def idle(self) -> bool:
        return not self._loads

    def late(self, sizes: Mapping[Place, int], within_ns: int) -> list[Place]:
        """Returns the places that would not be loaded within ``within_ns`` if read in this
        order."""
        late, ahead = [], self._waiting_bytes
        for place, size in sizes.items():
            begun = place in self._load_of
            ahead += 0 if begun else size
            if self._disk.estimate_ns(0 if begun else ahead) > within_ns:
                late.append(place)
        return late

    def ask(self, sizes: Mapping[Place, int], then: Then | None, now: int) -> None:
        """Loads as many of the first blocks as fit into one load, or none if too many requests
        wait.

        ``then`` is called while the loaded values are still referenced. Its argument lists the keys
        for which no memory could be freed. Without ``then`` this is a prefetch, which waits behind
        all other requests.
        """
        if then and len(self._waiting) >= WAITING_MAX:
            then([])
            return
        request, capacity = _LoadRequest({}, then), min(self._bytes_per_load, LOAD_BYTES_MAX)
        for place, size in sizes.items():
            capacity -= (extent := extent_bytes(size))
            if capacity < 0 and request.sizes:
                break
            request.sizes[place] = extent
        if request.sizes.keys() <= self._load_of.keys():
            self._begin(request, now)
        elif then:
            self._waiting[then] = request
            self._waiting_bytes += request.size
        elif (
            self._prefetch_bytes < 2 * self._bytes_per_load and len(self._prefetches) < WAITING_MAX
        ):
            # The limit keeps prefetched blocks from evicting each other.
            self._prefetches.append(request)
            self._prefetch_bytes += request.size
        self._begin_waiting(now)

    def withdraw(self, then: Then) -> None:
        """Cancels the request with this callback, unless its load has begun.

        Without this, a busy disk would read only blocks that nobody waits for any more.
        """
        if request := self._waiting.pop(then, None):
            self._waiting_bytes -= request.size

    def _begin_waiting(self, now: int) -> None:
        most = min(2 * self._bytes_per_load, LOADING_BYTES_MAX)
        while self._loading_bytes < most and len(self._loads) < LOADS_MAX:
            if self._waiting:
                request = self._waiting.pop(next(iter(self._waiting)))
                self._waiting_bytes -= request.size
            elif self._prefetches:
                request = self._prefetches.popleft()
                self._prefetch_bytes -= request.size
            else:
                return
            self._begin(request, now)

    def _begin(self, request: _LoadRequest, now: int) -> None:
        new = {place: size for place, size in request.sizes.items() if place not in self._load_of}
        self.joined += len(request.sizes) - len(new)
        if new:
            address, statuses = self._call("load", now, self._done, list(new))
            for (_, key), status in zip(new, statuses, strict=True):
                if status in (Status.OUT_OF_MEMORY, Status.TOO_LARGE):
                    request.no_memory.append(key)
            self._loads[address] = _Load(new)
            self._load_of.update(dict.fromkeys(new, address))
            self._loading_bytes += sum(new.values())
        for address in {self._load_of[place] for place in request.sizes}:
            self._loads[address].requests.append(request)
            request.loads += 1

    def finish(self, now: int) -> None:
        """Commits the blocks that have been read, and calls back those who wait for them."""
        for address in self._read_done():
            load = self._loads.pop(address)
            self.finished += 1
            self._loading_bytes -= sum(load.sizes.values())
            for place in load.sizes:
                del self._load_of[place]
            self._call("commit_load", address, now)
            try:
                for watcher in self.watchers:
                    watcher(load.sizes)
                for request in load.requests:
                    request.loads -= 1
                    if request.then and not request.loads:
                        request.then(request.no_memory)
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
        """Waits until the disk no longer writes to the arena, and closes the pipe."""
        os.set_blocking(self.fd, True)
        for address in self._read_done():
            del self._loads[address]
            self._call("end_load", address)
        os.close(self.fd)
        os.close(self._done)
