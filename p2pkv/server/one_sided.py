"""UCX at a node: registers the arena for one-sided access, and keeps the workers that serve it.

Clients reach the arena by themselves. The node only hands out the capabilities, in answer to an
ATTACH on the control connection. A client of version 0.2 may send a PUSH instead of reading, and
the node then writes the values of its token into the client's memory.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from p2pkv.clock import MILLISECOND_NS, monotonic
from p2pkv.config import MiB
from p2pkv.errors import ConfigError, Conflict, OutOfMemory, P2PKVError, ProtocolError
from p2pkv.host.free_memory import headroom
from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import HEADER_BYTES
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.wire import Kind, Status
from p2pkv.server.answers import Frames, Handler
from p2pkv.server.sessions import Session, Sessions
from p2pkv.store.arena import Arena
from p2pkv.store.objects import Object
from p2pkv.store.store import Store
from p2pkv.transport.paths import Ability
from p2pkv.transport.rdma import ucx_library
from p2pkv.transport.rdma.routes import DRAIN_NS, PLACEHOLDER, Rdma, RdmaUse
from p2pkv.transport.rdma.ucx_handles import unpack_address
from p2pkv.transport.rdma.ucx_memory import UcxContext, UcxRegion
from p2pkv.transport.rdma.worker_rotation import WorkerRotation
from p2pkv.ucx_transfer import Peer, RemoteRegion, UcxEngine, UcxUnavailable

log = logging.getLogger("p2pkv.node")

WORKER_BYTES: Final = 24 * MiB
"""A worker pins up to about this much for each RDMA device."""
PUSHES_SINCE = (1, 14)
"""An older UCX aborts the process when an endpoint fails or is closed before it is connected. A
node with such a version therefore opens no endpoint towards a client."""
RETRY_S = 10.0
"""After a worker could not be created, the next attempt waits this long."""


class _Client(NamedTuple):
    """An attached session. ``target`` is None if the node never writes to the client's memory."""

    engine: UcxEngine
    target: tuple[Peer, RemoteRegion] | None


