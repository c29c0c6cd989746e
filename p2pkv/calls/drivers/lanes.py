"""Spreads large batches over several threads and connections (the setting ``lanes``).

One thread at each end limits the throughput of a TCP connection, above all if it encrypts. So a
client splits a large batch into *parts* of about equal size. The caller transfers one part, and the
threads of its lanes transfer the others, each on a channel of a blocking driver. The caller also
takes any part that no thread has begun, so a call never waits for the lanes of another.

By default a client has as many lanes as cores, up to four, and only values that travel by TLS count
towards a batch's size. Each lane takes a session on the nodes that it reaches. A client's first
batch is not spread, and neither is a single value or a batch that puts a key twice. ``batch_get``
cannot know its size, so it expects values as large as those of the previous call.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import cached_property
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import replace

from p2pkv import ring
from p2pkv.calls.drivers.blocking_driver import SocketDriver, stopping_at
from p2pkv.calls.drivers.fast_path import GET, FastPath
from p2pkv.calls.drivers.value_batch import ValueBatch
from p2pkv.calls.operations.arguments import encode_ranges, nanoseconds
from p2pkv.calls.operations.client_calls import Operations
from p2pkv.calls.operations.outcomes import all_of
from p2pkv.clock import MILLISECOND_NS, SECOND_NS, Seconds, monotonic
from p2pkv.errors import BatchError, ClosedClient, P2PKVError
from p2pkv.host import grpc_use, uwsgi
from p2pkv.host.cores import usable_cores
from p2pkv.host.interrupts import raise_if_interrupt
from p2pkv.host.thread_jobs import outlast
from p2pkv.protocol.requests import Signal

TIMEOUT_MIN_S: Final = 0.001
"""The minimum timeout for each part, so that a part which starts late still reports why it
failed."""
LANE_BYTES_MIN: Final = 4 << 20
"""For fewer bytes, another stream takes longer to start than it saves."""
AUTOMATIC_MAX: Final = 4
"""An encrypted connection has about half the throughput of a plain one. Further lanes would take
the cores of an engine, and the sessions of nodes."""


def cut(sizes: Sequence[int], lanes: int, least: int = LANE_BYTES_MIN) -> list[range]:
    """Cuts the items into at most ``lanes`` ranges with about equally many bytes.

    Each range but the last has at least ``least`` bytes, so a small batch stays whole.
    """
    rest = sum(sizes)
    left = max(1, min(lanes, rest // least))
    parts: list[range] = []
    start = part = 0
    for i, size in enumerate(sizes):
        if left > 1 and part >= max(least, rest / left):
            parts.append(range(start, i))
            start, rest, left, part = i, rest - part, left - 1, 0
        part += size
    return [*parts, range(start, len(sizes))]


class Split:
    """The parts of one call, and their results. ``parts`` has the positions of each part's keys."""

    def __init__(self, batch: ValueBatch, parts: list[list[int]], timeout_ns: int) -> None:
        self._batch, self._parts = batch, parts
        self._began_ns, self._timeout_ns = monotonic(), timeout_ns
        self._results: list[Any] = [None] * len(batch.keys)
        self._errors: list[BaseException] = []
        """The exceptions that are not the result of a key."""
        self._failures: list[P2PKVError] = []
        """The errors of the parts that failed as a whole, for example for lack of a ring."""
        self._unclaimed = dict(enumerate(parts[1:], 1))
        self._threads = {part: (threading.Lock(), Future[None]()) for part in self._unclaimed}
        """A lane holds a part's lock while it may use the caller's memory, and then completes the
        future. The lock is for a blocking caller, since an interrupt can leave a future locked."""
        self._stop = Signal()

    @property
    def for_lanes(self) -> list[int]:
        return list(self._threads)

    def for_caller(self) -> Iterator[list[int]]:
        """Yields the first part, and then those that no lane has begun."""
        yield self._parts[0]
        for part in reversed(self._threads):
            if items := self._unclaimed.pop(part, None):
                yield items

    @contextmanager
    def transferring(self, items: list[int]) -> Iterator[tuple[ValueBatch, float, list[Any]]]:
        """Yields these keys' batch, its timeout, and a list to which to add their results."""
        batch, spent_ns = self._batch.some(items), monotonic() - self._began_ns
        if batch.kind == GET and batch.options is not None and batch.options.within_ms:
            within_ms = max(1, batch.options.within_ms - spent_ns // MILLISECOND_NS)
            batch.options = replace(batch.options, within_ms=within_ms)
        results: list[Any] = []
        try:
            yield batch, max(TIMEOUT_MIN_S, (self._timeout_ns - spent_ns) / SECOND_NS), results
        except BatchError as e:
            results = e.results
        except ClosedClient as e:
            e.may_have_taken_effect |= batch.kind != GET  # Another part may have been written.
            self._errors.append(e)
        except P2PKVError as e:
            results = [e] * len(items)
            self._failures.append(e)
        for i, result in zip(items, results, strict=False):
            self._results[i] = result

    def run_in_lane(self, part: int, transfer: Callable[[ValueBatch, float], list[Any]]) -> None:
        lock, done = self._threads[part]
        try:
            with lock, stopping_at(self._stop):
                if items := self._unclaimed.pop(part, None):
                    self._transfer(items, transfer)
        finally:
            done.set_result(None)

    def _transfer(
        self, items: list[int], transfer: Callable[[ValueBatch, float], list[Any]]
    ) -> None:
        try:
            with self.transferring(items) as (batch, timeout, results):
                results += transfer(batch, timeout)
        except BaseException as e:
            if not self._stop.is_set:
                self._errors.append(e)

    def stop(self) -> None:
        """Makes the lanes abandon their parts. They use the caller's memory until ``wait`` ends."""
        self._unclaimed.clear()
        self._stop.set()

    def wait(self) -> None:
        for lock, _ in self._threads.values():
            with lock:
                pass

    async def ended(self) -> None:
        """Works like ``wait``. A cancellation stops the lanes, and is raised once they are done."""
        running = [asyncio.wrap_future(f) for lock, f in self._threads.values() if lock.locked()]
        try:
            if running:
                await asyncio.wait(running)
        except asyncio.CancelledError:
            self.stop()
            for each in running:
                await outlast(each)
            raise

    def results(self) -> list[Any]:
        """Returns the results of the whole batch, or raises as an undivided call would."""
        if self._errors:
            raise self._errors[0]
        if len(self._failures) == len(self._parts):
            raise max(self._failures, key=attrgetter("may_have_taken_effect"))
        return all_of(self._results)


class Lanes:
    """Decides which batches of a client to split, and runs their parts on threads.

    ``blocking`` returns the driver for those threads. It is first called for the first split.
    """

    def __init__(self, ops: Operations, blocking: Callable[[], SocketDriver]) -> None:
        self._config, self._router, self._blocking = ops.config, ops.router, blocking
        self._pid = os.getpid()
        self._fixed = 0 if ops.config.lanes == "auto" else ops.config.lanes
        """The number of lanes that the user has set, or 0."""
        self._threads = ThreadPoolExecutor(max(self._fixed, AUTOMATIC_MAX) - 1, "p2pkv-lane")
        self._busy: set[int] = set()
        """The ids of the threads that are transferring a part."""
        self._value_bytes = 0
        """The mean size of the values in the last batch that had no buffers. It stands for the
        sizes in the next one, which are not known before the responses arrive."""

    def close(self) -> None:
        self._pid = 0
        self._threads.shutdown(wait=not self._busy)

    @cached_property
    def _count(self) -> int:
        # Greenlets would share one core, and uWSGI's master forks without regard to threads.
        has_threads = not (grpc_use.thread_patcher() or uwsgi.is_master())
        automatic = min(AUTOMATIC_MAX, usable_cores()) if has_threads else 1
        return min(self._fixed or automatic, self._config.connections_max)

    def may_split(self, batch: ValueBatch) -> bool:
        spreads = self._fixed > 1 if self._fixed else bool(self._router.encrypted)
        return spreads and len(batch.keys) > 1

    def split(self, ops: Operations, batch: ValueBatch, timeout: Seconds | None) -> Split | None:
        """Returns the batch in parts, or None if it is better transferred whole.

        Raises InvalidArgument, as an operation does, before any request is sent.
        """
        sizes = batch.sizes(ops) if isinstance(batch.buffers, list) else self._expected(batch)
        if sizes is None or sum(sizes) < 2 * LANE_BYTES_MIN or os.getpid() != self._pid:
            return None
        if (lanes := self._count - len(self._busy)) < 2:
            return None
        keys = ops.stored_keys(batch.keys)
        # Puts of one key must stay in order, and a value that is too large fails the whole call.
        if batch.kind != GET and (
            len(set(keys)) < len(keys) or max(sizes) > ops.limits.value_bytes_max
        ):
            return None
        if batch.ranges is not None:
            _, lengths = encode_ranges(batch.ranges, len(keys))
            sizes = [
                size if n < 0 else min(size, n) for size, n in zip(sizes, lengths, strict=True)
            ]
        if len(parts := self._parts(keys, sizes, lanes)) < 2:
            return None
        wanted = self._config.timeout_s if timeout is None else timeout
        return Split(batch, parts, nanoseconds("timeout", wanted))

    def _expected(self, batch: ValueBatch) -> list[int] | None:
        return None if batch.options else [self._value_bytes] * len(batch.keys)

    def note(self, batch: ValueBatch, results: list[Any]) -> None:
        """Takes the results of a batch for which ``may_split`` was true."""
        if not (isinstance(batch.buffers, list) or batch.options):
            self._value_bytes = sum(map(len, filter(None, results))) // len(results)

    def _parts(self, keys: list[bytes], sizes: list[int], lanes: int) -> list[list[int]]:
        """Keeps each node's keys together, so that a part needs few connections.

        By default, only the bytes for encrypted connections count, and the first part
        also gets all other keys.
        """
        table, encrypted = self._router.table, self._router.encrypted
        if table is None:
            return [list(part) for part in cut(sizes, lanes)]
        owners = [table.owners[bucket] for bucket in ring.buckets_of(keys, table.bucket_count)]
        if not self._fixed:
            counted = {i for i in set(owners) if i >= 0 and table.members[i] in encrypted}
            owners = [owner if owner in counted else -1 for owner in owners]
        order = sorted(range(len(keys)), key=owners.__getitem__)
        parts = cut([sizes[i] if owners[i] >= 0 else 0 for i in order], lanes)
        return [order[part.start : part.stop] for part in parts]

    def start(self, split: Split, ops: Operations, direct: FastPath | None = None) -> None:
        """Offers the parts to the threads. ``direct`` replaces the driver's own fast path."""
        driver = self._blocking()

        def transfer(batch: ValueBatch, timeout: Seconds) -> list[Any]:
            self._busy.add(thread := threading.get_ident())
            try:
                done = batch.begin(direct or driver.direct, timeout)
                if isinstance(done, list):
                    return done
                return driver.finish(done, batch.rest(ops, timeout, done))
            finally:
                self._busy.discard(thread)

        try:
            for part in split.for_lanes:
                self._threads.submit(split.run_in_lane, part, transfer)
        except RuntimeError as e:  # Without threads, the caller transfers all parts.
            raise_if_interrupt(e)
