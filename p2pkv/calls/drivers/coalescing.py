"""Request coalescing: the asyncio client merges concurrent single-key calls into batches.

A call is queued if another call is waiting for a node, or if many tasks call in the same event loop
iteration. With few tasks, a call to an idle local node is not queued. The queue is sent after a few
iterations, or before any call that is sent alone.

A batch usually completes in the callback of its response, because a task and a retry loop would
cost more than the request. It gets those only if the response is late or reports a failure.

A batch never refers to a caller's memory while it is in flight, so any call can time out or be
cancelled without affecting the others. ``calls/operations/coalesced.py`` decides which calls share
a batch, and what happens when it fails.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from functools import partial
from typing import Any, Final

from p2pkv import ring
from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.calls.drivers.fast_path import GET, PUT, PUT_PARTS, TIME_PARTS, WRITES, Buffers, Outcome
from p2pkv.calls.drivers.in_flight import Call
from p2pkv.calls.operations import coalesced
from p2pkv.calls.operations.arguments import encode_key, encode_parts, encode_target, encode_value
from p2pkv.calls.operations.batches import no_room
from p2pkv.calls.operations.client_calls import Operations
from p2pkv.calls.operations.coalesced import ALONE, DeferredValue
from p2pkv.calls.operations.near_cache import NearCache
from p2pkv.calls.operations.outcomes import DEADLINE, gave_up, indeterminate, name_of
from p2pkv.calls.operations.retries import BatchOperation
from p2pkv.clock import MILLISECOND_NS, monotonic
from p2pkv.errors import P2PKVError
from p2pkv.protocol.requests import PartialResult, Request, RequestResult
from p2pkv.protocol.scatter_gather import cut, fill, flat, size_of
from p2pkv.types import Member

DIRECT_TASKS: Final = 8
"""This many tasks per loop iteration send their calls immediately, if no other call is waiting."""
WORTHWHILE_CALLS: Final = 4
"""After this many calls were sent together, the next call is queued too, as others will follow."""
LINGER_ITERATIONS: Final = 2
"""The queue waits this many extra loop iterations, so that tasks that are being woken can join."""
COPIED_BYTES_MAX: Final = 64 << 10
"""A call with a larger buffer is not coalesced, because the extra copy would cost more."""
LATE_NS: Final = 50 * MILLISECOND_NS
"""After this long without a response at most, the retry loop takes a batch over."""


class _QueuedCall(asyncio.Future[Outcome]):
    """One caller's part of a batch."""

    __slots__ = ("batch", "began_ns", "deadline_ns", "key", "kind", "memory", "option", "size")

    kind: int
    key: bytes
    memory: Any
    """A copy of a put's value, or the target of a get, or None."""
    option: Any
    size: int
    began_ns: int
    deadline_ns: int
    batch: _CallBatch | None

    def cancel(self, msg: Any = None) -> bool:
        # A done callback would cost every call one more event loop handle.
        is_cancelled, self.memory = super().cancel(msg), None
        if is_cancelled and self.batch is not None:
            self.batch.leave(self)
        return is_cancelled

    def hand_back(self, result: Any = ALONE) -> None:
        """Lets the caller's own operation make the call, or raise the error in ``result``."""
        if result is ALONE and self.deadline_ns <= monotonic():
            result = gave_up(DEADLINE, name_of(self.key))
        results, left = ([None], [0]) if result is ALONE else ([result], [])
        self.memory = None
        self.set_result(PartialResult(results, left, began_ns=self.began_ns))


def _invalidate(near: NearCache, call: _QueuedCall) -> None:
    near.discard([call.key])


