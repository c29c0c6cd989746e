"""Performs the I/O of ``Client``'s calls in the calling thread.

During a call, the thread has exclusive use of one set of connections
(``calls/drivers/channel.py``).
"""

from __future__ import annotations

import os
import queue
import threading
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, TypeVar
from weakref import WeakSet

from p2pkv.calls.drivers.channel import Channel, Shared
from p2pkv.calls.drivers.data_connection import DataConnection
from p2pkv.calls.drivers.delete_queue import removals_max
from p2pkv.calls.drivers.fast_path import WRITES, Buffers, FastPath, Outcome
from p2pkv.calls.drivers.idle_connections import LINK_DESCRIPTORS, surplus
from p2pkv.calls.drivers.in_flight import Call, Countdown, Timeouts, outcomes
from p2pkv.calls.drivers.pool import Checkout, Pool
from p2pkv.calls.drivers.reactor import Reactor
from p2pkv.calls.drivers.shared_index import LocalIndexes
from p2pkv.calls.drivers.upkeep import Upkeep
from p2pkv.calls.operations.abandoned_writes import in_order
from p2pkv.calls.operations.arguments import nanoseconds
from p2pkv.calls.operations.routing import Router
from p2pkv.clock import MILLISECOND_NS, SECOND_NS, Seconds, monotonic
from p2pkv.cluster.discovery import first_node
from p2pkv.config import ClientConfig
from p2pkv.errors import ClosedClient, DeadlineExceeded, P2PKVError
from p2pkv.host import descriptors
from p2pkv.host.finalizers import run_in_background
from p2pkv.protocol.requests import (
    AwaitSignal,
    Effect,
    Exchange,
    Found,
    Operation,
    PartialResult,
    Pause,
    Peer,
    RequestResult,
    Signal,
)
from p2pkv.transport.rdma.routes import Route

T = TypeVar("T")

CONNECTING_MAX_NS = 400 * MILLISECOND_NS
"""An engine's read gets at most this much time beyond its deadline for making connections."""
NODES_ASSUMED = 16
"""The descriptors of a channel are estimated for this many nodes until the ring is known."""
NODES_OF_A_SAVE = 100
"""For an engine, a channel's file descriptor estimate covers at most this many nodes, which is
about how many receive the directory entries of a long prompt."""
UNUSED_S = 30.0
"""A channel is closed once nobody has used it for this long, or up to twice as long."""
STOP_CHECK_NS = 10 * MILLISECOND_NS
"""A thread whose call another thread may stop checks for that at least this often."""


class _Thread(threading.local):
    stop: Signal | None = None


_thread = _Thread()


class Stopped(BaseException):
    """Ends a call as an interrupt does, which closes its channel and abandons its writes."""


@contextmanager
def stopping_at(signal: Signal) -> Iterator[None]:
    """Makes this thread's calls raise Stopped once the signal is set."""
    _thread.stop = signal
    try:
        yield
    finally:
        _thread.stop = None


