"""Loads blocks from disk into memory. Concurrent requests for a block coalesce into one read."""

from __future__ import annotations

import os
import sys
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import accumulate, islice
from typing import Any, Final

import msgspec

from p2pkv.clock import MILLISECOND_NS
from p2pkv.protocol.wire import Status
from p2pkv.store.disk.blocks import Disk
from p2pkv.store.objects import extent_bytes
from p2pkv.store.prefetches import PIECE_KEYS_MAX, Piece, Prefetches
from p2pkv.store.prefetches import Place as Place

LOADS_MAX: Final = 256
"""The limit on loads in flight, so that their completion notices fit into a minimum-size pipe."""
WAITING_MAX: Final = 4096
"""The capacity of each of the two request queues, foreground and background."""
LOAD_DIVISOR: Final = 8
"""One load uses at most 1/LOAD_DIVISOR of memory. At twice that in flight, new loads wait."""
LOAD_BYTES_MAX: Final = 256 << 20
"""One load takes at most this many bytes, unless a single block is larger."""
LOADING_BYTES_MAX: Final = 1 << 30
"""The limit on bytes in flight, which is enough to saturate the drives.

A deeper disk queue would only delay the next get, which cannot overtake earlier reads.
"""
SEGMENTS_AHEAD: Final = 2
"""The prefetch depth, in segments per drive.

Consecutive blocks are striped across drives by segment, so a smaller depth would leave drives idle.
"""
SAMPLE_NS: Final = 20 * MILLISECOND_NS
"""An idle disk that declines a hit reads for this long, to notice if it has become faster."""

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
    piece: Piece | None
    requests: list[_LoadRequest] = []


