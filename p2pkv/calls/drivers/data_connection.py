"""A client's data connection to one node: the socket and its in-flight calls.

A caller may abandon a call, for example on a timeout, before its response arrives. An unsent
request is then withdrawn. Otherwise the response is still received, but not into the caller's
memory. The rest of a partly sent payload is copied, so that the caller can reuse its buffers. If
that rest exceeds RESCUE_BYTES_MAX, the connection is closed instead. Either way, the node releases
what it holds for the call. A blocking client does not read between calls, so after a timeout it
closes the connection too, unless that is still being set up (``peer.py``).
"""

from __future__ import annotations

import errno
import select
from asyncio import AbstractEventLoop, Future, Handle
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

from p2pkv import _native
from p2pkv._native.library import ffi, lib
from p2pkv.calls.drivers.delete_queue import REMOVALS
from p2pkv.calls.drivers.in_flight import LATE, Call
from p2pkv.calls.drivers.transfers import Transfers
from p2pkv.calls.operations.hedging import ResponseProgress
from p2pkv.calls.operations.registered_memory import are_mapped
from p2pkv.calls.operations.routing import Router
from p2pkv.clock import MILLISECOND_NS, SECOND_NS, monotonic, seconds
from p2pkv.config import Limits
from p2pkv.errors import DeviceError, InvalidArgument, P2PKVError, ProtocolError
from p2pkv.host.interrupts import raise_if_interrupt
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Lost, Reply, Request, RequestResult
from p2pkv.protocol.wire import Fault, Kind
from p2pkv.transport import tls
from p2pkv.transport.client_connection import ClientConnection
from p2pkv.transport.connection import OutgoingMessage, Stream
from p2pkv.transport.stream import Closed, has_hung_up, moved_ago_ns, open_data, receive_some
from p2pkv.transport.zeromq import ClientSession

CONNECT_TIMEOUT_S = 1.0
SILENCE_NS = 5 * SECOND_NS
"""When a call times out, the connection is closed if its node has been unresponsive for this
long."""
RESCUE_BYTES_MAX = 1 << 20
"""Up to this much of an abandoned call's unsent payload is copied and still sent.

If more is left, the connection is closed instead.
"""
STAY_NS = 20 * MILLISECOND_NS
"""A blocking caller stays in native code for up to this long while a large payload moves.

This limits the returns to Python, each of which may have to wait for the GIL.
"""
STAY_BRIEFLY_NS = 2 * MILLISECOND_NS
"""Replaces STAY_NS while hedging needs all connections to progress evenly
(``Hedging.reads_evenly``), since a connection stalls while it is not read."""

_CHANGE_RESERVATION = frozenset({Kind.RESERVE, Kind.FILLED})


class Owner(Protocol):
    """The callbacks of whoever uses a connection."""

    router: Router

    def connection_ready(self) -> None: ...

    def connection_freed(self) -> None: ...

    def connection_lost(self, connection: DataConnection) -> None: ...


class _Message(OutgoingMessage):
    """A request with a payload. It counts as sent once its first bytes have left."""

    __slots__ = ("request",)

    def __init__(self, head: bytes, request: Request) -> None:
        super().__init__(head, request.payload)
        self.request = request

    def begin(self) -> None:
        self.request.sent = True


