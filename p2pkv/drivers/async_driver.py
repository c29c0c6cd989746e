"""Runs operations on an event loop: for the asyncio client, and for nodes among themselves.

All calls share one control link and one data connection per peer; many may be under way at once.
A session begins over the control link, which also serves as long as there is no data connection,
or where none can be had.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

import zmq

from p2pkv.clock import SECOND_NS, monotonic
from p2pkv.config import ClientConfig
from p2pkv.drivers.async_calls import Call, Calls, Posted
from p2pkv.drivers.async_path import OFF_LOOP_MIN, AsyncPath
from p2pkv.drivers.async_ucx import AsyncUcx, RemoteArena
from p2pkv.drivers.shared_index import Published
from p2pkv.errors import (
    ClosedClient,
    ConfigError,
    ForkedClient,
    P2PKVError,
    ProtocolError,
    TooManyOpenFiles,
    Unreachable,
)
from p2pkv.host.finalizers import aside
from p2pkv.operations.abandoned_writes import Abandoned, in_order
from p2pkv.operations.routing import Router
from p2pkv.placement import discovery
from p2pkv.protocol import wire
from p2pkv.protocol.requests import (
    Answer,
    Effect,
    Exchange,
    Found,
    Lost,
    Operation,
    Pause,
    Peer,
    Reply,
    Request,
    note_lost,
)
from p2pkv.protocol.wire import Kind
from p2pkv.transport import paths, ucx_library
from p2pkv.transport.paths import Ability
from p2pkv.transport.shared_memory import SharedArena
from p2pkv.transport.ucx_library import UcxUnavailable
from p2pkv.transport.zeromq import NODE, ClientSession, Link, Waiter, new_client_id, new_context
from p2pkv.types import Member
from p2pkv.ucx_transfer import UcxConfig, UcxEngine

log = logging.getLogger(__name__)

T = TypeVar("T")
Local = Callable[[Request, Callable[[Reply], None]], None]
"""Answers a request in process, at once or later."""
OffLoop = Callable[[Callable[[], None]], "asyncio.Future[None]"]

NO_UCX_NS = 30 * SECOND_NS
"""After UCX failed UCX_FAILURES_MAX times, so long bytes go another way, if the path is free."""
UCX_FAILURES_MAX = 3
NO_DATA_NS = 5 * SECOND_NS
"""After a data connection could not be made, so long everything goes over ZeroMQ."""
COPY_THREADS = 2

_LATE = Lost("no answer", deadline=True)
_CLOSED = Lost("the client was closed")


class _Peer:
    """One peer: what waits for an answer on its control link, and what waits for credit.

    ``path`` is its data connection, if there is one or one is being made.
    """

    def __init__(
        self,
        to: Peer,
        link: Link,
        session: ClientSession,
        config: ClientConfig,
        data: bool,
        off_loop: OffLoop,
        published: Published,
        ucx: Callable[[], AsyncUcx],
    ) -> None:
        self.path: AsyncPath | None = None
        self._to = to
        self.link = link
        self._session = session
        self._config = config
        self._ucx_only = data and config.path == "ucx"
        self._no_data_before = 0 if data else 1 << 63
        self._off_loop = off_loop
        self._published = published
        self.waiting: dict[int, Call] = {}
        self.backlog: deque[Call] = deque()
        self._closed = False
        self._ucx = ucx
        self._no_ucx_before = 0
        self._attaching = False
        self._cancel: Call | None = None
        """The last CANCEL that was sent."""
        self._hopeless: ConfigError | None = None
        """Why there can be no path as it must be."""
        self._attached: RemoteArena | None = None
        """The node's arena by UCX, for the next path."""
        self._listen()

    @property
    def idle(self) -> bool:
        return not (self.waiting or self.backlog or self._on_path)

    @property
    def free_path(self) -> AsyncPath | None:
        """The data connection, if it takes another request now."""
        path = self.path
        if path is None or not path.ready or self.backlog:
            return None
        return path if len(self.waiting) + path.under_way < self.link.credit else None

    @property
    def path_broken(self) -> bool:
        """Whether making a data connection failed, and will be tried again."""
        return self.path is None and 0 < self._no_data_before < 1 << 63

    @property
    def _on_path(self) -> int:
        return 0 if self.path is None else self.path.under_way

    def _listen(self) -> None:
        self._waiters = (
            Waiter(self.link.socket, self._readable),
            Waiter(self.link.monitor, self._readable),
        )

    # -- sending

    def submit(self, call: Call) -> None:
        """Send, or keep it until there is credit."""
        if self.backlog or not self._send(call):
            self.backlog.append(call)

    def _send(self, call: Call) -> bool:
        if len(self.waiting) + self._on_path >= self.link.credit:
            return False
        if call.request.kind == Kind.CANCEL:
            self._cancel = call
        if self._cancel is not None:
            if not self._cancel.over:  # what follows it must not overtake it
                return self._send_control(call)
            self._cancel = None
        path = self.path
        if path is None:
            path = self._connect()
        if path is not None and path.ready:
            path.submit(call)
            return True
        if self._hopeless is not None:
            call.fail(self._hopeless)
            return True
        if self._attaching and self._config.path == "ucx":
            return False
        return self._send_control(call)

    def _send_control(self, call: Call) -> bool:
        if (lost := self.link.untold(call.request)) is not None:
            call.answer(lost)
            return True
        if self.link.closed:
            try:
                self.link.open()
            except TooManyOpenFiles as e:
                call.answer(Lost(str(e)))
                return True
            self._listen()
        if self._ucx_only and self.link.welcome is None:  # which tells whether it can be had
            return False
        sent = self.link.send(call.request)
        if sent:
            self.waiting[call.request.id] = call
        self._waiters[0].poke()
        return sent

    def _send_backlog(self) -> None:
        while self.backlog and not self._closed and self._send(self.backlog[0]):
            self.backlog.popleft()

    # -- the control link

    def _readable(self) -> bool:
        try:
            lost = self.link.lost()
            for request_id, reply in self.link.receive():
                self._take(request_id, reply)
        except ProtocolError as e:
            self._lose(Lost(str(e)))
            return False
        if lost is not None:
            if self.idle:
                self._close_waiters()
                self.link.close_idle()
            self._lose(lost)
            # an idle link ends by one lost packet; a client's data connection is watched by itself
            if self.path is not None and not self._session.of_client:
                self.path.lose(lost.reason)
            return False
        if self.path is None:
            self._connect()
        self._send_backlog()
        return False

    def _take(self, request_id: int, reply: Reply) -> None:
        if reply.kind == Kind.ERROR:
            if reply.body.fault == wire.Fault.NO_SESSION and self._renewed(request_id):
                return
            if request_id == 0:
                self._end_all(reply)
                return
        call = self.waiting.pop(request_id, None)
        if call is not None:
            call.answer(reply)

    def _renewed(self, request_id: int) -> bool:
        """The peer has forgotten the session. True: that is dealt with."""
        if request_id not in self.waiting:  # of a request that was sent again under another number
            return True
        requests = {i: call.request for i, call in self.waiting.items()}
        if requests[request_id].unsure:
            return False
        numbers = self.link.renew(requests)
        for old, new in numbers.items():
            self.waiting[new] = self.waiting.pop(old)
        return bool(numbers)

    def _end_all(self, answer: Answer) -> None:
        """End what waits on the control link, or for credit."""
        calls = [*self.waiting.values(), *self.backlog]
        self.waiting.clear()
        self.backlog.clear()
        for call in calls:
            call.answer(answer)

    def _lose(self, lost: Lost) -> None:
        """Drop the control link; the next request that needs it connects anew."""
        self._close_waiters()
        self.link.close()
        self._end_all(lost)

    # -- the data connection

    def _connect(self) -> AsyncPath | None:
        """Begin to make one, if the peer has welcomed us. Until it is ready it is not used."""
        link = self.link
        if link.closed or link.welcome is None or monotonic() < self._no_data_before:
            return None
        if self._attached is None and self._by_ucx(link.welcome):
            self._attach()
            return None
        if self._hopeless is not None:
            return None
        remote, self._attached = self._attached, None
        shared = self._config.path == "auto" and remote is None
        try:
            self.path = AsyncPath(
                link.welcome,
                self._session,
                self._config.limits,
                shared,
                self,
                self._off_loop,
                remote,
            )
        except (OSError, ValueError):
            if remote is not None:
                remote.close()
            self._no_data_before = monotonic() + NO_DATA_NS
        return self.path

    # -- UCX

    def _by_ucx(self, welcome: wire.Welcome) -> bool:
        """Whether the way to the node's memory is UCX."""
        wanted = self._config.path
        choice = paths.choose(wanted, False, ucx_library.ability(wanted), Ability(welcome.ucx))
        if not choice.path:
            self._hopeless = ConfigError(f"{self.link.endpoint}: {choice.why}")
        if choice.path != "ucx" or (wanted != "ucx" and monotonic() < self._no_ucx_before):
            return False
        return wanted == "ucx" or not welcome.arena or SharedArena.open(*welcome.arena) is None

    def _attach(self) -> None:
        """Exchange addresses and keys over the control connection; then there is a path."""
        if self._attaching:
            return
        try:
            ucx = self._ucx()
        except P2PKVError as e:
            self._without_ucx(str(e))
            return
        body = wire.Attach(ucx.engine.address, ucx.region.handle)
        calls = Calls([Request("", Kind.ATTACH, body)], asyncio.get_running_loop())
        calls.future.add_done_callback(lambda _: self._take_attached(ucx, calls.answers[0]))
        self._attaching = self._send_control(Call(calls, 0))

    def _take_attached(self, ucx: AsyncUcx, answer: Answer | None) -> None:
        self._attaching = False
        if self._closed:
            return
        if not isinstance(answer, Reply) or answer.kind != Kind.ATTACHED:
            self._without_ucx("the node did not answer to ATTACH")
            return
        try:
            reads = self._config.ucx_reads
            self._attached = RemoteArena(ucx, self.link.endpoint, answer.body, reads)
        except P2PKVError as e:
            self._without_ucx(str(e))
            return
        self._connect()

    def _without_ucx(self, why: str) -> None:
        log.warning("%s: no UCX for now: %s", self.link.endpoint, why)
        self._no_ucx_before = monotonic() + NO_UCX_NS
        if self._config.path == "ucx":
            calls, self.backlog = self.backlog, deque()
            for call in calls:
                call.answer(Lost(f"path = 'ucx': {why}"))
        else:
            self._send_backlog()

    def path_ready(self) -> None:
        if self.path is not None and self.path.arena is not None:
            self._published.add(self._to, self.path.arena)
        self._send_backlog()

    def path_freed(self) -> None:
        path = self.path
        if path is not None and path.failures >= UCX_FAILURES_MAX and self._config.path == "auto":
            self._without_ucx(f"{path.failures} failures, one after the other")
            path.forgo_ucx()
            path.failures = 0
        if self.backlog:
            self._send_backlog()

    def path_lost(self, path: AsyncPath) -> None:
        self.path = None
        self._published.prune()
        if self._closed:
            again = False
        elif path.proven and not path.refused:
            again = True
        else:
            again = not path.unreachable and self._begin_again()
            if not again:
                self._no_data_before = monotonic() + NO_DATA_NS
        for call, reply in path.refused:
            if again and not call.request.unsure:
                call.request.sent, call.request.id = False, 0
                self.backlog.append(call)
            else:
                call.answer(reply)
        self._send_backlog()

    def _begin_again(self) -> bool:
        """The peer does not know the session, or not the token that we have."""
        closed = self.link.closed
        begun = self.link.begin_again()
        if begun and closed:
            self._listen()
        self._waiters[0].poke()
        return begun

    # -- ending

    def give_up(self, calls: Calls) -> None:
        """They ended without all answers. A payload may still be queued in the control socket."""
        unsent = [call for call in self.backlog if call.belongs_to(calls)]
        self.backlog = deque(call for call in self.backlog if not call.belongs_to(calls))
        for call in unsent:
            call.answer(self.link.silence() if self.path is None else _LATE)
        left = [i for i, call in self.waiting.items() if call.belongs_to(calls)]
        silence = self.link.silence() if left else _LATE
        payload = any(self.waiting[i].request.payload for i in left)
        for i in left:
            self.waiting.pop(i).answer(silence)
        if payload:
            self._lose(Lost("a request with a payload ended early"))
        elif not self.link.closed:
            self._waiters[0].poke()  # ``silence`` may have taken what the monitor had to say
        if self.path is not None:
            self.path.give_up(calls, _LATE)
        self._send_backlog()

    def _close_waiters(self) -> None:
        for waiter in self._waiters:
            waiter.close()

    def close(self) -> None:
        self._closed = True
        self._close_waiters()
        self.link.leave()
        self._end_all(_CLOSED)
        if self.path is not None:
            self.path.lose(_CLOSED.reason)
        if self._attached is not None:
            self._attached.close()


