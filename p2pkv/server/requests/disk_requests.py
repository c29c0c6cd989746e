"""Holds requests until their disk I/O is done, then passes them to the in-memory handlers.

The values that a request needs are loaded first. If a value exists but is still not in memory when
the handler runs, its status is DEFERRED and the client requests it again, so a batch of any size is
loaded incrementally. A read gets a miss instead if the load fails or is too slow (see
``TIMEOUT_MS``). A write that waits for a load (PIN or UNPIN) has not started yet, and can be
cancelled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from msgspec.structs import replace

from p2pkv import ring
from p2pkv.clock import MILLISECOND_NS, monotonic
from p2pkv.protocol import wire
from p2pkv.protocol.responses import Deferred, Response, mapped
from p2pkv.protocol.tenants import in_range
from p2pkv.protocol.wire import Kind, Status
from p2pkv.server.replicas.snapshot_writer import DISK_WAIT_NS
from p2pkv.server.requests.admission import Admission
from p2pkv.server.requests.ranges import KEYS_PER_CHUNK, Ranges, after_job
from p2pkv.server.requests.reads import ReadHandlers
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.store.disk.blocks import Block
from p2pkv.store.disk.listing import ListingPages
from p2pkv.store.disk_loads import Place
from p2pkv.store.store import Store
from p2pkv.store.tier import Tier

TIMEOUT_MS: Final = 3000
"""How long a request waits for its disk loads, unless it sets ``within_ms``.