class Coalescer:
    """Decides which calls of a client are coalesced, queues them, and sends them as batches."""

    def __init__(self, driver: AsyncDriver, ops: Operations) -> None:
        self.driver = driver
        self.ops = ops
        self._queued: list[_QueuedCall] = []
        self._last_count = 0
        self._put_bytes_max = min(COPIED_BYTES_MAX, ops.limits.value_bytes_max)

    def queue(
        self, kind: int, key: Any, buffers: Buffers, option: Any, wait_ns: int
    ) -> PartialResult | None:
        """Queues a call, or returns None if it is to be sent alone. Raises InvalidArgument."""
        driver, router = self.driver, self.ops.router
        tasks = driver.count_calling_tasks()
        has_many_tasks = tasks > DIRECT_TASKS or self._last_count >= WORTHWHILE_CALLS
        if not (has_many_tasks or driver.deadlines or driver.send_queued) or router.table is None:
            return None
        key, now = encode_key(key, self.ops.limits), monotonic()
        # A local node responds while the native call polls, which is cheaper than a small batch.
        if max(tasks, self._last_count) <= DIRECT_TASKS and self._has_idle_local_node(key):
            self._last_count = 0
            return None
        # With the near cache or hot copies, a get may not go to its primary.
        if kind == GET and (router.near or (router.hot.lists and router.hot.meets([key], now))):
            return None
        if not isinstance(buffers, list):
            option, memory, size = buffers, None, 0
        elif (memory := self._memory(kind, buffers[0])) is None:
            return None
        else:
            size = 0 if kind == GET else len(memory)
        if driver.send_queued is None:
            self._loop = asyncio.get_running_loop()
            self._queued, driver.send_queued = [], self._send_queued
            self._loop.call_soon(self._flush, self._queued, LINGER_ITERATIONS)
        call = _QueuedCall(loop=self._loop)
        call.kind, call.key, call.option = PUT if kind == PUT_PARTS else kind, key, option
        call.memory, call.size, call.batch = memory, size, None
        call.began_ns, call.deadline_ns = now, now + wait_ns * TIME_PARTS
        if router.near and kind in WRITES:
            # This runs before the caller resumes, however the call ends.
            call.add_done_callback(partial(_invalidate, router.near))
        self._queued.append(call)
        return PartialResult([None], (), coalesced=call)

    def _has_idle_local_node(self, key: bytes) -> bool:
        router = self.ops.router
        if not router.published or (table := router.table) is None:
            return False
        node = table.owner(ring.bucket_of(key, table.bucket_count))
        connection = self.driver.connection_to(node) if node else None
        return bool(connection and connection.native.arena and not connection.native.busy)

    def _memory(self, kind: int, buffer: Any) -> Any:
        """Returns the ``memory`` of a call, or None if it is too large."""
        limits, registered = self.ops.limits, self.ops.memory
        if kind == GET:
            target = encode_target(buffer, registered)
            return target if size_of(target) <= COPIED_BYTES_MAX else None
        if type(buffer) is bytes:
            return buffer if len(buffer) <= self._put_bytes_max else None
        encode = encode_value if kind == PUT else encode_parts
        value = encode(buffer, limits, registered)
        return b"".join(flat([value])) if size_of(value) <= self._put_bytes_max else None

    def _flush(self, calls: list[_QueuedCall], iterations_left: int) -> None:
        if calls is self._queued and self.driver.send_queued:
            if iterations_left:
                self._loop.call_soon(self._flush, calls, iterations_left - 1)
                return
            self._send_queued()
        for call in calls:  # Any that are left were queued before the client moved to another loop.
            if not call.done():
                call.hand_back()

    def _send_queued(self) -> None:
        calls, self.driver.send_queued = self._queued.copy(), None
        self._queued.clear()
        self._last_count = len(calls)
        self.send(calls)

    def send(self, calls: list[_QueuedCall], on_disk: bool = False) -> None:
        """Sends the calls that are still awaited to their primaries."""
        table, now = self.ops.router.table, monotonic()
        assert table is not None
        buckets = ring.buckets_of([call.key for call in calls], table.bucket_count)
        by_owner: dict[int, list[_QueuedCall]] = defaultdict(list)
        for call, bucket in zip(calls, buckets, strict=True):
            if call.done():
                continue
            if (owner := table.owners[bucket]) < 0 or call.deadline_ns <= now:
                call.hand_back()
            else:
                by_owner[owner].append(call)
        for owner, its_calls in by_owner.items():
            self._send_to(table.members[owner], its_calls, on_disk)

    def _send_to(self, node: Member, calls: list[_QueuedCall], on_disk: bool) -> None:
        ops, welcomes = self.ops, self.ops.router.welcomes
        # Without a connection, a write must run alone to fail as unsent, not as indeterminate.
        if self.driver.connection_to(node) is None:
            self.driver.delay_later_calls()
            for call in calls:
                call.hand_back()
            return
        batches = [calls]
        if len(calls) > 1:
            keys_max = welcomes.within(ops.limits).batch_keys_max
            batches = coalesced.batches_of(calls, keys_max)
        for batch in batches:
            first, keys = batch[0], [call.key for call in batch]
            if first.kind == GET:
                # A single value of unknown size is bounded too, or it could overtake deferred ones.
                is_bounded = len(calls) > 1 and (len(batch) > 1 or not first.size)
                op = coalesced.get_batch(ops, keys, first.option, is_bounded, not on_disk)
            elif first.kind == PUT:
                values = [memoryview(call.memory) for call in batch]
                op = coalesced.put_batch(ops, keys, values, first.option)
            else:
                op = coalesced.flag_batch(keys, first.kind)
            _CallBatch(self, batch, op).send(node)


