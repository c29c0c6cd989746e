"""A client's view of one node: selects the transport, and falls back when a transport fails.

Each of a client's channels (``channel.py``) has two kinds of connection to a node. The session
starts on the *control link*, a ZeroMQ connection, which also carries requests whenever there is no
data connection. The *data connection* is opened after the node's handshake response (WELCOME). With
the default ``path``, values take the first of these transports that both sides support: shared
memory, RDMA through UCX, or the data connection's own socket. ``choose`` in ``transport/paths.py``
states the same rule.
"""

from __future__ import annotations

import logging
from asyncio import AbstractEventLoop
from collections import deque
from concurrent.futures import Executor
from functools import partial
from typing import Protocol

from p2pkv.calls.drivers.data_connection import SILENCE_NS, DataConnection
from p2pkv.calls.drivers.delete_queue import REMOVALS, RemovalQueue, removals_max
from p2pkv.calls.drivers.idle_connections import PeerUse
from p2pkv.calls.drivers.in_flight import CLOSED, LATE, Call
from p2pkv.calls.drivers.rdma_transfers import RdmaTransfers
from p2pkv.calls.drivers.transfers import SharedTransfers, Transfers
from p2pkv.calls.operations.routing import Router
from p2pkv.clock import SECOND_NS, monotonic
from p2pkv.config import ClientConfig
from p2pkv.errors import ConfigError, DeviceError, P2PKVError, ProtocolError, TooManyOpenFiles
from p2pkv.host.interrupts import raise_if_interrupt
from p2pkv.protocol import wire
from p2pkv.protocol.node_limits import for_responses
from p2pkv.protocol.requests import DECLINED, Lost, Peer, Reply, Request, RequestResult
from p2pkv.protocol.wire import Kind
from p2pkv.transport import paths, tls
from p2pkv.transport.rdma import ucx_library
from p2pkv.transport.rdma.routes import RdmaUse
from p2pkv.transport.shared_memory import arena_of
from p2pkv.transport.views import ViewConnection
from p2pkv.transport.zeromq import Waiter, ZmqLink

log = logging.getLogger("p2pkv.client")

NO_DATA_NS = 5 * SECOND_NS
"""After a data connection has failed, all requests take the control link for this long."""
NO_UCX_NS = 30 * SECOND_NS
"""After a node rejects an ATTACH, new data connections to it do not try RDMA for this long."""


class Home(Protocol):
    """What the peers of a channel share."""

    config: ClientConfig
    router: Router
    loop: AbstractEventLoop
    blocking: bool
    """True if the loop runs only while a call waits, so that nothing is done in the background."""
    threads: Executor | None
    rdma: RdmaUse | None

    def connection_changed(self, to: Peer, connection: DataConnection | None) -> None: ...