class BlockingChannel(Channel):
    """A channel whose caller polls the sockets itself, in place of an event loop."""

    def __init__(self, shared: Shared) -> None:
        self._reactor = Reactor()
        self._connections: WeakSet[DataConnection] = WeakSet()
        """All data connections, including lost ones whose cleanup is still pending."""
        super().__init__(shared, self._reactor)

    def connection_changed(self, to: Peer, connection: DataConnection | None) -> None:
        if connection is not None:
            self._connections.add(connection)
        super().connection_changed(to, connection)

    @property
    def descriptors(self) -> int:
        """The number of descriptors that are open for members of the ring. Thread-safe."""
        peers = [peer for to, peer in self.peers.copy().items() if not isinstance(to, str)]
        return sum(LINK_DESCRIPTORS * p.link.connected + (p.connection is not None) for p in peers)

    def hung_up(self) -> list[DataConnection]:
        """Returns the shared-memory connections that their node has closed. They still keep the
        node's memory mapped. Thread-safe."""
        connections = [peer.connection for peer in list(self.peers.values())]
        return [each for each in connections if each and each.transfers.address and each.hung_up]

    def close(self) -> None:
        """Close the channel, and release its connections, since the reactor will not run again."""
        super().close()
        for connection in self._connections:
            connection.let_go()

    def exchange(self, exchange: Exchange) -> list[RequestResult]:
        """Send all requests, and wait for the responses."""
        began = monotonic()
        requests, timeouts = exchange.requests, Timeouts(exchange, began)
        poll = self._reactor.turn if _thread.stop is None else self._turn_unless_stopped
        countdown = Countdown(len(requests))
        times = timeouts.first_ns, exchange.deadline_ns
        calls = [Call(request, countdown.count, *times) for request in requests]
        if not any(request.begun for request in requests):
            # Notice closed connections first: a write sent on one would have an unknown outcome.
            poll()
        self.submit(calls)
        submitted = monotonic()
        while countdown.left:
            look_ns = self.next_look(timeouts)
            poll(look_ns)
            while countdown.left and monotonic() < look_ns:
                poll(look_ns)
            if countdown.left:
                self._catch_up(exchange.deadline_ns)
                if exchange.connects_first:
                    spent_ns = self._connecting_ns(calls, began, submitted)
                    timeouts.postpone(exchange.deadline_ns + min(spent_ns, CONNECTING_MAX_NS))
                self.look(calls, timeouts)
        self.compare(calls, exchange.hedge)
        return outcomes(calls)

    def _turn_unless_stopped(self, until_ns: int = 0) -> None:
        if _thread.stop is not None and _thread.stop.is_set:
            raise Stopped
        self._reactor.turn(min(until_ns, monotonic() + STOP_CHECK_NS))

    def _connecting_ns(self, calls: list[Call], began: int, submitted: int) -> int:
        """Returns the time that the pending calls have spent on connection setup, by which their
        deadline is extended.

        An engine's timeout is sized for one round trip, but a new connection takes several. Only
        completed handshake steps count, so an unresponsive node does not extend the deadline.
        """
        waiting = {call.request.to for call in calls if not call.ended} & self.peers.keys()
        last = max((self.peers[to].connecting_ns for to in waiting), default=0)
        return max(last, submitted) - began if last > began else 0

    def _catch_up(self, deadline_ns: int) -> None:
        """Takes the responses that came while this thread moved values by RDMA, so that their nodes
        do not count as unresponsive."""
        began = 0
        while self.rdma is not None and (now := monotonic()) - began > MILLISECOND_NS:
            self._reactor.turn()
            began = now
            if now >= deadline_ns:
                return


def _wait(wait: AwaitSignal) -> None:
    """Waits on a queue, since an interrupt can leave a ``threading.Event`` locked."""
    if wait.signal.is_set:
        return
    wakes: queue.SimpleQueue[None] = queue.SimpleQueue()
    wait.signal.on_set(partial(wakes.put, None))
    with suppress(queue.Empty):
        wakes.get(timeout=max(wait.deadline_ns - monotonic(), 0) / SECOND_NS)


def _removal_permits(connections_max: int) -> Pool[None]:
    """Returns a pool that serves as a semaphore, since an interrupt cannot leak its permits."""
    most = removals_max(connections_max)
    why = f"other deletes use their {most} of connections_max = {connections_max} connections"
    return Pool(
        most + 1,  # The shortage applies first, and names the cause.
        make=lambda: None,
        close=lambda _: None,
        end=lambda: None,
        shortage=lambda permits: why if len(permits) >= most else "",
    )