class _CallBatch:
    """Runs the first attempt of some calls to one node."""

    def __init__(self, coalescer: Coalescer, calls: list[_QueuedCall], op: BatchOperation) -> None:
        self._coalescer = coalescer
        self._driver = coalescer.driver
        self._deadlines = coalescer.driver.deadlines
        self._calls = calls
        self._op = op
        self._waiting = len(calls)
        self._request: Request | None = None
        self._task: asyncio.Task[list[Any]] | None = None
        first_ns = last_ns = calls[0].deadline_ns
        for call in calls:
            call.batch = self
            if call.deadline_ns > last_ns:
                last_ns = call.deadline_ns
            elif call.deadline_ns < first_ns:
                first_ns = call.deadline_ns
        self._first_ns, self._last_ns = first_ns, last_ns

    def send(self, node: Member) -> None:
        ops, op, now = self._coalescer.ops, self._op, monotonic()
        table, hedging = ops.router.table, ops.router.hedging
        may_hedge = ops.any_copy and op.kind == GET and table and table.backups
        is_bypassed = may_hedge and hedging.rests and node in hedging.late(now)
        if is_bypassed or (op.mutating and not self._driver.may_begin_write()):
            self.end()
            return
        wait_ns = min(LATE_NS, (self._first_ns - now) // TIME_PARTS)
        if may_hedge:
            hedging.asked(1)
            wait_ns = min(wait_ns, hedging.delay_ns)
        self._deadlines.watch(self, now + wait_ns)
        request = self._request = op.request(node, range(self._waiting))
        self._driver.begin(Call(request, self._take, self._last_ns, self._last_ns))

    def _take(self, response: RequestResult) -> None:
        if self._task is not None or not self._calls:
            return
        results = coalesced.plain_results(self._coalescer.ops, self._op, response)
        if results is not None:
            self._complete(self._close(is_done=True), results)
        elif self._calls[0].get_loop().is_closed():
            self._close()
        else:
            self._start_task()

    def _start_task(self) -> None:
        ops, request = self._coalescer.ops, self._request
        attempt = coalesced.first_attempt(ops, self._op, request, self._first_ns, self._last_ns)
        self._task = self._driver.start(self._calls[0].get_loop(), attempt, request)
        self._task.add_done_callback(self._task_ended)

    def end(self) -> None:
        """Stops waiting for a prompt response, and fails the calls whose deadline has passed."""
        if self._task is None:
            self._start_task()
        now = monotonic()
        # The task itself ends at the last deadline, and records the node as unresponsive.
        calls = [c for c in self._calls if c.deadline_ns < self._last_ns and not c.done()]
        for call in calls:
            if call.deadline_ns <= now:
                self._give_up(call, "no response before the deadline")
                self.leave(call)
        self._deadlines.pop(self, None)
        if deadlines := [call.deadline_ns for call in calls if not call.done()]:
            self._deadlines.watch(self, min(deadlines))

    def _give_up(self, call: _QueuedCall, why: str) -> None:
        call.hand_back(indeterminate(why, name_of(call.key)) if self._op.mutating else ALONE)

    def leave(self, call: _QueuedCall) -> None:
        """Notes that a caller no longer waits, and cancels the batch after the last."""
        if self._op.mutating:
            self._driver.orphans.setdefault(self, set()).add(call.key)
        self._waiting -= 1
        if not self._waiting:
            if self._task is None:
                self._close()
            else:
                self._task.cancel()

    def _close(self, is_done: bool = False) -> list[_QueuedCall]:
        """Detaches the batch from the driver, and returns its calls."""
        calls, self._calls = self._calls, []  # This breaks the reference cycles.
        self._deadlines.pop(self, None)
        if self._request is not None:
            self._driver.release(self._request, is_done)
        if self._driver.orphans:
            self._driver.orphans.pop(self, set()).clear()
        return calls

    def _task_ended(self, task: asyncio.Task[list[Any]]) -> None:
        calls = self._close()
        error = None if task.cancelled() else task.exception()
        if not (error or task.cancelled()):
            self._complete(calls, task.result())
            return
        for call in calls:
            if call.done():
                continue
            if error is None:
                self._give_up(call, "its batch was cancelled")
            else:
                call.set_exception(error)

    def _complete(self, calls: list[_QueuedCall], results: list[Any]) -> None:
        deferred: dict[bool, list[_QueuedCall]] = {}
        for call, result in zip(calls, results, strict=True):
            call.batch = None
            if call.done():
                continue
            if type(result) is bytes and call.memory is not None:
                self._copy_to_target(call, result)
            elif type(result) is DeferredValue:
                if call.size:  # It was deferred before.
                    call.hand_back()
                else:
                    call.size = result.size
                    deferred.setdefault(result.on_disk, []).append(call)
            elif result is ALONE or isinstance(result, P2PKVError):
                call.hand_back(result)
            else:
                call.memory = None
                call.set_result([result])
        for on_disk in deferred:
            self._coalescer.send(deferred[on_disk], on_disk)

    def _copy_to_target(self, call: _QueuedCall, value: bytes) -> None:
        target, call.memory = call.memory, None
        if len(value) > size_of(target):
            call.hand_back(no_room(call.key, len(value), size_of(target)))
        else:
            fill(cut(target, 0, len(value)), memoryview(value), self._coalescer.ops.copy)
            call.set_result([len(value)])