class Fabric:
    """The registered arena of a node, its UCX workers and their clients. ``open`` creates it."""

    def __init__(self, rdma: Rdma, engine: UcxEngine, region: UcxRegion) -> None:
        self.rdma = rdma
        self.ability = Ability.RDMA if engine.pull_works else Ability.TCP
        self.pushes_total = 0
        self.pushed_bytes_total = 0
        self.push_failures_total = 0
        self.workers_replaced_total = 0
        self._context = rdma.context()
        self._region = region
        self._clients: dict[bytes, _Client] = {}
        self._workers = WorkerRotation(engine)
        self._rotates = not _has_only_adapters(self._context)
        self._rotating: asyncio.Task[None] | None = None
        self._closing = asyncio.Event()
        version = ucx_library.load().version.split(".")
        self._may_push = tuple(map(int, version)) >= PUSHES_SINCE

    @classmethod
    async def open(cls, wanted: str, devices: tuple[str, ...], arena: Arena) -> Fabric | None:
        """Starts a worker and registers the arena, which is slow. Returns None without UCX.

        ``wanted`` and ``devices`` are the settings ``ucx`` and ``rdma_devices``. Raises ConfigError
        if ``wanted`` is "on" and UCX cannot be used.
        """
        use = RdmaUse.of(wanted, devices)
        if use is None:
            return None
        opening = asyncio.create_task(cls._open(use, arena))
        try:
            return await asyncio.shield(opening)
        except (P2PKVError, OSError) as e:
            if wanted == "on":
                raise ConfigError(f"ucx = 'on': {e}") from None
            log.warning("this node serves without RDMA, so other hosts use TCP: %s", e)
            return None
        except asyncio.CancelledError:  # A thread may still be working on the arena.
            with suppress(P2PKVError, OSError):
                await (await opening).close()
            raise

    @classmethod
    async def _open(cls, use: RdmaUse, arena: Arena) -> Fabric:
        context = await asyncio.to_thread(use.rdma.context)
        if context.has_rdma:
            # Pinning takes missing pages whatever the cgroup allows, and the kernel then kills the
            # node. The second worker is the one by which this node reads from others.
            _check_headroom(arena.size - arena.reserve.taken + 2 * _worker_bytes(context))
            await asyncio.to_thread(arena.reserve.take_all)
        elif not use.may_emulate:
            raise UcxUnavailable("UCX has no RDMA transport here; see `p2pkv doctor`")
        engine = await UcxEngine.open_on(context)
        try:
            # The region keeps the view, so the arena stays mapped for as long as it is registered.
            region = await asyncio.to_thread(context.regions.register, arena.view)
        except BaseException:
            await engine.close()
            raise
        return cls(use.rdma, engine, region)

    @property
    def clients(self) -> int:
        """The number of attached sessions."""
        return len(self._clients)

    @property
    def workers(self) -> int:
        """The number of workers that serve clients."""
        return 1 + len(self._workers.retired)

    def attach(self, session: Session, body: wire.Attach, hold_ms: int) -> wire.Attached:
        """Attaches a session, or attaches it again. Raises ProtocolError or TooLarge."""
        process = unpack_address(body.address)
        self._disconnect(session)
        engine = self._workers.attach(session.id, process, session.member is not None)
        self._clients[session.id] = _Client(engine, None)
        try:
            if self._may_push and not process.startswith(PLACEHOLDER):
                self._clients[session.id] = _Client(engine, _connect(engine, session, body))
        except BaseException:
            self.forget(session)
            raise
        self._rotate_soon()
        region = self._region
        return wire.Attached(
            engine.address, region.handle, region.length, hold_ms, engine.pull_works
        )

    def forget(self, session: Session) -> None:
        """Forgets the client of a session that has ended."""
        self._disconnect(session)
        self._workers.detach(session.id)
        self._rotate_soon()

    def _disconnect(self, session: Session) -> None:
        known = self._clients.pop(session.id, None)
        if known is not None and known.target is not None:
            known.target[0].close()

    # -- replacing workers

    def _rotate_soon(self) -> None:
        idle = self._rotating is None or self._rotating.done()
        if idle and self._rotates and (self._workers.retired or self._workers.wants_worker):
            self._rotating = asyncio.create_task(self._rotate(), name="p2pkv-ucx-workers")

    async def _rotate(self) -> None:
        """Destroys and creates workers, on other threads, until nothing is left to do."""
        warned = False
        while not self._closing.is_set():
            if unused := self._workers.take_unused():
                for engine in unused:
                    await engine.close()
            elif not self._workers.wants_worker:
                return
            elif why := await self._replace_worker():
                if not warned:
                    log.warning("the queue pairs of clients that have gone are not freed: %s", why)
                warned = True
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._closing.wait(), RETRY_S)

    async def _replace_worker(self) -> str:
        """Gives new clients a new worker. Returns why that has failed, or ""."""
        try:
            _check_headroom(_worker_bytes(self._context))
            engine = await UcxEngine.open_on(self._context)
        except P2PKVError as e:
            return str(e)
        self.workers_replaced_total += self._workers.replace(engine)
        return ""

    # -- pushing

    def push(
        self, session: Session, body: wire.Push, sessions: Sessions, store: Store, now: int
    ) -> Response | Deferred:
        """Writes a token's values into the client's memory, and answers once they are there.

        Raises ProtocolError for a malformed request, and Busy if the engine has too much to do.
        """
        known = self._clients.get(session.id)
        if known is not None and known.target is None:
            # After CONFLICT the client asks for the values again, and then gets them as payload.
            session.is_refused_pushes = True
        token = sessions.touch_token(session, body.token, now)
        if known is None or known.target is None or token is None:
            return _statuses(Status.CONFLICT)
        peer, remote = known.target
        pieces = self._pieces(body, token.items, remote)
        release = partial(store.release_batch, token.items)
        store.acquire_batch(token.items)
        try:
            transfer = known.engine.write(peer, pieces)
        except BaseException:
            release()
            raise
        answer = Deferred()
        transfer.add_done_callback(partial(self._pushed, answer, release))
        return answer

    def _pieces(
        self, body: wire.Push, items: Any, remote: RemoteRegion
    ) -> list[tuple[int, int, int, int]]:
        if not len(body.items) == len(body.starts) == len(body.sizes) == len(body.targets):
            raise ProtocolError("a push whose lists differ in length")
        base = self._region.address - HEADER_BYTES
        pieces = []
        for i, start, size, target in zip(
            body.items, body.starts, body.sizes, body.targets, strict=True
        ):
            item: Object | None = items[i] if i < len(items) else None
            if item is None or start + size > HEADER_BYTES + item.size:
                raise ProtocolError("a push of something that its token does not hold")
            if target + size > remote.length:
                raise ProtocolError("a push to outside of the client's memory")
            pieces.append((base + item.offset + start, remote.key, remote.address + target, size))
        return pieces

    def _pushed(
        self,
        answer: Deferred,
        release: Callable[[], None],
        transfer: asyncio.Future[int],
    ) -> None:
        release()
        self.pushes_total += 1
        failed = transfer.cancelled() or transfer.exception() is not None
        if failed:
            self.push_failures_total += 1
            if not transfer.cancelled():
                log.info("a push was not done: %s", transfer.exception())
        else:
            self.pushed_bytes_total += transfer.result()
        answer.complete(_statuses(Status.STALLED if failed else Status.OK))

    async def close(self) -> None:
        """Destroys the workers, which ends the clients' access, and unregisters the arena.

        The node's own reads from other nodes must have been ended or cancelled before.
        """
        self._closing.set()
        self._clients.clear()
        self._region.withdraw()
        try:
            if self._rotating is not None:
                await asyncio.shield(self._rotating)
        finally:
            for engine in (*self._workers.retired, self._workers.current):
                await engine.close()
            await self._unregister()

    async def _unregister(self) -> None:
        """Unregisters the arena as soon as the last cancelled transfer has let go of it."""
        deadline = monotonic() + 2 * DRAIN_NS
        while monotonic() < deadline:
            with suppress(Conflict):
                await asyncio.to_thread(self._region.close)
                return
            await asyncio.sleep(0.01)
        log.error("UCX has not let go of this node's memory, which stays pinned until it does")
        self.rdma.unregister(self._region)


