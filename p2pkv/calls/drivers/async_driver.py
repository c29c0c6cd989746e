"""Performs the I/O of client calls on an event loop, for ``AsyncClient`` and between nodes."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from typing import Any, Protocol, TypeVar

import zmq

from p2pkv.calls.drivers import idle_connections
from p2pkv.calls.drivers.blocking_driver import SocketDriver
from p2pkv.calls.drivers.channel import Channel, Shared
from p2pkv.calls.drivers.data_connection import DataConnection
from p2pkv.calls.drivers.fast_path import WRITES, Buffers, FastPath, Outcome
from p2pkv.calls.drivers.in_flight import CLOSED, Call, Countdown, Timeouts, outcomes
from p2pkv.calls.drivers.shared_index import LocalIndexes
from p2pkv.calls.drivers.transfers import OFF_LOOP_MIN
from p2pkv.calls.operations.abandoned_writes import in_order
from p2pkv.calls.operations.coalesced import after_orphans
from p2pkv.calls.operations.routing import Router
from p2pkv.clock import MILLISECOND_NS, SECOND_NS, Seconds, monotonic
from p2pkv.cluster.discovery import first_node
from p2pkv.config import ClientConfig
from p2pkv.errors import ClosedClient, P2PKVError, TooManyOpenFiles
from p2pkv.host.finalizers import run_in_background
from p2pkv.host.thread_pool import ThreadPool
from p2pkv.protocol.requests import (
    AwaitSignal,
    Effect,
    Exchange,
    Found,
    Lost,
    Operation,
    Pause,
    Peer,
    Request,
    RequestResult,
)
from p2pkv.protocol.wire import Welcome
from p2pkv.transport.rdma.routes import Route
from p2pkv.types import Member

T = TypeVar("T")

COPY_THREADS = 2
TIME_SLICE_NS = MILLISECOND_NS
"""Direct calls never yield to the event loop. After this long, the client lets other tasks run."""


class _Wait(Protocol):
    def end(self) -> None:
        """Is called at the deadline."""


class _Deadlines(dict[_Wait, int]):
    """The deadlines of the exchanges in flight. One timer serves them all, because most exchanges
    end long before their deadline."""

    _due_ns = 0
    _timer: asyncio.TimerHandle | None = None

    def watch(self, wait: _Wait, deadline_ns: int) -> None:
        self[wait] = deadline_ns
        if self._timer is None or deadline_ns < self._due_ns:
            self._set(deadline_ns)

    def _set(self, due_ns: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        delay_s, self._due_ns = max(due_ns - monotonic(), MILLISECOND_NS) / SECOND_NS, due_ns
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._expire)

    def _expire(self) -> None:
        self._timer, now = None, monotonic()
        for wait, deadline_ns in list(self.items()):
            if deadline_ns <= now:
                wait.end()
        if later := [deadline_ns for deadline_ns in self.values() if deadline_ns > now]:
            self._set(min(later))


class AsyncDriver:
    """Runs operations over one channel, which all calls share.

    A node passes its own ZeroMQ ``context``, its identity as ``member``, and its setting ``ucx``.
    """

    def __init__(
        self,
        config: ClientConfig,
        router: Router,
        context: zmq.Context[Any] | None = None,
        member: Member | None = None,
        ucx: str = "off",
    ) -> None:
        self.closed = False
        self._why_closed = "the client is closed"
        self._config = config
        self.insecure = config.insecure
        self._own_context = context is None
        local_indexes = LocalIndexes(config, OFF_LOOP_MIN)
        self._shared = Shared(config, router, local_indexes, context, member, ucx)
        self._finding: asyncio.Task[Found] | None = None
        # The loop's default executor is avoided, because the program may have filled it.
        self._threads = ThreadPool(COPY_THREADS, "p2pkv-copy")
        self._loop: asyncio.AbstractEventLoop | None = None
        self._channel = Channel(self._shared, None, self._threads)
        self.deadlines = _Deadlines()
        self._trimming: asyncio.TimerHandle | None = None
        self._thread = self._time_slice_ends_ns = self._last_task = self._calling_tasks = 0
        self.orphans: dict[object, set[bytes]] = {}
        """For each coalesced batch, the keys of in-flight writes whose callers no longer wait
        (``calls/operations/coalesced.py``)."""
        self.send_queued: Callable[[], None] | None = None
        """Sends the calls that wait to be coalesced, if there are any. Every other call runs it
        first, since a large one would delay the calls that it overtook."""
        self._started_calls: dict[Request, tuple[Call, bytes]] = {}
        """The requests of ``begin`` that no operation has taken over, with their sessions."""
        self._delays_calls = False
        self._blocking: SocketDriver | None = None
        self.direct = FastPath(config, router, local_indexes, self._shared.abandoned, self._call)

    def _be_here(self) -> asyncio.AbstractEventLoop:
        """Bind the driver to the running loop, and return that loop.

        Connections that were made on another loop are closed. Raises RuntimeError if that other
        loop is still running.
        """
        self._shared.check_process("AsyncClient")
        if self.closed:
            raise ClosedClient(self._why_closed)
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            if self._loop is not None and self._loop.is_running():
                raise RuntimeError(
                    "this client belongs to another event loop that is still running: create one "
                    "AsyncClient per loop"
                )
            self._loop, self._thread = loop, threading.get_ident()
            self._finding, self._time_slice_ends_ns, self.deadlines = None, 0, _Deadlines()
            self._renew_channel()
            self.orphans.clear()
            self.send_queued, self._delays_calls = None, False
            if self._shared.member is None:
                self._trim(loop)
        return loop

    def blocking(self) -> SocketDriver:
        """Return the driver for the threads that share in this client's large batches."""
        self._be_here()
        if self._blocking is None:
            shared = self._shared.for_threads()
            self._blocking = SocketDriver(self._config, shared.router, shared)
        return self._blocking

    def _trim(self, loop: asyncio.AbstractEventLoop) -> None:
        """Closes a client's idle connections, now and periodically."""
        if loop is self._loop and os.getpid() == self._shared.pid:
            self._channel.trim(*idle_connections.surplus(self._channel.uses(monotonic()), None))
            if self._trimming is not None:
                self._trimming.cancel()
            self._trimming = loop.call_later(idle_connections.IDLE_NS / SECOND_NS, self._trim, loop)

    def _renew_channel(self) -> None:
        self._channel.close()
        self._channel = Channel(self._shared, self._loop, self._threads, self._channel)

    # -- direct calls

    def time_slice_is_over(self) -> bool:
        """Return whether other tasks must run first. Checked before each direct call."""
        if self._time_slice_ends_ns and asyncio.get_running_loop() is self._loop:
            return monotonic() > self._time_slice_ends_ns
        self._be_here().call_soon(self._reset_time_slice)
        self._time_slice_ends_ns = monotonic() + TIME_SLICE_NS
        return False

    async def let_others_run(self) -> None:
        await asyncio.sleep(0)
        self._be_here()

    def count_calling_tasks(self) -> int:
        """Return how many tasks have called in this loop iteration, including the current one."""
        task = id(asyncio.current_task(self._loop))
        if task != self._last_task:
            self._last_task = task
            self._calling_tasks += 1
            if self._time_slice_ends_ns:  # The previous task has yielded.
                self._time_slice_ends_ns = monotonic() + TIME_SLICE_NS
        return self._calling_tasks

    def connection_to(self, to: Peer) -> DataConnection | None:
        """Return the data connection to a node, if it is ready."""
        peer = self._channel.peers.get(to)
        return peer.connection if peer and peer.connection and peer.connection.ready else None

    def _reset_time_slice(self) -> None:
        self._time_slice_ends_ns = self._last_task = self._calling_tasks = 0

    def _call(
        self,
        kind: int,
        keys: list[Any],
        buffers: Buffers,
        ranges: list[Any] | None,
        options: bytes,
        wait_ns: int,
    ) -> Outcome:
        if self.orphans and kind in WRITES:
            return None
        if self.send_queued:
            self.send_queued()
        if self._delays_calls:
            return None
        try:
            outcome = self._channel.call_directly(
                kind, keys, buffers, ranges, options, min(wait_ns, TIME_SLICE_NS)
            )
        except BaseException:
            self._renew_channel()
            raise
        if type(outcome) is not list and self._time_slice_ends_ns:
            # The call's task is about to wait, which lets other tasks run.
            self._time_slice_ends_ns = monotonic() + TIME_SLICE_NS
        return outcome

    # -- coalesced batches

    def may_begin_write(self) -> bool:
        """Return False if a write must wait for earlier writes, or the ring may be stale."""
        return not (self.orphans or self._shared.abandoned or self._shared.router.silent)

    def begin(self, call: Call) -> None:
        """Send a batch's request on an open data connection, without an operation.

        It has no timeout until ``start`` takes it over. Either way, ``release`` must follow.
        """
        self._started_calls[call.request] = call, self._channel.session.id
        try:
            self._channel.submit((call,))
        except TooManyOpenFiles as e:  # The node has moved to another address.
            call.answer(Lost(str(e)))

    def release(self, request: Request, is_done: bool) -> None:
        """Forget a request of ``begin``. Unless it is done or was taken over, abandon it."""
        if (started := self._started_calls.pop(request, None)) and not is_done:
            self._channel.give_up(started[:1])
            self._shared.abandoned.add(Exchange((request,), 0), started[1])

    def start(
        self, loop: asyncio.AbstractEventLoop, operation: Operation[T], begun: Request | None
    ) -> asyncio.Task[T]:
        """Run a batch's operation in a task. It takes over the request ``begun``, if any."""
        if begun is not None:
            return loop.create_task(self._run(operation, self._started_calls[begun][1]))
        self.delay_later_calls()
        return loop.create_task(self._run(self._after_orphans(operation), self._channel.session.id))

    def delay_later_calls(self) -> None:
        """Make this iteration's further calls yield once, so that they do not overtake queued calls
        that continue in a task."""
        self._delays_calls = True
        asyncio.get_running_loop().call_soon(setattr, self, "_delays_calls", False)

    # -- operations

    def removing(self, timeout: Seconds | None) -> nullcontext[Seconds | None]:
        """Mirror ``SocketDriver.removing``. Here all calls share one channel, so none waits."""
        return nullcontext(timeout)

    async def run(self, operation: Operation[T]) -> T:
        """Run an operation to completion. Raises its errors, ClosedClient or ForkedClient."""
        self._be_here()
        if self.send_queued:
            self.send_queued()
        if self._delays_calls:  # ``_call`` has sent nothing, so no response can be missed.
            await self.let_others_run()
        return await self._run(self._after_orphans(operation), self._channel.session.id)

    def _after_orphans(self, operation: Operation[T]) -> Operation[T]:
        return after_orphans(operation, list(self.orphans.values())) if self.orphans else operation

    async def _run(self, operation: Operation[T], session: bytes) -> T:
        operation = in_order(operation, session, self._shared.abandoned)
        try:
            effect = operation.send(None)
            while True:
                try:
                    result = await self._result_of(effect)
                except P2PKVError as e:
                    effect = operation.throw(e)
                else:
                    effect = operation.send(result)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]
        finally:
            operation.close()

    def _result_of(self, effect: Effect) -> Awaitable[Any]:
        if isinstance(effect, Exchange):
            return self.carry_out(effect)
        if isinstance(effect, Pause):
            return asyncio.sleep(effect.duration_ns / SECOND_NS)
        if isinstance(effect, AwaitSignal):
            return _wait(effect)
        return self._search(effect.deadline_ns)

    async def _search(self, deadline_ns: int) -> Found:
        left = first_node.seconds_until(deadline_ns)
        if self._finding is None or self._finding.done():  # One search serves all calls.
            config = self._shared.search_config()
            self._finding = asyncio.create_task(first_node.find(config, deadline_ns))
        finding = self._finding
        done, _ = await asyncio.wait({finding}, timeout=left)
        if done and not finding.cancelled():
            return finding.result()
        return first_node.too_late(self._config)

    async def exchange(self, requests: Sequence[Request], deadline_ns: int) -> list[RequestResult]:
        """Send small requests with a fixed deadline, and await the responses. See ``carry_out``."""
        return await self.carry_out(Exchange(requests, deadline_ns))

    async def carry_out(self, exchange: Exchange) -> list[RequestResult]:
        """Sends the exchange's requests, and returns their responses in the same order.

        A request waits while its node has too many in flight. Raises ClosedClient.
        """
        loop = self._be_here()
        channel, deadlines = self._channel, self.deadlines
        countdown, timeouts = Countdown(len(exchange.requests)), Timeouts(exchange, monotonic())
        times = timeouts.first_ns, exchange.deadline_ns
        calls = [Call(request, countdown.count, *times) for request in exchange.requests]
        channel.submit(self._take_over(calls, countdown) if self._started_calls else calls)
        looked = False
        try:
            while countdown.left:
                countdown.done = loop.create_future()
                deadlines.watch(countdown, channel.next_look(timeouts))
                await countdown.done
                if countdown.left:
                    looked = True
                    channel.look(calls, timeouts)
        finally:
            deadlines.pop(countdown, None)
            if countdown.left:
                looked = True
                channel.give_up(calls)
            if looked:
                await _copies_ended(calls)
        channel.compare(calls, exchange.hedge)
        return outcomes(calls)

    def _take_over(self, calls: list[Call], countdown: Countdown) -> list[Call]:
        """Replace the calls that ``begin`` has sent by their originals, and return the others."""
        unsent = []
        for i, call in enumerate(calls):
            if started := self._started_calls.pop(call.request, None):
                calls[i], call.request.begun = started[0], False
                calls[i].redirect(countdown.count)
            else:
                unsent.append(call)
        return unsent

    # -- for nodes

    def post(self, request: Request, on_response: Callable[[RequestResult], object]) -> Call:
        """Send one request, and call ``on_response`` once with its outcome, possibly before
        returning.

        This is cheaper than ``exchange`` for many small requests, because it needs no asyncio task.
        The request has no deadline, so the caller must time it out with ``give_up``.
        """
        call = Call(request, on_response)
        if self.closed:
            call.answer(CLOSED)
        elif self._loop or self._be_here():
            self._channel.submit([call])
        return call

    def give_up(self, posted: Call) -> None:
        """Stop waiting for a posted request. If it has no response yet, it is reported as lost."""
        self._channel.give_up((posted,))

    @property
    def paths_broken(self) -> int:
        """The number of peers that should have a data connection and have none."""
        return sum(peer.path_broken for peer in self._channel.peers.values())

    def path_to(self, to: Peer) -> str:
        """Return how values travel to and from a node: shm, ucx, tcp or zmq."""
        peer = self._channel.peers.get(to)
        return peer.path if peer else "zmq"

    def shares_memory(self, to: Peer) -> bool:
        """Return whether the peer is known to be on this host, with its memory mapped here."""
        return self.path_to(to) == "shm"

    def route_to(self, to: Peer) -> Route | None:
        """Return the route to a peer's arena, up or not, if its data connection has one."""
        peer = self._channel.peers.get(to)
        return peer.connection.transfers.route if peer and peer.connection else None

    def way_in(self, to: Peer) -> tuple[Welcome, bytes] | None:
        """Return the welcome and the session id with which to open another data connection to a
        peer. Returns None unless the first data connection works."""
        peer = self._channel.peers.get(to)
        if peer is None or peer.path == "zmq" or peer.link.welcome is None:
            return None
        return peer.link.welcome, peer.link.session.id

    def sent_to(self, to: Peer) -> tuple[int, int]:
        """Return the bytes queued on a peer's data connection so far, and how many have arrived."""
        peer = self._channel.peers.get(to)
        if peer is None or peer.connection is None or peer.connection.closed:
            return 0, 0
        return peer.connection.queued_total, peer.connection.arrived_total

    def last_seen_ns(self, to: Peer) -> int:
        """Return when any byte last arrived from a peer, or 0 if none has."""
        peer = self._channel.peers.get(to)
        if peer is None:
            return 0
        return max(peer.link.last_seen_ns, peer.connection.last_seen_ns if peer.connection else 0)

    # -- closing

    async def aclose(self) -> None:
        """Close the driver, and return when ZeroMQ has closed its sockets."""
        self.close()

    def close(self, wait: bool = True) -> None:
        """Close the driver. With ``wait``, return only when ZeroMQ has closed its sockets."""
        if self._begin_closing():
            self._let_go(wait)

    def drop(self) -> None:
        """Close the driver from any thread, without waiting."""
        loop = self._loop
        if loop is not None and not loop.is_closed() and self._thread != threading.get_ident():
            with suppress(RuntimeError):  # The loop has just been closed.
                loop.call_soon_threadsafe(self.close, False)
                return
        self.close(wait=False)

    def abort(self, reason: str) -> None:
        """Close the driver as ``drop`` does. Calls then raise ClosedClient with this reason."""
        self._why_closed = reason
        self.drop()

    def _begin_closing(self) -> bool:
        """Mark the driver as closed. Returns False if it already was, or after a fork."""
        if self.closed or os.getpid() != self._shared.pid:
            return False
        self.closed = True
        self._shared.published.close()
        if self._finding is not None:
            self._finding.cancel()
        if self._trimming is not None:
            self._trimming.cancel()
        return True

    def _let_go(self, wait: bool) -> None:
        memory = self._shared.router.memory
        if wait or not memory.registrations:
            memory.close_registrations()
        else:  # Use another thread: this may be a finalizer that interrupted a memory registration.
            run_in_background(memory.close_registrations)
        self._channel.close()
        self._threads.shutdown(wait=False)
        if self._blocking is not None and wait:
            self._blocking.close()
        elif self._blocking is not None:
            self._blocking.abort(self._why_closed)
        if self._own_context and wait:
            self._shared.context.term()
        elif self._own_context:
            run_in_background(self._shared.context.term)


async def _wait(wait: AwaitSignal) -> None:
    if wait.signal.is_set:
        return
    loop, woken = asyncio.get_running_loop(), asyncio.Event()

    def wake() -> None:
        with suppress(RuntimeError):  # The loop has been closed.
            loop.call_soon_threadsafe(woken.set)

    wait.signal.on_set(wake)
    with suppress(TimeoutError):
        async with asyncio.timeout((wait.deadline_ns - monotonic()) / SECOND_NS):
            await woken.wait()


async def _copies_ended(calls: Sequence[Call]) -> None:
    """Wait until no thread uses the caller's memory, however often the caller is cancelled."""
    cancelled: asyncio.CancelledError | None = None
    while copies := [call.awaits for call in calls if call.copying and call.awaits]:
        try:
            await asyncio.wait(copies)
        except asyncio.CancelledError as e:
            cancelled = e
    if cancelled is not None:
        raise cancelled
