"""Runs operations in the thread that calls, which has a channel of its own meanwhile."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, Protocol, TypeVar
from weakref import WeakSet

from p2pkv.clock import SECOND_NS, monotonic
from p2pkv.config import ClientConfig
from p2pkv.drivers.calls import Call, Countdown, outcomes
from p2pkv.drivers.channel import Channel, Shared
from p2pkv.drivers.data_connection import DataConnection
from p2pkv.drivers.direct import Direct, Outcome
from p2pkv.drivers.pool import Loan, Pool
from p2pkv.drivers.reactor import Reactor
from p2pkv.drivers.shared_index import Published
from p2pkv.errors import ClosedClient, P2PKVError
from p2pkv.operations.abandoned_writes import in_order
from p2pkv.operations.routing import Router
from p2pkv.placement import discovery
from p2pkv.protocol.requests import (
    Answer,
    Begun,
    Effect,
    Exchange,
    Found,
    Hedge,
    Operation,
    Pause,
    Peer,
    Request,
)

T = TypeVar("T")


class Driver(Protocol):
    """Carries out an operation's effects, blocking."""

    def run(self, operation: Operation[T]) -> T: ...

    def close(self) -> None: ...


class BlockingChannel(Channel):
    """One whose caller waits by itself."""

    def __init__(self, shared: Shared) -> None:
        self._reactor = Reactor()
        self._connections: WeakSet[DataConnection] = WeakSet()
        """Also those that are lost, and wait for UCX."""
        super().__init__(shared, self._reactor)

    def connection_changed(self, to: Peer, connection: DataConnection | None) -> None:
        if connection is not None:
            self._connections.add(connection)
        super().connection_changed(to, connection)

    def close(self) -> None:
        """Its engine is gone then, which no turn of the reactor will tell the connections."""
        super().close()
        for connection in self._connections:
            connection.let_go()

    def exchange(
        self, requests: Sequence[Request], deadline_ns: int, hedge: Hedge | None
    ) -> list[Answer]:
        """Send all requests, and wait for the answers."""
        turn, countdown = self._reactor.turn, Countdown(len(requests))
        calls = [Call(request, countdown.count, deadline_ns) for request in requests]
        if not any(request.begun for request in requests):
            turn()  # of a write on a connection that ended meanwhile nobody could tell if it ran
        self.submit(calls)
        while countdown.left:
            look_ns = self.next_look(hedge, deadline_ns)
            turn(look_ns)
            while countdown.left and monotonic() < look_ns:
                turn(look_ns)
            if countdown.left:
                self.look(calls, hedge, deadline_ns)
                while not countdown.left and any(call.awaits for call in calls):
                    turn(monotonic() + SECOND_NS)  # until UCX has let go
        self.compare(calls, hedge)
        return outcomes(calls)


class SocketDriver:
    """For any thread. An interrupt ends its channel: it may come in the middle of anything."""

    def __init__(self, config: ClientConfig, router: Router) -> None:
        self._config = config
        self._shared = shared = Shared(config, router, Published(config))
        self._channels: Pool[BlockingChannel] = Pool(
            config.connections_max,
            partial(BlockingChannel, shared),
            BlockingChannel.close,
            self._end,
        )
        self._searching = threading.RLock()
        self._table = router.table
        self.direct = Direct(config, router, shared.published, shared.abandoned, self._call)

    def _call(
        self, kind: int, keys: list[Any], buffers: list[Any] | None, options: bytes, wait_ns: int
    ) -> Outcome:
        channels = self._channels
        if channels.lost:  # with writes, maybe, that have to be cancelled first
            return None
        try:
            loan = channels.idle.pop()
        except IndexError:
            return None
        try:
            outcome = loan.thing.call_directly(kind, keys, buffers, options, wait_ns)
        except BaseException:
            channels.discard(loan)
            raise
        if type(outcome) is Begun and outcome.sent:
            outcome.run = partial(self._run_on, loan)
        else:
            channels.give(loan)
        return outcome

    def run(self, operation: Operation[T]) -> T:
        """Run an operation to its end. Raises what it raises, ClosedClient, ForkedClient."""
        self._shared.check_process("Client")
        if self._channels.closed:
            raise ClosedClient("the client is closed")
        try:
            first = operation.send(None)
        except StopIteration as stop:  # nobody had to be asked
            return stop.value  # type: ignore[no-any-return]
        return self._run_on(self._channels.take(self._config.timeout_s), operation, first)

    def _run_on(
        self, loan: Loan[BlockingChannel], operation: Operation[T], first: Effect | None = None
    ) -> T:
        channel, sound = loan.thing, True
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
            sound = False
            self._channels.discard(loan)
            raise
        finally:
            operation.close()
            if sound:
                self._channels.give(loan)
            if self._table is not self._shared.router.table:
                self._table = self._shared.router.table
                self._tell_idle_channels()

    def _tell_idle_channels(self) -> None:
        """One that nobody takes again would keep the whole memory of a node that has ended."""
        idle = self._channels.idle
        for _ in range(len(idle)):
            try:
                loan = idle.pop(0)
            except IndexError:
                return
            try:
                loan.thing.leave_strangers(self._config.seeds)
            except BaseException:
                self._channels.discard(loan)
                raise
            self._channels.give(loan)

    def _carry_out(self, channel: BlockingChannel, effect: Effect) -> Any:
        if isinstance(effect, Exchange):
            return channel.exchange(effect.requests, effect.deadline_ns, effect.hedge)
        if isinstance(effect, Pause):
            return time.sleep(effect.duration_ns / SECOND_NS)
        return self._search(effect.deadline_ns)

    def _search(self, deadline_ns: int) -> Found:
        """One at a time: each takes a thread, an event loop and connections to etcd."""
        try:
            if not self._searching.acquire(timeout=discovery.seconds_until(deadline_ns)):
                return discovery.too_late(self._config)
            return discovery.find_blocking(self._config, deadline_ns)
        finally:  # after an interrupt only the lock knows whether it was taken
            try:  # noqa: SIM105 (``suppress`` could be interrupted)
                self._searching.release()
            except RuntimeError:
                pass

    def path_to(self, to: Peer) -> str:
        """How the last operation's values travel to and from a node: shm, ucx, tcp, or zmq."""
        idle = self._channels.idle
        peer = idle[-1].thing.peers.get(to) if idle else None
        return peer.path if peer else "zmq"

    def close(self) -> None:
        if os.getpid() == self._shared.pid:
            self._shared.published.close()
            self._channels.close()

    def _end(self) -> None:
        if not self._shared.context.closed:
            self._shared.context.term()