class OneSided:
    """Answers the requests for one-sided access. ``fabric`` is None if the node has no UCX."""

    def __init__(self, fabric: Fabric | None, sessions: Sessions, store: Store) -> None:
        self._fabric = fabric
        self._sessions = sessions
        self._store = store

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        """The handlers of the requests that clients on other hosts send."""
        return {Kind.ATTACH: self._on_attach, Kind.PUSH: self._on_push}

    def _on_attach(self, session: Session, body: wire.Attach, frames: Frames, now: int) -> Response:
        if self._fabric is None or session.shared is not None:
            where = "this node has no UCX" if self._fabric is None else "on control connections"
            raise ProtocolError(f"ATTACH: {where}")
        hold_ms = max(1, self._sessions.hold_ns // MILLISECOND_NS)
        attached = self._fabric.attach(session, body, hold_ms)
        session.attach()
        return Kind.ATTACHED, attached, ()

    def _on_push(
        self, session: Session, body: wire.Push, frames: Frames, now: int
    ) -> Response | Deferred:
        if self._fabric is None or session.shared is None:
            where = "this node has no UCX" if self._fabric is None else "on data connections only"
            raise ProtocolError(f"PUSH: {where}")
        return self._fabric.push(session, body, self._sessions, self._store, now)


def _connect(engine: UcxEngine, session: Session, body: wire.Attach) -> tuple[Peer, RemoteRegion]:
    """Returns the client's engine and memory. No endpoint is opened before the first write."""
    peer = engine.connect(body.address, f"client {session.id.hex()}")
    try:
        return peer, peer.attach(body.region)
    except BaseException:
        peer.close()
        raise


def _worker_bytes(context: UcxContext) -> int:
    return WORKER_BYTES * len(ucx_library.devices_of(context.transports))


def _check_headroom(size: int) -> None:
    """Raises OutOfMemory unless this process may pin ``size`` more bytes."""
    if (left := headroom()) < size:
        raise OutOfMemory(
            f"RDMA would pin {size} more bytes, but the host or a memory cgroup leaves {left:.0f}: "
            "raise that limit, lower memory_limit_bytes, or name fewer rdma_devices"
        )


def _has_only_adapters(context: UcxContext) -> bool:
    """Returns True if all RDMA devices in use are hardware, on which UCX frees queue pairs itself.

    A device that the kernel emulates has no entry ``device``, which would be a link to its bus.
    """
    names = [device.partition(":")[0] for device in ucx_library.devices_of(context.transports)]
    return bool(names) and all((ucx_library.INFINIBAND / n / "device").exists() for n in names)


def _statuses(status: Status) -> Response:
    return Kind.STATUSES, wire.Statuses(bytes([status])), ()


__all__ = ["Fabric", "OneSided"]