class Loads:
    """Schedules one store's disk loads.

    The owner must call ``finish`` when ``fd`` is readable, and ``poll`` periodically while
    ``prefetches.pending`` is true.
    """

    def __init__(self, call: Callable[..., Any], disk: Disk, memory_bytes: int) -> None:
        self.joined = 0
        """The number of requested blocks that were coalesced with a load in flight."""
        self.finished = 0
        """The number of completed loads."""
        self.watchers: set[Callable[[Iterable[Place]], object]] = set()
        """Callbacks that receive the (bucket, key) pairs of each completed load."""
        self.take_pages: Callable[[int], object] = lambda size: None
        """Called with each load's size before allocation, so that the arena can grow first."""
        self.fd, self._done = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._call = call
        self._disk = disk
        self._bytes_per_load = memory_bytes // LOAD_DIVISOR
        self._waiting: dict[Then, _LoadRequest] = {}
        self._background: deque[_LoadRequest] = deque()
        segments = SEGMENTS_AHEAD * disk.shape.devices
        self._ahead_bytes = min(segments * disk.shape.segment_bytes, self._bytes_per_load)
        self.prefetches = Prefetches(call, 2 * self._bytes_per_load, self._ahead_bytes)
        self._loads: dict[int, _Load] = {}
        self._load_of: dict[Place, int] = {}
        self._waiting_bytes = self._background_bytes = self._loading_bytes = 0

    @property
    def idle(self) -> bool:
        return not self._loads

    def late(self, sizes: Mapping[Place, int], within_ns: int) -> list[Place]:
        """Returns the blocks that are estimated to miss ``within_ns`` if read in this order."""
        estimate_ns, in_flight = self._disk.estimate_ns, self._load_of
        if estimate_ns(self._waiting_bytes + sum(sizes.values())) <= within_ns:
            return []
        if estimate_ns(0) > within_ns:
            return list(sizes)
        new = [place for place in sizes if place not in in_flight]
        ends = list(accumulate(map(sizes.__getitem__, new), initial=self._waiting_bytes))[1:]
        return new[bisect_right(ends, within_ns, key=estimate_ns) :]

    def is_in_time(
        self, sizes: Mapping[Place, int], scale: float, within_ns: int, spare_ns: int
    ) -> bool:
        """Decides whether a hit is worth loading. It is ``scale`` times as large as these blocks.

        It is if the disk reads it ``within_ns``, the time to compute it. Earlier prefetches do not
        count then, since computing their prompts would take even longer. A slower disk still helps
        if it finishes those too, given the ``spare_ns`` for which the request is queued anyway.
        """
        if all(map(self.prefetches.__contains__, sizes)):
            return True  # An earlier lookup has decided this.
        size, estimate_ns = (
            self._waiting_bytes + int(scale * sum(sizes.values())),
            self._disk.estimate_ns,
        )
        return (
            estimate_ns(size) <= within_ns
            or estimate_ns(size + self.prefetches.queued_bytes) <= within_ns + spare_ns
        )

    def sample(self, sizes: Mapping[Place, int]) -> dict[Place, int]:
        """Returns the first blocks, which suffice to measure the disk's speed."""
        ends = list(accumulate(sizes.values()))
        return dict(
            islice(sizes.items(), 1 + bisect_right(ends, SAMPLE_NS, key=self._disk.estimate_ns))
        )

    def prefetch(self, sizes: Mapping[Place, int], now: int) -> None:
        """Queues these blocks for prefetching, at a lower priority than all other loads."""
        self.prefetches.add(sizes, now)
        self.poll(now)

    def poll(self, now: int) -> None:
        """Starts further prefetches if earlier prefetched values have been read.

        This needs polling, because clients that read shared memory send no message.
        """
        self.prefetches.tidy(now)
        self._begin_waiting(now)

    def ask(self, sizes: Mapping[Place, int], then: Then | None, now: int) -> None:
        """Requests the longest prefix of these blocks that fits into one load.

        ``then`` is called while the loaded values are still referenced, with the keys for which no
        memory could be freed. Without ``then``, the blocks are loaded in the background, after all
        foreground requests. If the queue is full, nothing is loaded, and ``then`` is called
        immediately.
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
        if then:
            self.prefetches.read_ahead(request.sizes)
        if request.sizes.keys() <= self._load_of.keys():
            self._begin(request, now)
        elif then:
            self._waiting[then] = request
            self._count_waiting(request.size)
        elif (
            self._background_bytes < 2 * self._bytes_per_load
            and len(self._background) < WAITING_MAX
        ):
            self._background.append(request)
            self._background_bytes += request.size
        self._begin_waiting(now)

    def withdraw(self, then: Then) -> None:
        """Cancels the request with this callback, unless its load has begun.

        Without this, a busy disk would read only blocks that nobody waits for any more.
        """
        if request := self._waiting.pop(then, None):
            self._count_waiting(-request.size)

    def _count_waiting(self, more_bytes: int) -> None:
        """Updates the queued bytes, also for native threads, which check lookup deadlines."""
        self._waiting_bytes += more_bytes
        self._call("note_waiting_loads", self._waiting_bytes)

    def _begin_waiting(self, now: int) -> None:
        most = min(2 * self._bytes_per_load, LOADING_BYTES_MAX)
        while self._loading_bytes < most and len(self._loads) < LOADS_MAX:
            if self._waiting:
                request = self._waiting.pop(next(iter(self._waiting)))
                self._count_waiting(-request.size)
            elif self._background:
                request = self._background.popleft()
                self._background_bytes -= request.size
            else:
                break
            self._begin(request, now)
        # Prefetches leave room for gets. They begin a few at a time, to keep the event loop free.
        most, keys = min(most, self._ahead_bytes), 0
        while self._loading_bytes < most and 2 * len(self._loads) < LOADS_MAX:
            if keys > PIECE_KEYS_MAX or not (piece := self.prefetches.take()):
                break
            keys += len(piece.sizes)
            self._start(self._not_loading(piece.sizes), now, piece)

    def _not_loading(self, sizes: Mapping[Place, int]) -> dict[Place, int]:
        new = {place: size for place, size in sizes.items() if place not in self._load_of}
        self.joined += len(sizes) - len(new)
        return new

    def _start(self, sizes: dict[Place, int], now: int, piece: Piece | None = None) -> list[int]:
        """Submits one load to the disk, and returns each block's allocation status."""
        self.take_pages(size := sum(sizes.values()))
        address, statuses = self._call("load", now, self._done, list(sizes))
        self._loads[address] = _Load(sizes, piece)
        self._load_of.update(dict.fromkeys(sizes, address))
        self._loading_bytes += size
        return list(statuses)

    def _begin(self, request: _LoadRequest, now: int) -> None:
        if new := self._not_loading(request.sizes):
            for (_, key), status in zip(new, self._start(new, now), strict=True):
                if status in (Status.OUT_OF_MEMORY, Status.TOO_LARGE):
                    request.no_memory.append(key)
        for address in {self._load_of[place] for place in request.sizes}:
            self._loads[address].requests.append(request)
            request.loads += 1

    def finish(self, now: int) -> None:
        """Commits the blocks of completed loads, and runs the waiting requests' callbacks."""
        keys = 0
        for address in self._read_done():
            load = self._loads.pop(address)
            self.finished += 1
            self._loading_bytes -= sum(load.sizes.values())
            for place in load.sizes:
                del self._load_of[place]
            self._call("commit_load", address, now)
            try:
                if load.piece:
                    self.prefetches.loaded(load.piece, address, now)
                for watcher in self.watchers:
                    watcher(load.sizes)
                for request in load.requests:
                    request.loads -= 1
                    if request.then and not request.loads:
                        request.then(request.no_memory)
            finally:
                self._call("end_load", address)
            if (keys := keys + len(load.sizes)) > PIECE_KEYS_MAX:
                break  # The pipe stays readable, so the event loop comes back for the others.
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