class SocketDriver:
    """The blocking client's driver, which runs each operation on a pooled channel. Thread-safe.

    An interrupt, such as KeyboardInterrupt, closes the thread's channel, because it may have left
    the channel in an inconsistent state.

    An asyncio client passes its ``shared`` state, to run the lanes of its large batches here.
    """

    def __init__(self, config: ClientConfig, router: Router, shared: Shared | None = None) -> None:
        self._config = config
        self._shared = shared = shared or Shared(config, router, LocalIndexes(config))
        self._channels: Pool[BlockingChannel] = Pool(
            config.connections_max,
            partial(BlockingChannel, shared),
            BlockingChannel.close,
            self._end,
            self._shortage,
        )
        self._removal_permits = _removal_permits(config.connections_max)
        self._upkeep = Upkeep(self._give_back)
        self._swept_ns = monotonic()
        self._searching = threading.RLock()
        self._table = router.table
        self._interrupted = self._ended = False
        self._aborted = ""
        """The reason that ``abort`` was given, or an empty string before that call."""
        self.direct = FastPath(config, router, shared.published, shared.abandoned, self._call)

    def _call(
        self,
        kind: int,
        keys: list[Any],
        buffers: Buffers,
        ranges: list[Any] | None,
        options: bytes,
        wait_ns: int,
    ) -> Outcome:
        channels = self._channels
        if channels.lost:  # A lost channel may have writes that must be cancelled first.
            return None
        try:
            checkout = channels.idle.pop()
        except IndexError:
            return None
        try:
            outcome = checkout.thing.call_directly(kind, keys, buffers, ranges, options, wait_ns)
        except BaseException:
            channels.discard(checkout)
            raise
        if type(outcome) is PartialResult:
            if outcome.sent:
                outcome.run = partial(self._run_on, checkout)
                return outcome
            if kind in WRITES and len(outcome.left) < len(keys):
                outcome.run = self._finish_write
        channels.give(checkout)
        return outcome

    def finish(self, begun: PartialResult | None, operation: Operation[T]) -> T:
        """Run the rest of a direct call, on the channel on which it has sent its requests."""
        result: T = ((begun and begun.run) or self.run)(operation)
        return result

    def _finish_write(self, operation: Operation[T]) -> T:
        """Run the rest of a batch of which the native call has already written some keys."""
        try:
            return self.run(operation)
        except ClosedClient as e:
            e.may_have_taken_effect = True
            raise

    def _require_open(self) -> None:
        self._shared.check_process("Client")
        if self._aborted or self._channels.closed:
            raise ClosedClient(self._aborted or "the client is closed")

    @contextmanager
    def removing(self, timeout: Seconds | None) -> Iterator[Seconds | None]:
        """Wait until a removal may take a channel (``delete_queue``), and yield the time left."""
        self._require_open()
        permits = self._removal_permits
        try:
            permit = permits.take(0)
        except DeadlineExceeded:
            wait_ns = nanoseconds("timeout", self._config.timeout_s if timeout is None else timeout)
            deadline_ns = monotonic() + wait_ns
            permit = permits.take(wait_ns / SECOND_NS)
            timeout = max(deadline_ns - monotonic(), 1) / SECOND_NS
        try:
            yield timeout
        finally:
            permits.give(permit)

    def run(self, operation: Operation[T]) -> T:
        """Run an operation to completion. Raises its errors, ClosedClient or ForkedClient."""
        self._require_open()
        try:
            first = operation.send(None)
        except StopIteration as stop:  # The operation did not have to contact any node.
            return stop.value  # type: ignore[no-any-return]
        wait_s = self._config.timeout_s
        if type(first) is AwaitSignal or (type(first) is Exchange and first.silence_ns):
            # Such an effect has the call's deadline.
            wait_s = (first.deadline_ns - monotonic()) / SECOND_NS
        try:
            checkout = self._channels.take(wait_s)
        except DeadlineExceeded as e:
            try:
                operation.throw(e)
            except StopIteration as stop:  # For a read with ``within``, this is a miss.
                return stop.value  # type: ignore[no-any-return]
            operation.close()
            raise
        return self._run_on(checkout, operation, first)

    def _shortage(self, channels: Collection[BlockingChannel]) -> str:
        """Return why the process cannot afford another channel, or an empty string if it can.

        A channel connects to each node when it first needs it, so the descriptors that the existing
        channels may still open count as taken.
        """
        table = self._shared.router.table
        nodes = len(table.members) if table else NODES_ASSUMED
        if self._shared.router.neighbourhood.descriptors_max is not None:
            nodes = min(nodes, NODES_OF_A_SAVE)
        each = (LINK_DESCRIPTORS + 1) * nodes
        if descriptors.can_spare(each + sum(max(0, each - c.descriptors) for c in channels)):
            return ""
        return (
            f"all {len(channels)} connections are in use, and the process has too few file "
            f"descriptors for another ({descriptors.used()} are open): {descriptors.way_out()}"
        )

    def _run_on(
        self,
        checkout: Checkout[BlockingChannel],
        operation: Operation[T],
        first: Effect | None = None,
    ) -> T:
        channel, sound = checkout.thing, True
        operation = in_order(operation, channel.session.id, self._shared.abandoned, first)
        try:
            effect = operation.send(None)
            while True:
                try:
                    result = self._carry_out(channel, effect)
                except P2PKVError as e:
                    effect = operation.throw(e)
                else:
                    effect = operation.send(result)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]
        except P2PKVError:
            raise
        except BaseException:
            sound, self._interrupted = False, True
            self._channels.discard(checkout)
            raise
        finally:
            operation.close()
            if sound:
                self._channels.give(checkout)
            if self._table is not self._shared.router.table:
                self._table = self._shared.router.table
                self._notify_idle_channels()
            if sound and channel.has_connected:
                channel.has_connected = False
                self._upkeep.start()
                if self._shared.router.neighbourhood.descriptors_max is not None:
                    self._trim()

    def _trim(self) -> None:
        """Closes the surplus connections of the channels that are not in a call."""
        channels, now = self._channels, monotonic()
        uses = {peer: use for each in channels.things for peer, use in each.uses(now).items()}
        closed, unlinked = surplus(uses, self._shared.router.neighbourhood.descriptors_max)
        chosen = closed | unlinked
        for position, checkout in enumerate(channels.idle[:]):
            channel = checkout.thing
            if chosen.isdisjoint(channel.peers.copy().values()):
                continue
            if channels.take_if_idle(checkout):
                try:
                    channel.trim(closed, unlinked)
                except BaseException:
                    channels.discard(checkout)
                    raise
                channels.put_back(checkout, position)

    def _give_back(self) -> None:
        """Unmaps the memory of nodes that have exited, and closes whatever is unused."""
        channels, now = self._channels, monotonic()
        for checkout in channels.idle[:]:
            if checkout.thing.hung_up() and channels.take_if_idle(checkout):
                for connection in checkout.thing.hung_up():
                    connection.lose("the node closed the connection")
                channels.give(checkout)
        self._shared.published.prune()
        if now - self._swept_ns >= UNUSED_S * SECOND_NS:
            self._swept_ns = now
            channels.close_unused()
            self._trim()
        elif self._shared.router.neighbourhood.descriptors_max is not None:
            self._trim()

    def _notify_idle_channels(self) -> None:
        """Close the idle channels' sessions with nodes that have left the ring. A channel that is
        never checked out again would otherwise keep those sessions open."""
        idle = self._channels.idle
        for _ in range(len(idle)):
            try:
                checkout = idle.pop(0)
            except IndexError:
                return
            try:
                checkout.thing.leave_non_members(self._config.seeds)
            except BaseException:
                self._channels.discard(checkout)
                raise
            self._channels.give(checkout)

    def _carry_out(self, channel: BlockingChannel, effect: Effect) -> Any:
        if self._aborted:
            raise ClosedClient(self._aborted)
        if isinstance(effect, Exchange):
            return channel.exchange(effect)
        if isinstance(effect, Pause):
            return time.sleep(effect.duration_ns / SECOND_NS)
        if isinstance(effect, AwaitSignal):
            return _wait(effect)
        return self._search(effect.deadline_ns)

    def _search(self, deadline_ns: int) -> Found:
        """Look for the cluster's nodes. Only one search runs at a time, because each takes a
        thread, an event loop and connections to etcd."""
        try:
            if not self._searching.acquire(timeout=first_node.seconds_until(deadline_ns)):
                return first_node.too_late(self._config)
            return first_node.find_blocking(self._shared.search_config(), deadline_ns)
        # Always try to release, since an interrupt can hide whether ``acquire`` succeeded.
        finally:
            try:  # noqa: SIM105 (``suppress`` could be interrupted)
                self._searching.release()
            except RuntimeError:
                pass

    def path_to(self, to: Peer) -> str:
        """Return how values last travelled to and from a node: shm, ucx, tcp or zmq."""
        idle = self._channels.idle
        peer = idle[-1].thing.peers.get(to) if idle else None
        return peer.path if peer else "zmq"

    def route_to(self, to: Peer) -> Route | None:
        """Return the route to a node's arena, up or not, if the last data connection has one."""
        idle = self._channels.idle
        peer = idle[-1].thing.peers.get(to) if idle else None
        return peer.connection.transfers.route if peer and peer.connection else None

    def close(self) -> None:
        if os.getpid() == self._shared.pid:
            self._upkeep.stop()
            self._shared.published.close()
            self._shared.router.memory.close_registrations()
            self._removal_permits.close()
            self._channels.close()

    def abort(self, reason: str) -> None:
        """Fail all calls with ClosedClient at their next step, and close the driver on a thread."""
        self._aborted = reason
        run_in_background(self.close)

    def _end(self) -> None:
        """Terminate the ZeroMQ context, which waits until all its sockets are closed.

        After an interrupt, another thread does this, because it could block for long. A socket
        whose creation was interrupted belongs to no channel, and stays open as long as the
        exception's traceback exists.
        """
        context = self._shared.context
        if not self._interrupted:
            if not context.closed:
                context.term()
        elif not self._ended:
            self._ended = True
            run_in_background(context.term)
