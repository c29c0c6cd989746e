"""Memory scrubbing: verifies the checksums of the objects in memory, and drops corrupt objects.

A scrub runs only on request, at the requested rate. Unless the node's setting ``checksums`` is
"never", an object without a checksum is given one, which the next scrub verifies.

Checksums are computed on a thread without the GIL, a few MiB at a time, while references to the
objects are held. Everything else runs on the event loop, between requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from itertools import islice

from msgspec.structs import replace

from p2pkv import clock
from p2pkv.host.thread_pool import ThreadPool
from p2pkv.protocol import wire
from p2pkv.protocol.checksums import checksums_of
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Kind
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.store.objects import Object, RemovalReason
from p2pkv.store.store import Store

SLICE_BYTES = 4 << 20
"""The target size of one batch of objects to checksum."""
SLICE_OBJECTS = 1024


class Scrubber:
    """Runs one scrub at a time. ``ask`` starts it, and ``run`` carries it out.

    If ``give`` is set, objects without a checksum are given one.
    """

    def __init__(self, store: Store, give: bool) -> None:
        self._store = store
        self._give = give
        self._wanted = asyncio.Event()
        self._bytes_per_s = 0
        self._clear()
        self.runs = 0
        self.running = False

    def _clear(self) -> None:
        self.objects = self._store.stats().objects
        self.checked = self.checked_bytes = self.without = self.corrupt = 0

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        """The handler of the request that administrators send."""
        return {Kind.SCRUB: self._on_scrub}

    def _on_scrub(self, session: Session, body: wire.Scrub, frames: Frames, now: int) -> Response:
        return Kind.SCRUBBED, self.ask(body.bytes_per_s), ()

    def ask(self, bytes_per_s: int) -> wire.Scrubbed:
        """Starts a scrub unless one is running or ``bytes_per_s`` is 0. Returns the progress."""
        if bytes_per_s and not self.running:
            self._bytes_per_s = bytes_per_s
            self._clear()
            self.runs += 1
            self.running = True
            self._wanted.set()
        return wire.Scrubbed(
            self.runs,
            self.running,
            self.objects,
            self.checked,
            self.checked_bytes,
            self.without,
            self.corrupt,
        )

    async def run(self) -> None:
        """Runs each requested scrub, until cancelled."""
        with ThreadPool(1, thread_name_prefix="p2pkv-scrub") as thread:
            while True:
                await self._wanted.wait()
                self._wanted.clear()
                try:
                    await self._all(clock.monotonic(), thread)
                finally:
                    self.running = False

    async def _all(self, began: int, thread: ThreadPool) -> None:
        for items in self._slices():
            without = [item for item in items if not item.checksum]
            self.without += len(without)
            await self._check([i for i in items if i.checksum or self._give], thread)
            self.checked += len(items)
            due = began + self.checked_bytes * clock.SECOND_NS // self._bytes_per_s
            await asyncio.sleep(max(0, due - clock.monotonic()) / 1e9)

    def _slices(self) -> Iterator[list[Object]]:
        """Yields all objects in batches. Empty batches let the event loop run during sorting."""
        for bucket in list(self._store.buckets):
            after = b""
            while True:
                yield from ([] for _ in self._store.sorting(bucket))
                if not (page := self._store.objects(bucket, 0, after=after, limit=SLICE_OBJECTS)):
                    break
                after, objects = page[-1].key, iter(page)
                while items := _slice(objects):
                    yield items

    async def _check(self, listed: list[Object], thread: ThreadPool) -> None:
        store = self._store
        items = list(filter(None, store.acquire_batch(listed)))
        try:
            sums = await _on(thread, lambda: checksums_of([store.value(item) for item in items]))
        finally:
            store.release_batch(items)
        self.checked_bytes += sum(item.size for item in items)
        found = list(zip(items, sums, strict=True))
        corrupt = [item for item, real in found if item.checksum and real != item.checksum]
        self.corrupt += store.remove_batch(corrupt, RemovalReason.CORRUPT)
        store.seal_batch(replace(item, checksum=real) for item, real in found if not item.checksum)


def _slice(objects: Iterator[Object]) -> list[Object]:
    items: list[Object] = []
    size = 0
    for item in islice(objects, SLICE_OBJECTS):
        items.append(item)
        size += item.size
        if size >= SLICE_BYTES:
            break
    return items


async def _on(thread: ThreadPool, job: Callable[[], list[int]]) -> list[int]:
    """Runs ``job`` on the thread and returns its result.

    Even when cancelled it waits for the thread, which uses the arena.
    """
    future = asyncio.get_running_loop().run_in_executor(thread, job)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        await asyncio.wait({future})
        raise