class AsyncDriver:
    """Runs operations on an event loop. ``local`` answers what is meant for ``member`` itself."""

    def __init__(
        self,
        config: ClientConfig,
        router: Router,
        context: zmq.Context[Any] | None = None,
        member: Member | None = None,
        local: Local | None = None,
        find: Callable[[float], list[str]] | None = None,
        engine: UcxEngine | None = None,
    ) -> None:
        self._config = config
        self._router = router
        self._table = router.table
        self._own_context = context is None
        self._context = context or new_context()
        self._hello = wire.Hello(config.cluster, member)
        self._member = member
        client_id = new_client_id(NODE if member else b"a")
        self._session = ClientSession(client_id)
        self._ring_session = ClientSession(client_id)
        self._abandoned = Abandoned(router)
        self._published = router.published = Published(OFF_LOOP_MIN)
        self._local = local
        self._find = find
        self._finding: asyncio.Task[Found] | None = None
        self._peers: dict[Peer, _Peer] = {}
        self._threads: ThreadPoolExecutor | None = None
        self._engine = engine
        self._ucx: AsyncUcx | None = None
        self._pid = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None
        """On which its connections are, and the thread that ran it."""
        self._thread = 0
        self.closed = False

    def _be_here(self) -> asyncio.AbstractEventLoop:
        """The running loop, on which connections are from now on. Those of another one, which has
        ended, are none any more. Raises RuntimeError while that runs."""
        loop = asyncio.get_running_loop()
        if loop is self._loop:
            return loop
        if self._loop is not None:
            if self._loop.is_running():
                raise RuntimeError(
                    "this client belongs to another event loop, which is running: make an "
                    "AsyncClient on each"
                )
            self._leave_peers()
            self._finding = self._ucx = None
            self._session, self._ring_session = self._session.anew(), self._ring_session.anew()
        self._loop, self._thread = loop, threading.get_ident()
        return loop

    @property
    def paths_broken(self) -> int:
        """Peers to which there is no data connection although one is wanted."""
        return sum(peer.path_broken for peer in self._peers.values())

    async def run(self, operation: Operation[T]) -> T:
        """Run an operation to its end. Raises what it raises, ClosedClient, ForkedClient."""
        if os.getpid() != self._pid:
            raise ForkedClient(
                "this client was made in another process, and its sockets cannot be shared: "
                "make a new AsyncClient after the fork"
            )
        if self.closed:
            raise ClosedClient("the client is closed")
        self._be_here()
        abandoned, session, ordered = self._abandoned, self._session.id, False
        try:
            effect: Effect = operation.send(None)
            while True:
                if abandoned and not ordered:
                    operation, ordered = in_order(operation, session, abandoned, effect), True
                    effect = operation.send(None)
                try:
                    result = await self._carry_out(effect)
                except P2PKVError as e:
                    effect = operation.throw(e)
                    continue
                except BaseException:
                    abandoned.add(effect, session)
                    raise
                if type(effect) is Exchange and note_lost(effect.requests, result) and not ordered:
                    operation = in_order(operation, session, abandoned, effect, result)
                    result, ordered = None, True
                effect = operation.send(result)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]
        finally:
            operation.close()

    async def _carry_out(self, effect: Effect) -> Any:
        if isinstance(effect, Exchange):
            return await self.exchange(effect.requests, effect.deadline_ns)
        if isinstance(effect, Pause):
            await asyncio.sleep(effect.duration_ns / 1e9)
            return None
        return await self._rediscover(effect.deadline_ns)

    async def _rediscover(self, deadline_ns: int) -> Found:
        left = discovery.seconds_until(deadline_ns)
        if self._find is not None:
            return self._find(left)
        if self._finding is None or self._finding.done():  # one search serves all calls
            self._finding = asyncio.create_task(discovery.find(self._config, deadline_ns))
        finding = self._finding
        done, _ = await asyncio.wait({finding}, timeout=left)
        if done and not finding.cancelled():
            return finding.result()
        return discovery.too_late(self._config)

    async def exchange(self, requests: Sequence[Request], deadline_ns: int) -> list[Answer]:
        """Send all requests, credit permitting, and wait for the answers. Raises ClosedClient."""
        if self.closed:
            raise ClosedClient("the client is closed")
        loop = self._be_here()
        if self._table is not self._router.table:
            self._follow_ring()
        calls = Calls(requests, loop, deadline_ns)
        used: set[_Peer] = set()
        for index, request in enumerate(requests):
            self._submit(calls, index, request, used)
            if calls.future.done():  # perhaps by an error that says that nothing was sent
                break
        if calls.left:
            await self._wait(calls, used, deadline_ns, loop)
        return [a if a is not None else _LATE for a in calls.answers]

    def post(self, request: Request, told: Callable[[Answer], object]) -> Posted:
        """Send one request to a peer, and call ``told`` once with what came of it, maybe at once.

        For many small ones: no task waits. There is no deadline but ``give_up``.
        """
        posted = Posted(request, told)
        peer = self._peers.get(request.to)
        path = None if peer is None else peer.free_path
        if path is not None:
            path.post(Call(posted, 0))
        elif self.closed:
            posted.answer(0, _CLOSED)
        else:
            self._submit(posted, 0, request, set())
        return posted

    def give_up(self, posted: Posted) -> None:
        """Wait no longer for the answer: it is told to be lost, if it has not come."""
        peer = self._peers.get(posted.requests[0].to)
        if peer is not None:
            peer.give_up(posted)
        posted.answer(0, _LATE)

    def _submit(self, calls: Calls, index: int, request: Request, used: set[_Peer]) -> None:
        if self._local is not None and request.to == self._member:
            self._local(request, partial(calls.answer, index))
            return
        try:
            peer = self._peer(request.to)
            if peer is None:
                calls.answer(index, Lost(f"no address of {request.to} is known"))
                return
            used.add(peer)
            peer.submit(Call(calls, index))
        except ConfigError as e:
            calls.answer(index, Lost(str(e)))
        except TooManyOpenFiles as e:
            if self._member is not None or any(other.sent for other in calls.requests):
                calls.answer(index, Lost(str(e)))
            else:
                calls.fail(e)

    async def _wait(
        self,
        calls: Calls,
        used: set[_Peer],
        deadline_ns: int,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        left = max((deadline_ns - monotonic()) / 1e9, 0.0)
        timer = loop.call_later(left, _finish, calls.future)
        try:
            await calls.future
        finally:
            timer.cancel()
            if calls.left:
                for peer in used:
                    peer.give_up(calls)
            calls.ended = True
            if calls.copies:
                await calls.settled()

    def shares_memory(self, to: Peer) -> bool:
        """Whether the peer is known to be on this host, each able to map the other's memory."""
        peer = self._peers.get(to)
        path = None if peer is None else peer.path
        return path is not None and path.ready and path.arena is not None

    def sent_to(self, to: Peer) -> tuple[int, int]:
        """Bytes that were queued for a peer on its data connection, and how many have arrived."""
        peer = self._peers.get(to)
        path = None if peer is None else peer.path
        if path is None or path.closed:
            return 0, 0
        return path.queued_total, path.arrived_total

    def heard_ns(self, to: Peer) -> int:
        """When something last came from a peer, if only a part of an answer; 0: nothing has."""
        peer = self._peers.get(to)
        if peer is None:
            return 0
        return max(peer.link.heard_ns, 0 if peer.path is None else peer.path.heard_ns)

    def _peer(self, to: Peer) -> _Peer | None:
        peer = self._peers.get(to)
        if peer is None:
            endpoint = self._router.endpoint(to)
            if endpoint is None:
                return None
            self._forget_old_members()
            ring = isinstance(to, str)
            session = self._ring_session if ring else self._session
            link = Link(
                self._context,
                endpoint,
                session,
                self._hello,
                self._config.limits,
                self._router.welcomed,
            )
            data = not ring and self._config.path != "zmq"
            peer = self._peers[to] = _Peer(
                to,
                link,
                session,
                self._config,
                data,
                self._off_loop,
                self._published,
                self._ucx_of_all,
            )
        return peer

    def _follow_ring(self) -> None:
        self._table = self._router.table
        for to, peer in list(self._peers.items()):
            if self._router.moved(to, peer.link.endpoint):
                self._peers.pop(to).close()

    def _forget_old_members(self) -> None:
        table = self._router.table
        for to, peer in list(self._peers.items()):
            old = isinstance(to, str) or (table is not None and to not in table.endpoints)
            if old and peer.idle:
                self._peers.pop(to).close()

    def _off_loop(self, job: Callable[[], None]) -> asyncio.Future[None]:
        """Run a copy on a thread. Not on the loop's own pool: the program may have filled it."""
        if self._threads is None:
            self._threads = ThreadPoolExecutor(COPY_THREADS, thread_name_prefix="p2pkv-copy")
        return asyncio.get_running_loop().run_in_executor(self._threads, job)

    def _ucx_of_all(self) -> AsyncUcx:
        """Raises P2PKVError where there is none."""
        if self._ucx is None:
            if self._engine is None and self._member is not None:
                raise UcxUnavailable("this node does without (its configuration: ucx)")
            own = self._engine is None
            options = ucx_library.options_for(self._config.path)
            engine = self._engine or UcxEngine(UcxConfig(options=options))
            self._ucx = AsyncUcx(engine, own)
        if self._ucx.spent:
            raise Unreachable("no memory is left for UCX after failures: make a new client")
        return self._ucx

    async def aclose(self) -> None:
        """As ``close``, and wait until UCX has let go of all memory."""
        self.close()
        ucx, self._ucx = self._ucx, None
        if ucx is not None:
            await ucx.close()

    def close(self) -> None:
        if not self._let_go():
            return
        if self._own_context:
            self._context.term()

    def drop(self) -> None:
        """As ``close``, from any thread, and without waiting: nobody uses it any more."""
        loop = self._loop
        if loop is not None and not loop.is_closed() and self._thread != threading.get_ident():
            with suppress(RuntimeError):  # closed this moment
                loop.call_soon_threadsafe(self._drop)
                return
        self._drop()

    def _drop(self) -> None:
        if self._let_go() and self._own_context:
            aside(self._context.term)

    def _let_go(self) -> bool:
        """Close all connections. False: they are closed, or those of another process."""
        if self.closed or os.getpid() != self._pid:
            return False
        self.closed = True
        self._published.clear()
        if self._finding is not None:
            self._finding.cancel()
        self._leave_peers()
        if self._threads is not None:
            self._threads.shutdown(wait=False)
        return True

    def _leave_peers(self) -> None:
        for peer in self._peers.values():
            peer.close()
        self._peers.clear()


def _finish(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


__all__ = ["AsyncDriver"]