class NodePeer:
    """Sends calls to one node, over its data connection or its control link.

    ``waiting`` has the calls that await a response on the control link, and ``backlog`` those that
    wait for flow-control credit or for a transport. A removal that exceeds its share of the credit
    moves from the front of the backlog to a queue of its own (``delete_queue.py``), so it neither
    overtakes a CANCEL nor delays the calls behind it.
    """

    def __init__(self, to: Peer, link: ZmqLink, home: Home) -> None:
        self.link = link
        self.connection: DataConnection | None = None
        self.waiting: dict[int, Call] = {}
        self.backlog: deque[Call] = deque()
        self._removals = RemovalQueue()
        self._to = to
        self._home = home
        self.router = home.router
        self._wanted = "zmq" if isinstance(to, str) else home.config.path
        self._no_data_before = self._no_ucx_before = 0
        self._closed = self._attaching = self._sending = self._skipped_ucx = False
        self._renewing = False
        """True until the node responds to the HELLO that replaces a session which it has
        forgotten."""
        self._cancel: Call | None = None
        """The last CANCEL that was sent."""
        self.connecting_ns = monotonic()
        """When connecting began, or when the node last completed a step of it."""
        self._has_just_connected = False
        """True if a handshake has ended since the last call was submitted."""
        self._watch()

    def use(self, now: int) -> PeerUse:
        """Returns which connections to the node are open, and how long they have been idle.
        Thread-safe.

        A shared-memory connection never counts as idle, because reads through the shared index
        cause no traffic on it.
        """
        connection, has_link = self.connection, not self.link.closed
        idle_ns = now - max(self.link.last_seen_ns, self.connecting_ns)
        has_blocks = self.router.neighbourhood.has_blocks(self._to, now)
        if connection is None or not connection.ready:
            return PeerUse(idle_ns, has_link, False, has_blocks)
        if connection.transfers.address:
            return PeerUse(0, has_link, True, is_exempt=True)
        if (data_ns := connection.idle_ns) is None:
            data_ns = now - connection.last_seen_ns
        if has_blocks and self._skipped_ucx:
            return PeerUse(idle_ns, has_link, True, lacks_route=True)
        return PeerUse(min(idle_ns, data_ns), has_link, True, has_blocks)

    @property
    def idle(self) -> bool:
        return not (self.backlog or self._removals.calls or self._in_flight)

    @property
    def _in_flight(self) -> int:
        return len(self.waiting) + (self.connection.in_flight if self.connection else 0)

    @property
    def path(self) -> str:
        """Returns how values travel now: shm, ucx, tcp or zmq."""
        connection = self.connection
        return connection.transfers.name if connection and connection.ready else "zmq"

    @property
    def path_broken(self) -> bool:
        """Returns True if making a data connection failed, and will be tried again."""
        return self.connection is None and self._no_data_before > 0

    def moved_ns(self, call: Call, now: int) -> int:
        """Returns when bytes last moved that the call may be waiting for, or 0."""
        connection = self.connection
        if connection is None or not connection.proven or call.request.id in self.waiting:
            call.moved_ns = max(call.moved_ns, self.link.moved_ns(now))
            return call.moved_ns
        return connection.moved_ns(call, now)

    # -- sending

    def submit(self, call: Call) -> None:
        """Sends the call now, or queues it behind the others."""
        request, self._has_just_connected = call.request, False
        was_started, request.begun = request.begun, False
        if request.id and self.connection is not None and self.connection.claim(call):
            return
        if was_started:
            call.answer(Lost("the data connection was lost"))
        elif self.backlog or not self._dispatch(call):
            self.backlog.append(call)

    def _send_backlog(self) -> None:
        if self._sending:  # A call's callbacks may come back here.
            return
        self._sending = True
        try:
            while not self._closed and self._send_next():
                pass
        finally:
            self._sending = False

    def _send_next(self) -> bool:
        """Advances the oldest queued call that can proceed. Returns False if there is none."""
        call = next(iter(self._removals.calls), None)
        if call and (call.ended or (not self._exceeds_share(call) and self._send(call))):
            self._removals.discard(call)
            return True
        if self.backlog:
            call = self.backlog.popleft()
            if call.ended or self._dispatch(call):
                return True
            self.backlog.appendleft(call)
        return False

    def _dispatch(self, call: Call) -> bool:
        """Sends the call, or queues it with the removals. Returns False if it has to wait."""
        if self._removals.precedes(call) or self._exceeds_share(call):
            self._removals.append(call)
            return True
        return self._send(call)

    def _exceeds_share(self, call: Call) -> bool:
        if call.request.kind not in REMOVALS:
            return False
        count = sum(each.request.kind in REMOVALS for each in self.waiting.values())
        count += len(self.connection.removals) if self.connection else 0
        return count >= removals_max(self.link.credit)

    def _send(self, call: Call) -> bool:
        """Sends the call. Returns False if it has to wait."""
        if self._in_flight >= self.link.credit:
            return False
        if call.request.kind == Kind.CANCEL:
            self._cancel = call
        try:
            if self._cancel is not None and not self._cancel.ended:  # nothing may overtake it
                return not call.request.in_place and self._send_control(call)
            if self.connection is None:
                self._connect()
            if self.connection is not None and self.connection.ready:
                # A blocked event loop may not have seen the end of the connection yet, and a write
                # sent on it would have an unknown outcome. ``connection_lost`` resumes the call.
                is_write = self.link.session.of_client and call.request.kind in wire.MUTATING
                if is_write and self.connection.hung_up:
                    return False
                self.connection.submit(call)
                return True
            if self.connection is not None:
                self.connection.resume_timeout()
            self._renewing &= not self.link.closed
            coming = self._attaching or self._renewing or self.connection is not None
            if coming and (self._waits_for_data or call.request.in_place):
                return False
            return self._send_control(call)
        except (ConfigError, DeviceError, TooManyOpenFiles) as e:
            call.error = e if type(e) is ConfigError or isinstance(e, DeviceError) else None
            call.answer(Lost(str(e)))
            return True

    @property
    def _waits_for_data(self) -> bool:
        """Returns True if calls wait for the data connection instead of taking the control link.

        Clients with a key wait, because CURVE encryption of large values on the control link would
        use much of the node's CPU time.
        """
        keyed = bool(self._home.config.key_file) and self.link.session.of_client
        return self._home.blocking or keyed or self._wanted == "ucx"

    # -- the control link

    def open(self) -> None:
        """Connects the control link if it is closed. Raises TooManyOpenFiles."""
        if self.link.closed:
            self._unwatch()
            self.link.open()
            self._watch()

    def _send_control(self, call: Call) -> bool:
        if (lost := self.link.unreported_loss(call.request)) is not None:
            self._poke()
            call.answer(lost)
            return True
        self.open()
        if why := self._lacks_encryption():
            if self.link.session.of_client:
                raise ConfigError(f"{self._to}: {why}", "encrypt")
            call.answer(Lost(f"{self._to}: {why}"))
            return True
        # The WELCOME says whether the node has UCX or shared memory.
        wants_memory = call.request.in_place or call.request.source is not None
        if (self._wanted == "ucx" or wants_memory) and self.link.welcome is None:
            return False
        if call.request.in_place:
            call.answer(DECLINED)
            return True
        if self.link.awaits_peer(call.request):
            # Skip ``_poke``: it would retry this call in a busy loop while the peer is
            # unresponsive.
            return False
        sent = self.link.send(call.request)
        if sent:
            self.waiting[call.request.id] = call
        self._poke()
        return sent

    def _lacks_encryption(self) -> str:
        """Returns why the TLS requirements rule out this node, or "". Seeds are exempt, because
        they only get queries about the cluster."""
        if self.link.welcome is None or isinstance(self._to, str):
            return ""
        return tls.obstacle(self.link.welcome, self._home.config.encrypt is True)

    def _watch(self) -> None:
        sockets = self.link.socket, self.link.monitor
        self._waiters = [Waiter(socket, self._readable, self._home.loop) for socket in sockets]

    def _unwatch(self) -> None:
        while self._waiters:
            self._waiters.pop().close()

    def _poke(self) -> None:
        if self._waiters:
            self._waiters[0].poke()

    def _readable(self) -> None:
        if self.link.closed:
            return
        try:
            was_connected, lost = self.link.connected, self.link.lost()
            if self.link.connected and not was_connected:
                self.connecting_ns = monotonic()
            for id, reply in self.link.receive():
                self._take(id, reply)
        except ProtocolError as e:
            self._lose_link(Lost(str(e)))
            return
        if lost is None:
            self._connect_ahead()
            self._send_backlog()
            return
        if self.link.has_next_key:
            self._offer_next_key()
            return
        if self.idle and not self.link.closed:
            self._unwatch()
            self.link.close_idle()
        self._lose_link(self.link.refusal() or lost)
        # A single lost packet can close an idle control link, so a client keeps its data
        # connection, which is monitored separately.
        if self.connection is not None and not self.link.session.of_client:
            self.connection.lose(lost.reason)

    def _offer_next_key(self) -> None:
        """Reconnects with the next key of the key file. No call has been sent yet."""
        self._unwatch()
        self.link.close()
        try:
            self.link.offer_next_key()
        except TooManyOpenFiles as e:
            self._end_all(Lost(str(e)))
        else:
            self._watch()

    def _take(self, id: int, reply: Reply) -> None:
        if id == 0:  # This is the response to a HELLO.
            self._renewing = False
        if reply.kind == Kind.WELCOME:
            self.connecting_ns, self._has_just_connected = monotonic(), True
        elif reply.kind == Kind.ERROR:
            if reply.body.fault == wire.Fault.NO_SESSION and self._renewed(id):
                return
            if id == 0 and self._is_replaced(reply.body):
                self._lose_address(reply.body)
            elif id == 0:
                self._end_all(reply)
        if (call := self.waiting.pop(id, None)) is not None:
            call.answer(reply)

    def _is_replaced(self, error: wire.Error) -> bool:
        """Returns whether a node of another cluster responds at the address of a ring's member."""
        other_cluster = error.fault == wire.Fault.CLUSTER and not wire.is_about_key(error)
        return other_cluster and not isinstance(self._to, str)

    def _lose_address(self, error: wire.Error) -> None:
        """Treats the member as unreachable, because a node of another cluster now has its address.

        That node has not run the waiting requests, so they count as unsent unless an earlier
        attempt may have run.
        """
        for call in self.waiting.values():
            call.request.sent = call.request.unsure
        why = f"another node has the address {self.link.endpoint}: {error.message}"
        self._lose_link(Lost(why, unconnected=True))

    def _renewed(self, id: int) -> bool:
        """Starts a new session after the node has forgotten the old one.

        Returns True if request ``id`` was resent, so that its NO_SESSION error should be ignored.
        """
        if id not in self.waiting:  # The request was already sent again under another number.
            return True
        if self.waiting[id].request.unsure:
            return False
        numbers = self.link.renew({i: call.request for i, call in self.waiting.items()})
        for old, new in numbers.items():
            call = self.waiting.pop(old)
            if call.request.sent:
                self.waiting[new] = call
            else:  # ZeroMQ's queue is full
                self.backlog.append(call)
        self._poke()
        return bool(numbers)

    def _end_all(self, response: RequestResult) -> None:
        calls = [*self.waiting.values(), *self._removals.calls, *self.backlog]
        self._removals = RemovalQueue()
        self.waiting.clear()
        self.backlog.clear()
        for call in calls:
            call.answer(response)

    def _lose_link(self, lost: RequestResult) -> None:
        """Closes the control link and ends its calls. The next request that needs it reconnects."""
        self._unwatch()
        self.link.close()
        for call in self.waiting.values():
            call.request.take_bye(self.link.bye_number)
        self._end_all(lost)

    # -- the data connection

    def _connect_ahead(self) -> None:
        """Opens the data connection in the background. Blocking clients and ``path = "ucx"``
        connect during a call instead, so that the call waits for the connection and sees any error.
        """
        if self.connection is None and not self._home.blocking and self._wanted != "ucx":
            self._connect()

    def _connect(self) -> None:
        """Starts opening the data connection, if that is due.

        Raises if UCX is required and missing.
        """
        welcome, home, wanted, now = self.link.welcome, self._home, self._wanted, monotonic()
        if wanted == "zmq" or welcome is None or self.link.closed or self.link.hung_up:
            return
        if self._attaching or now < self._no_data_before or self._lacks_encryption():
            return
        arena = arena_of(welcome, home.config.key_file) if wanted == "auto" else None
        if arena is not None:
            view_connection = partial(
                ViewConnection, arena, welcome, self.link.session.id, home.config.limits
            )
            self._open_data(
                welcome, SharedTransfers(arena, view_connection, home.loop, home.threads)
            )
            return
        there = paths.Ability(welcome.ucx)
        if wanted == "ucx":
            choice = paths.choose(wanted, False, ucx_library.ability(wanted), there)
            if not choice.path:
                raise ConfigError(f"{self._to}: {choice.why}")
        if home.rdma is not None and home.rdma.suits(there) and now >= self._no_ucx_before:
            # An RDMA route uses queue pairs on both sides, so skip it for a node that gets only a
            # few small requests.
            is_passing = self.router.neighbourhood.is_passing(self._to, now)
            self._skipped_ucx = is_passing and wanted != "ucx"
            if not self._skipped_ucx:
                self._attach(welcome, home.rdma)
                return
        self._open_data(welcome, Transfers())

    def _open_data(self, welcome: wire.Welcome, transfers: Transfers) -> None:
        home = self._home
        limits = for_responses(welcome, home.config.limits)
        try:
            self.connection = DataConnection(
                welcome,
                self.link.session,
                limits,
                transfers,
                self,
                home.loop,
                home.blocking,
                home.config.insecure,
            )
        except (OSError, ValueError) as e:
            transfers.stop()
            raise_if_interrupt(e)
            self._no_data_before = monotonic() + NO_DATA_NS

    def connection_ready(self) -> None:
        self._no_data_before, self.connecting_ns = 0, monotonic()
        self._has_just_connected = True
        self._home.connection_changed(self._to, self.connection)

    def connection_freed(self) -> None:
        if self.backlog or self._removals.calls:
            self._send_backlog()

    def connection_lost(self, connection: DataConnection) -> None:
        self.connection = None
        self._home.connection_changed(self._to, None)
        again = not self._closed
        if again and (connection.refused or not connection.proven):
            again = not connection.unreachable and self._begin_again()
            self._renewing = again and bool(connection.refused)
            if not again:
                self._no_data_before = monotonic() + NO_DATA_NS
        for call, reply in connection.refused:
            if again and not (call.request.unsure or call.ended):
                call.request.sent, call.request.id = False, 0
                self.backlog.append(call)
            else:
                call.answer(reply)
        self._send_backlog()

    def _begin_again(self) -> bool:
        """Sends a new HELLO, because the node no longer knows the session or its token.

        Returns False if the session was already restarted within the last second.
        """
        if self.link.closed:  # A closed link greets when it is opened.
            return True
        self._poke()
        return self.link.begin_again()

    # -- UCX

    def _attach(self, welcome: wire.Welcome, use: RdmaUse) -> None:
        """Requests the node's UCX address and keys, and then opens the connection."""
        request = Request("", Kind.ATTACH, use.rdma.introduction)
        self._attaching = self._send_control(Call(request, partial(self._attached, welcome, use)))

    def _attached(self, welcome: wire.Welcome, use: RdmaUse, response: RequestResult) -> None:
        self._attaching = False
        if isinstance(
            response, Lost
        ):  # The link is lost, and all waiting calls have ended with it.
            return
        try:
            if response.kind != Kind.ATTACHED:
                raise ProtocolError(getattr(response.body, "message", "no response to ATTACH"))
            route = use.rdma.route(str(self._to), response.body, use.may_emulate)
        except P2PKVError as e:
            self._without_ucx(str(e))
            return
        home = self._home
        transfers = RdmaTransfers(route, self._wanted == "ucx", home.loop, home.blocking)
        self._open_data(self.link.welcome or welcome, transfers)

    def _without_ucx(self, why: str) -> None:
        if self._wanted == "ucx":
            self._end_all(Lost(f"{self._to}: path = 'ucx': {why}"))
        else:
            log.warning(
                "%s: UCX is unavailable, so transfers use TCP until a later attempt succeeds: %s",
                self._to,
                why,
            )
            self._no_ucx_before = monotonic() + NO_UCX_NS

    # -- closing

    def give_up(self, calls: list[Call], why: Lost = LATE) -> None:
        """Abandons the calls. The callers regain ownership of their memory."""
        sent = [call for call in calls if self.waiting.get(call.request.id) is call]
        by_link = bool(sent) or self.connection is None
        silence = self.link.silence() if by_link and why is LATE else why
        self._poke()
        for call in sent:
            del self.waiting[call.request.id]
        for call in calls:
            self._removals.discard(call)
            call.answer(silence)
        self.backlog = deque(call for call in self.backlog if not call.ended)
        # A blocking client does not read between calls, so a timeout closes the connections that
        # owe it a response. After a hedge they stay open, and the next call reads that response.
        # They also stay open after a read that had to wait for a handshake. Otherwise every later
        # read with the same limit would spend it on a new handshake.
        only_reads = not any(call.request.kind in wire.MUTATING for call in calls)
        is_excused = self._has_just_connected and only_reads
        blocking = self._home.blocking and why is LATE
        closes_link = blocking and by_link and not (is_excused or self._is_connecting(sent))
        if any(call.request.payload for call in sent) or closes_link:
            self._lose_link(Lost("a request with a payload ended early"))
        if self._home.blocking and self.connection is not None:
            if not self.connection.proven:
                self.connection.pause_timeout()
            elif blocking and self.connection.in_flight and not is_excused:
                self.connection.lose(LATE.reason)
        for call in calls:
            if self.connection is not None:
                self.connection.give_up(call)
        self._send_backlog()

    def _is_connecting(self, sent: list[Call]) -> bool:
        """Returns True if the control link is still being set up, and has sent no write.

        A handshake takes several round trips, so calls with a short limit could never finish one.
        """
        if self.link.closed or any(call.request.kind in wire.MUTATING for call in sent):
            return False
        is_young = monotonic() - max(self.link.opened_ns, self.link.last_seen_ns) < SILENCE_NS
        return is_young and (self.link.welcome is None or self._attaching)

    def close_link(self) -> None:
        """Closes the control link of an idle peer. The session goes on over the data connection."""
        self._lose_link(CLOSED)

    def close(self) -> None:
        self._closed = True
        takes_bye = self.link.closed and self.link.welcome and self.idle
        if takes_bye and self.connection is not None and not self.connection.native.busy:
            self.connection.notify(Kind.BYE, wire.Empty())
        if self.connection is not None:  # This notifies the node that its memory is no longer used.
            self.connection.lose(CLOSED.reason)
        self._unwatch()
        self.link.leave()
        self._end_all(CLOSED)