If no load at all completed in that time, the values count as misses. If the disk was merely busy,
the client is told to retry, which it does until its own deadline.
"""
PREFETCH_POLL_S: Final = 0.02
"""While there are prefetches, the node checks this often which of them have been read."""
BACKLOG_POLL_S: Final = 0.002

Answer = Response | Deferred
Run = Callable[[Handler, int], Answer]
"""Runs the request with the given handler, at the given time."""


class DiskRequests:
    """Wraps the in-memory ``handlers`` for the kinds of request that may need disk I/O."""

    def __init__(
        self,
        store: Store,
        tier: Tier,
        admission: Admission,
        ranges: Ranges,
        reading: ReadHandlers,
        handlers: Mapping[int, Handler],
    ) -> None:
        self.late = 0
        """The number of blocks reported as misses because they could not be loaded in time."""
        self.kinds: dict[int, Callable[[int, Any, Run, int], Answer]] = {
            **dict.fromkeys((Kind.GET, Kind.OPEN, Kind.PIN, Kind.UNPIN), self._load),
            **dict.fromkeys((Kind.EXISTS, Kind.MATCH), self._look_up),
            Kind.SCAN: self._scan,
            Kind.DELETE_RANGE: self._delete_range,
            **dict.fromkeys((Kind.SNAPSHOT, Kind.LOCATED_SNAPSHOT), self._learn),
        }
        self._store = store
        self._tier = tier
        self._pages = ListingPages(tier.disk)
        self._admission = admission
        self._ranges = ranges
        self._reading = reading
        self._handlers = handlers
        self._has_prefetched = asyncio.Event()
        tier.loads.take_pages = store.take_pages

    async def run(self) -> None:
        """Finishes completed loads and advances the prefetches, until cancelled."""
        loop, loads = asyncio.get_running_loop(), self._tier.loads
        loop.add_reader(loads.fd, lambda: loads.finish(monotonic()))
        try:
            while await self._has_prefetched.wait():
                await asyncio.sleep(PREFETCH_POLL_S)
                loads.poll(monotonic())
                if not loads.prefetches.pending:
                    self._has_prefetched.clear()
        finally:
            loop.remove_reader(loads.fd)

    def settle(self, keys: Sequence[bytes] | None, response: Response) -> Answer:
        """Delays a write's response until a power failure cannot restore its keys' old values.

        If ``keys`` is None, it waits for all of the disk's changes so far.
        """
        disk = self._tier.disk
        if (sync := disk.pending_sync) and keys is not None:
            buckets = ring.buckets_of(keys, self._store.bucket_count)
            sync = max(map(disk.needed_sync, buckets, keys), default=0)
        return self.after_sync(sync, response) if sync else response

    def after_sync(self, sync: int, response: Response) -> Answer:
        """Delays a response until this sync of the disk is done."""
        disk, settler = self._tier.disk, self._tier.settler
        if settler:
            return after_job(
                self._store, settler, partial(disk.await_sync, sync), lambda _: response
            )
        disk.await_sync(sync)
        return response

    # -- keys

    def _on_disk(
        self,
        keys: Sequence[bytes],
        within_ms: int,
        now: int,
        *,
        use: bool,
        hit: wire.Exists | None = None,
    ) -> tuple[dict[Place, int], set[bytes]]:
        """Splits the disk-only keys by whether they are expected to load within ``within_ms``.

        Returns the sizes of the blocks to load, and the keys that would miss that deadline. ``use``
        is True for a read or a prefetch, and False for a plain lookup. ``hit`` is a lookup that
        wants all of its blocks or none.
        """
        buckets = ring.buckets_of(keys, self._store.bucket_count)
        led = set(filter(self._admission.leads, set(buckets)))
        found = self._store.presence(buckets, keys, now, use=use)
        rows = zip(buckets, keys, found, strict=True)
        sizes = {(b, key): p.size for b, key, p in rows if p and p.on_disk and b in led}
        loads, within_ns = self._tier.loads, within_ms * MILLISECOND_NS
        if not within_ns:
            return sizes, set()
        if hit:
            scale, spare_ns = hit.hit_percent / 100, hit.spare_ms * MILLISECOND_NS
            late = [] if loads.is_in_time(sizes, scale, within_ns, spare_ns) else list(sizes)
        else:
            late = loads.late(sizes, within_ns)
        self.late += len(late)
        if use and 0 < len(late) == len(sizes) and loads.idle:
            # Load the blocks in the background anyway. Otherwise every later request would miss
            # too, and the speed of a disk that was slow once would never be measured again.
            loads.ask(loads.sample(sizes) if hit else sizes, None, now)
        for place in late:
            del sizes[place]
        return sizes, {key for _, key in late}

    def _load(self, kind: int, body: Any, run: Run, now: int) -> Answer:
        if kind == Kind.GET and body.defers_loads:
            return run(self._handlers[kind], now)
        within_ms = body.within_ms if isinstance(body, wire.Get) else 0
        sizes, given_up = self._on_disk(body.keys, within_ms, now, use=True)
        handler = partial(self._handle_loaded, kind, given_up)
        if not sizes:
            return run(handler, now)
        response = Deferred()

        def go_on(lacking: list[bytes]) -> None:
            if sizes and self._store.address:
                sizes.clear()
                timer.cancel()
                given_up.update(lacking)
                response.follow(run(handler, monotonic()))

        def overdue(finished: int) -> None:
            if not self._store.address:
                return
            busy = not within_ms and self._tier.loads.finished > finished
            self.late += 0 if busy else len(sizes)
            self._tier.loads.withdraw(go_on)
            go_on([] if busy or kind in wire.MUTATING else body.keys)

        wait_s = (within_ms or TIMEOUT_MS) / 1000
        timer = asyncio.get_running_loop().call_later(wait_s, overdue, self._tier.loads.finished)
        self._tier.loads.ask(sizes, go_on, now)
        return response

    def _handle_loaded(
        self, kind: int, given_up: set[bytes], session: Session, body: Any, frames: Frames, now: int
    ) -> Answer:
        # A client that opens one large value would mistake DEFERRED for an error.
        again = Status.STALLED if kind == Kind.OPEN and not body.view else Status.DEFERRED
        never = Status.OUT_OF_MEMORY if kind in wire.MUTATING else Status.MISS

        def amend(response: Response) -> Response:
            response_kind, content, payload = response
            statuses = bytearray(content.statuses)
            missed = [i for i, status in enumerate(statuses) if status == Status.MISS]
            keys = [body.keys[i] for i in missed]
            found = self._store.presence(ring.buckets_of(keys, self._store.bucket_count), keys, now)
            for i, key, there in zip(missed, keys, found, strict=True):
                if there:
                    statuses[i] = never if key in given_up else again
            if kind == Kind.GET and body.any_copy and Status.STALLED in statuses:
                coming = self._reading.write_once_on_disk(body.keys, now) - given_up
                for i, key in enumerate(body.keys):
                    if statuses[i] == Status.STALLED and key in coming:
                        statuses[i] = again
            return response_kind, replace(content, statuses=bytes(statuses)), payload

        return mapped(self._handlers[kind](session, body, frames, now), amend)

    def _look_up(self, kind: int, body: Any, run: Run, now: int) -> Answer:
        response = run(self._handlers[kind], now)
        assert not isinstance(response, Deferred)
        response_kind, content, _ = response
        if not (body.prefetch or body.within_ms) or response_kind == Kind.ERROR:
            return response
        keys = body.keys[: content.count] if kind == Kind.MATCH else body.keys
        hit = body if body.hit_percent else None
        sizes, late = self._on_disk(keys, body.within_ms, now, use=body.prefetch, hit=hit)
        if body.prefetch and sizes and not (body.defers_loads and kind == Kind.EXISTS):
            self._tier.loads.prefetch(sizes, now)
            self._has_prefetched.set()
        if not late:
            return response
        if kind == Kind.MATCH:
            first_late = [key in late for key in keys].index(True)
            return response_kind, wire.Matched(first_late, Status.MISS), ()
        rows = zip(keys, content.statuses or bytes(len(keys)), strict=True)
        hits, miss = (Status.OK, Status.ON_DISK), Status.MISS
        statuses = [miss if status in hits and key in late else status for key, status in rows]
        return response_kind, wire.Statuses(bytes(statuses)), ()

    # -- range requests, which must list the keys on disk

    def _with_blocks(self, buckets: Iterable[int]) -> list[int]:
        return [b for b in buckets if b in self._admission.primary and self._tier.disk.count(b)]

    def _scan(self, kind: int, body: wire.Scan, run: Run, now: int) -> Answer:
        """Merges the keys on disk into a page of a scan.

        Memory is scanned first, so that a key evicted during the scan is still found on disk. A key
        loaded during the scan may have its disk block evicted or invalidated. Such keys are
        therefore recorded, and looked up again at the end.
        """

        def complete(response: Response) -> Answer:
            if response[0] != Kind.PAGE:
                return response
            buckets = self._with_blocks(self._ranges.buckets_of(body, response[1]))
            if not buckets:
                return response
            afters = [(b, body.after if b == body.buckets[0] else b"") for b in buckets]
            read = partial(self._pages.first, body.limit + 1, afters, body.prefix, monotonic())
            loaded: list[Place] = []
            self._tier.loads.watchers.add(loaded.extend)

            def merge(blocks: list[Block]) -> Answer:
                self._tier.loads.watchers.remove(loaded.extend)
                ours = [(b, k) for b, k in loaded if b in buckets and in_range(k, body.prefix)]
                keys, now = [key for _, key in ours], monotonic()
                rows = zip(ours, self._store.presence([b for b, _ in ours], keys, now), strict=True)
                blocks += [Block(key, b, p.stamp, p.size) for (b, key), p in rows if p]
                return self._ranges.merge(body, response[1], blocks)

            return after_job(self._store, self._tier.threads, read, merge)

        return mapped(run(self._handlers[kind], now), complete)

    def _delete_range(self, kind: int, body: wire.DeleteRange, run: Run, now: int) -> Answer:
        chunk = self._ranges.next_chunk(body.buckets, body.prefix)
        stored: dict[int, list[bytes]] = {bucket: [] for bucket in chunk}

        def collect(blocks: Iterable[Block]) -> int:
            """Adds up to ``KEYS_PER_CHUNK`` matching keys to ``stored``.

            The limit bounds the event loop's work in one step. Returns the number of further
            matching keys whose values are only on disk.
            """
            places = ((b.bucket, b.key) for b in blocks if in_range(b.key, body.prefix))
            for bucket, key in set(islice(places, KEYS_PER_CHUNK)):
                stored[bucket].append(key)
            others = 0
            while page := set(islice(places, KEYS_PER_CHUNK)):
                found = self._store.presence([b for b, _ in page], [k for _, k in page], now)
                others += sum(there.on_disk for there in found if there)
            return others

        def delete(others: int) -> Answer:
            def amend(response: Response) -> Response:
                response_kind, content, payload = response
                if response_kind != Kind.DELETED or content.status:
                    return response
                return response_kind, replace(content, count=content.count + others), payload

            return mapped(run(partial(self._ranges.delete, stored=stored), monotonic()), amend)

        if not (buckets := self._with_blocks(stored)):
            return delete(0)
        blocks = self._tier.disk.blocks(buckets, now, body.prefix)
        return after_job(self._store, self._tier.threads, partial(collect, blocks), delete)

    # -- snapshots

    def _learn(self, kind: int, body: object, run: Run, now: int) -> Answer:
        """Repeats a snapshot's piece while it waits for the disk, for at most ``DISK_WAIT_NS``."""
        deferred = Deferred()

        def go_on(at: int, response: Response) -> Response:
            waits = response[0] == Kind.SNAPSHOT_ACK and response[1].status == Status.DEFERRED
            if waits and at - now < DISK_WAIT_NS:
                asyncio.get_running_loop().call_later(BACKLOG_POLL_S, poll)
            else:
                deferred.complete(response)
            return response

        def poll() -> None:
            if not self._store.address:
                return
            if (at := monotonic()) - now < DISK_WAIT_NS and self._tier.disk.is_busy(at):
                asyncio.get_running_loop().call_later(BACKLOG_POLL_S, poll)
            else:
                mapped(run(self._handlers[kind], at), partial(go_on, at))

        mapped(run(self._handlers[kind], now), partial(go_on, now))
        return deferred.response or deferred