class DataConnection(Stream):
    """Carries the calls to one node.

    The constructor raises OSError or ValueError if it cannot connect.
    """

    def __init__(
        self,
        welcome: wire.Welcome,
        session: ClientSession,
        limits: Limits,
        transfers: Transfers,
        owner: Owner,
        loop: AbstractEventLoop,
        blocking: bool,
        insecure: bool = False,
    ) -> None:
        local = bool(transfers.address) and session.of_client
        sock, preface, self._prover = open_data(
            welcome,
            session.id,
            local=local,
            patient=bool(transfers.size),
            hasty=session.of_client,
            owner=transfers.owner,
            insecure=insecure,
        )
        self.session = session
        self.transfers = transfers
        self.native = ffi.new(
            "p2pkv_client_connection *", (sock.fileno(), 1, transfers.address, transfers.size)
        )
        if transfers.route is not None:
            self.native.route = transfers.route.native
            self.native.needs_route = transfers.needs_route
        self.native.has_disk = bool(welcome.abilities.disk)
        self.ready = self.proven = False
        """``ready`` is True while the node responds and knows the session. ``proven`` is True if
        the connection has ever been ready."""
        self.unreachable = False
        """True if the connection was never established."""
        self.refused: list[tuple[Call, Reply]] = []
        """The calls that have not run, since the node has forgotten the session."""
        self.removals: set[int] = set()
        """The numbers of the removals in flight. An abandoned one uses credit until its response
        arrives, so it stays here too."""
        self.last_seen_ns = self._requested_ns = self._received = 0
        self._worked_ns = 0
        """The time at which a copy or a transfer by UCX last ended."""
        self._arrived = self._backlog_moved_ns = 0
        """The bytes that have reached the node, and when that number last grew
        (``_look_at_backlog``).
        """
        self._endpoint = welcome.data[0]
        self._owner = owner
        self._blocking = blocking
        self._protocol = ClientConnection(limits)
        self._calls: dict[int, Call] = {}
        self._working = 0
        """The number of calls that wait for a copy or a transfer, which may be using the node's
        memory."""
        self._flush: Handle | None = None
        super().__init__(sock, loop)
        self._connect_left_ns = seconds(CONNECT_TIMEOUT_S)
        self._connect_until_ns = 0
        """When connecting times out, or 0 while that timeout is paused."""
        self.resume_timeout()
        self._introduce(preface)

    def _introduce(self, preface: bytes) -> None:
        if preface:
            self._queue(OutgoingMessage(preface))
        if self._prover is None:
            self.notify(Kind.PING, wire.Empty())  # A wrong token gets no error, only a hang-up.
        else:
            self._send()

    def pause_timeout(self) -> None:
        """Stops the timeout of connecting. A blocking client takes no step between its calls."""
        if self._connect_until_ns and not self.proven:
            self._timer.cancel()
            self._connect_left_ns, self._connect_until_ns = self._connect_until_ns - monotonic(), 0

    def resume_timeout(self) -> None:
        if not (self._connect_until_ns or self.proven):
            self._connect_until_ns = monotonic() + self._connect_left_ns
            self._timer = self._loop.call_later(self._connect_left_ns / SECOND_NS, self._too_late)

    def _too_late(self) -> None:
        self.unreachable = True
        self.lose(f"no response within {CONNECT_TIMEOUT_S:g} s")

    @property
    def in_flight(self) -> int:
        return len(self._protocol.awaited) + self._working

    def silence_ns(self, now: int) -> int:
        """Returns how long the node has sent nothing while a response is outstanding.

        The result is 0 while bytes wait unread, so that a busy client does not blame the node.
        """
        if not self._protocol.awaited:
            return 0
        unread = select.poll()
        unread.register(self._fd, select.POLLIN)
        return 0 if unread.poll(0) else now - max(self.last_seen_ns, self._requested_ns)

    @property
    def in_mid_response(self) -> bool:
        """Returns True if a part of a response's payload has come, and the rest has not."""
        return self._protocol.arriving is not None

    def moved_ns(self, call: Call, now: int) -> int:
        """Returns the time of the call's last progress, for its inactivity timeout. Call it
        periodically.

        Outgoing bytes count only up to the end of the call's own message, because the kernel of an
        unresponsive node keeps acknowledging later requests.
        """
        if call.awaits is not None and call.copying:
            return now
        if call.queued_until is not None:
            delivered = self._look_at_backlog(now)
            if call.delivered is not None and delivered > call.delivered:
                call.moved_ns = now
            call.delivered = delivered
            if delivered >= call.queued_until:
                call.queued_until = call.delivered = None
        return max(self.last_seen_ns, self._worked_ns, call.moved_ns)

    @property
    def idle_ns(self) -> int | None:
        """Returns how long ago bytes last arrived, also for a native call. Thread-safe.

        The result is None if the kernel does not report this, as for a Unix socket.
        """
        return moved_ago_ns(self._fd)

    @property
    def hung_up(self) -> bool:
        """Returns True if the node has closed the connection. Thread-safe."""
        return not self.closed and has_hung_up(self._fd)

    def _start_flow(self, call: Call) -> None:
        if call.request.kind == Kind.GET and self.transfers.name == "tcp":
            call.start = self._received, monotonic()

    def _end_flow(self, call: Call) -> None:
        if call.start is not None:
            call.flow = ResponseProgress(
                self._received - call.start[0], monotonic() - call.start[1]
            )

    # -- calls

    def submit(self, call: Call) -> None:
        self.native.busy = 1
        call.steps = self.transfers.steps(self, call)
        if call.steps is None:
            self._start_flow(call)
            self._send_request(call, call.request)
        else:
            self._go_on(call, None)

    def adopt(self, id: int, unsent: bytes, unread: bytes, began_ns: int) -> None:
        """Takes over a request that the native fast path started, with its unsent and already
        received bytes. ``claim`` later attaches the call that awaits the response."""
        self._requested_ns = monotonic() if unsent or unread else began_ns
        self._protocol.adopt(id, unread)
        if unsent:
            self._queue(OutgoingMessage(unsent))
            self._send()
        if unread:
            self._read_soon()

    def claim(self, call: Call) -> bool:
        """Attaches the call to its request if that is already in flight here, and returns True."""
        request, protocol, native = call.request, self._protocol, self.native
        id = native.allocating if native.allocating == request.id - 1 > 0 else request.id
        if id not in protocol.awaited or (protocol.arriving and protocol.arriving[0] == id):
            return False
        protocol.awaited[id], self._calls[id] = request.sink, call
        if request.kind in REMOVALS:
            self.removals.add(id)
        native.unanswered, call.queued_until = 0, self.queued_total
        # Do not measure the speed for a blocking client: this response may have been buffered while
        # the client read another.
        if not self._blocking:
            self._start_flow(call)
        call.steps = self.transfers.resumed(self, call)
        if call.steps is not None:
            first = next(call.steps)
            assert isinstance(first, Request)
            first.id, call.message = id, first
        return True

    def _go_on(self, call: Call, reply: Reply | None) -> None:
        assert call.steps is not None
        try:
            step = call.steps.send(reply)
        except StopIteration as stop:
            self._finish(call, stop.value)
        except (P2PKVError, OSError) as e:
            raise_if_interrupt(e)
            if isinstance(e, (InvalidArgument, DeviceError)):
                call.error = e  # The copy failed on the caller's side, so a retry cannot help.
            self._finish(call, Lost(str(e)))
            self.lose(str(e))  # This releases what the node has reserved for the call.
        else:
            if isinstance(step, Request):
                if call.copying:  # A blocking caller's long copy must not count as node inactivity.
                    self._worked_ns = monotonic()
                self._send_request(call, step)
            else:
                self._working += 1
                call.awaits = step
                step.add_done_callback(partial(self._worked, call))

    def _worked(self, call: Call, _: Future[Any]) -> None:
        call.awaits, self._worked_ns = None, monotonic()
        self._go_on(call, None)
        self._working -= 1
        self._settle()

    def _finish(self, call: Call, response: RequestResult) -> None:
        call.stop_steps()
        self._end_flow(call)
        if isinstance(response, Reply) and _has_no_session(response) and not self.closed:
            self.ready = False
            self.refused.append((call, response))
        else:
            call.answer(response)
        self._settle()

    def _settle(self) -> None:
        """Updates the state of the connection after a request or a copy has ended."""
        if self.closed:
            if not self._working:
                self.let_go()
        elif self.ready:
            self.native.busy = bool(self._working or self._outgoing) or not self._protocol.idle
            self._owner.connection_freed()
        elif self.refused and not self.in_flight:  # No earlier request can still run.
            self.lose("the node has dropped the session")

    # -- sending

    def notify(self, kind: Kind, body: wire.Body) -> None:
        if not self.closed:
            self._transmit(Request("", kind, body), at_once=True)

    def _send_request(self, call: Call, message: Request) -> None:
        if self.closed:
            self._finish(call, Lost("the data connection was lost"))
            return
        try:
            message.prepare()
        except (InvalidArgument, DeviceError) as e:
            call.error = e
            self._finish(call, Lost(str(e)))
            return
        message.id = message.id or self.session.next_number()
        self._calls[message.id], call.message = call, message
        self._transmit(message, at_once=self._blocking or not call.deadline_ns)
        call.queued_until = self.queued_total
        if message.id == call.request.id and not message.payload:
            call.request.sent = True

    def _transmit(self, message: Request, at_once: bool) -> None:
        message.id = message.id or self.session.next_number()
        if message.kind in _CHANGE_RESERVATION:
            self.native.room.request = message.id
        elif message.kind in REMOVALS:
            self.removals.add(message.id)
        first = not self._protocol.awaited
        head = self._protocol.send(message)
        if first:
            self._requested_ns = monotonic()
        if message.payload:
            self._queue(_Message(head, message))
        elif rest := self._send_now(head) if first or at_once else head:
            self._queue(OutgoingMessage(rest))
        else:
            return
        if first or at_once:
            self._send()
        elif self._flush is None:  # Requests of this loop iteration leave together.
            self._flush = self._loop.call_soon(self._send)

    def _send(self) -> None:
        self._flush = None
        if not (self._writing or self.closed):
            try:
                self._write()
            except OSError as e:
                raise_if_interrupt(e)
                self._loop.call_soon(self._broken, e)

    def _write(self) -> None:
        try:
            super()._write()
        except OSError as e:
            if e.errno == errno.EFAULT:
                # One system call sends several messages, and only the offending call may fail.
                for outgoing in self._outgoing:
                    if isinstance(outgoing, _Message) and not are_mapped(outgoing.views):
                        self._reject(outgoing.request.id, "value", "read")
            raise

    def _reject(self, id: int, name: str, access: str) -> None:
        """Makes a call raise instead of retrying, as the kernel could not access its memory."""
        if (call := self._calls.get(id)) is not None:
            call.error = InvalidArgument(
                f"{name}: its memory cannot be {access}, as it was freed or is protected; pass "
                "memory that stays allocated and accessible during the call"
            )

    def _writable(self) -> None:
        if self._blocking and self.proven and self._outgoing:
            self._has_left(self._stay(_native.send_all, self._outgoing[0].views))
        super()._writable()

    def _stay(self, move: Any, views: list[memoryview]) -> int:
        """Sends or receives in native code for a while, and returns the bytes moved.

        A failure is not reported here: the socket reports it again at its next use.
        """
        now = monotonic()
        stay_ns = STAY_BRIEFLY_NS if self._owner.router.hedging.reads_evenly(now) else STAY_NS
        count: int = move(self._fd, views, now + stay_ns, tls=self.native.tls)[0]
        return count

    # -- receiving

    def _step(self) -> bool:
        if self._prover is not None:
            with suppress(BlockingIOError):
                response, self._prover = self._prover.respond(self._sock), None
                self.native.tls = tls.state_of(self._sock)
                self._introduce(response)
            return False
        protocol = self._protocol
        before = self._slice_bytes
        received = protocol.next_response() or self._receive()
        while received is not None:
            self._take(*received)
            received = None if self.closed else protocol.next_response()
        # Keep reading, because uvloop reports a reset only once, possibly in the same event as
        # these bytes.
        return self._slice_bytes > before and bool(protocol.awaited) and not self._blocking

    def _receive(self) -> tuple[int, Reply] | None:
        protocol = self._protocol
        buffers = protocol.buffers()
        try:
            if protocol.arriving is None:
                count = self._sock.recv_into(buffers[0])
            else:
                count = self._stay(_native.recv_all, buffers) if self._blocking else 0
                count = count or receive_some(self._sock, buffers)
        except BlockingIOError:
            return None
        except OSError as e:
            if e.errno == errno.EFAULT and protocol.arriving:
                self._reject(protocol.arriving[0], "out", "written")
            raise
        self._note(count)
        self._received += count
        self.last_seen_ns = self.progress_ns
        self.native.busy = 1
        protocol.received(count)
        return protocol.next_response()

    def _take(self, id: int, reply: Reply) -> None:
        if id == self.native.allocating:
            self.native.allocating = 0
        if id == self.native.room.request:
            reservation = reply.body.room if reply.kind == Kind.STATUSES else (0, 0)
            lib.p2pkv_client_set_reservation(self.native, *reservation)
        self.removals.discard(id)
        call = self._calls.pop(id, None)
        if call is None:
            self._take_unwanted(reply)
            self._settle()
        elif call.steps is None or _has_no_session(reply):
            self._finish(call, reply)
        else:
            self._go_on(call, reply)

    def _take_unwanted(self, reply: Reply) -> None:
        # Otherwise a client that always bypasses a slow primary would never see a newer ring.
        self._owner.router.hear(reply.revision)
        if not self.proven:
            if reply.kind != Kind.PONG:
                raise Closed("the node does not know the session")
            self._timer.cancel()
            self.ready = self.proven = True
            self._owner.connection_ready()
        elif reply.kind == Kind.ALLOCATED:
            self.notify(Kind.ABORT, wire.Abort([id for id in reply.body.ids if id]))
        elif reply.kind == Kind.OPENED:
            self.notify(Kind.RELEASE, wire.Release([id for id in reply.body.tokens if id]))

    # -- closing

    def give_up(self, call: Call) -> None:
        """Abandons a call that has no response. The caller regains ownership of its memory."""
        message = call.message
        if call.cancel is not None:
            call.cancel()
        if self._calls.get(message.id) is call:
            del self._calls[message.id]
            self._protocol.abandon(message.id)
            self._stop_sending(message)
            self._finish(call, LATE)
        if not self.closed and self._protocol.awaited and self._silent(monotonic()):
            self.lose(f"the node has sent nothing for {SILENCE_NS // SECOND_NS} s")

    def _silent(self, now: int) -> bool:
        """Returns True if, for SILENCE_NS, the node has sent nothing and the outgoing backlog has
        made no progress."""
        self._look_at_backlog(now)
        return now - max(self.last_seen_ns, self._requested_ns, self._backlog_moved_ns) > SILENCE_NS

    def _look_at_backlog(self, now: int) -> int:
        """Returns how many bytes have reached the node. The rest may be in the kernel's buffer,
        which a slow link takes many seconds to empty."""
        arrived = self.arrived_total
        if self._arrived < arrived < self.queued_total:
            self._backlog_moved_ns = now
        self._arrived = arrived
        return arrived

    def _stop_sending(self, message: Request) -> None:
        for outgoing in self._outgoing:
            if isinstance(outgoing, _Message) and outgoing.request is message:
                if outgoing is self._outgoing[0] and tls.is_ahead(self._sock):
                    outgoing.begin()  # TLS has taken a byte that it does not yet report as sent.
                elif outgoing.left == outgoing.size:
                    self._withdraw(outgoing)
                    del self._protocol.awaited[message.id]
                    return
                if outgoing.left <= RESCUE_BYTES_MAX:
                    outgoing.views = [memoryview(b"".join(outgoing.views))]
                else:
                    self.lose("a call ended while its payload was being sent")
                return

    def _broken(self, error: Exception) -> None:
        if self._blocking and not isinstance(error, (Closed, OSError, ProtocolError)):
            raise error
        refused = isinstance(error, (ConnectionResetError, BrokenPipeError))
        self.unreachable = isinstance(error, OSError) and not refused
        if refused and self.proven:
            self._read_rest()
        self.lose(f"data connection to {self._endpoint} lost: {error}")

    def _read_rest(self) -> None:
        """Reads what the node sent before it closed, since a send may have noticed that first."""
        before = -1
        try:
            while not self.closed and before < self._received:
                before = self._received
                self._step()
        except (Closed, OSError, ProtocolError) as e:
            raise_if_interrupt(e)

    def lose(self, reason: str) -> None:
        """Closes the connection. All calls on it end without a response."""
        if self.closed:
            return
        self._stop()
        self.ready, self.native.busy = False, 1
        self.unreachable |= not self._left_total
        self._timer.cancel()
        self._protocol.close()
        self.transfers.stop()
        self._settle()
        calls, self._calls = self._calls, {}
        for call in calls.values():
            call.request.take_bye(self._protocol.bye_number)
            self._finish(call, Lost(reason))
        self._owner.connection_lost(self)

    def let_go(self) -> None:
        """Closes the socket of a lost connection, once nothing uses the node's memory any more.

        Closing earlier would be unsafe, because the node reuses the connection's reserved memory as
        soon as the socket closes.
        """
        self._sock.close()


def _has_no_session(reply: Reply) -> bool:
    return bool(reply.kind == Kind.ERROR and reply.body.fault == Fault.NO_SESSION)
