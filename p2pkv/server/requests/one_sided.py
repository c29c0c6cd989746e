"""The node's side of RDMA: registers its memory for one-sided access, and runs the UCX workers.

Clients access that memory (the *arena*) directly. The node only hands out a worker's address and
the memory's handle, in response to an ATTACH request on the control connection. It never writes to
a client's memory.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from p2pkv.clock import monotonic
from p2pkv.config import MiB
from p2pkv.errors import ConfigError, Conflict, OutOfMemory, P2PKVError, ProtocolError
from p2pkv.host.free_memory import headroom
from p2pkv.host.thread_jobs import to_the_end
from p2pkv.protocol import wire
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Kind
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.store.arena import Arena
from p2pkv.transport.paths import Ability
from p2pkv.transport.rdma import ucx_library
from p2pkv.transport.rdma.routes import DRAIN_NS, Rdma, RdmaUse
from p2pkv.transport.rdma.ucx_handles import unpack_address
from p2pkv.transport.rdma.ucx_memory import UcxContext, UcxRegion
from p2pkv.transport.rdma.worker_rotation import UcxWorkerRotation
from p2pkv.ucx_transfer import UcxEngine, UcxUnavailable

log = logging.getLogger("p2pkv.node")

WORKER_BYTES: Final = 24 * MiB
"""A UCX worker locks up to about this much for each RDMA device."""
RETRY_S = 10.0
"""After a UCX worker could not be created, the next attempt waits this long."""


class Fabric:
    """The registered arena of a node, its UCX workers and their clients. ``open`` creates it."""

    def __init__(self, rdma: Rdma, engine: UcxEngine, region: UcxRegion) -> None:
        self.rdma = rdma
        self.ability = Ability.RDMA if engine.pull_works else Ability.TCP
        self.workers_replaced_total = 0
        self._context = rdma.context()
        self._region = region
        self._clients: dict[bytes, UcxEngine] = {}
        self._workers = UcxWorkerRotation(engine)
        self._rotates = not _has_only_adapters(self._context)
        self._rotating: asyncio.Task[None] | None = None
        self._closing = asyncio.Event()

    @classmethod
    async def open(cls, wanted: str, devices: tuple[str, ...], arena: Arena) -> Fabric | None:
        """Starts a UCX worker and registers the arena, which is slow. Returns None without UCX.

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
            # Registration faults in all missing pages regardless of the cgroup limit, which would
            # get the node OOM-killed, so check first. Two UCX workers are counted: one serves
            # clients, and one reads from other nodes.
            _check_headroom(arena.size - arena.reserve.taken + 2 * _worker_bytes(context))
            await to_the_end(arena.reserve.take_all)
        elif not use.may_emulate:
            raise UcxUnavailable("UCX has no RDMA transport here; see `p2pkv doctor`")
        engine = await UcxEngine.open_on(context)
        try:
            # The region keeps the view, so the arena stays mapped for as long as it is registered.
            region = await to_the_end(context.regions.register, arena.view)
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
        """The number of UCX workers that serve clients."""
        return 1 + len(self._workers.retired)

    def attach(self, session: Session, body: wire.Attach) -> wire.Attached:
        """Assigns a session to a UCX worker, and returns its address and the arena's handle.

        A session may attach repeatedly. Raises ProtocolError.
        """
        process = unpack_address(body.address)
        engine = self._workers.attach(session.id, process, session.member is not None)
        self._clients[session.id] = engine
        self._rotate_soon()
        region = self._region
        return wire.Attached(
            engine.address, region.handle, region.length, hold_ms=1, pull=engine.pull_works
        )

    def forget(self, session: Session) -> None:
        """Forgets the client of a session that has ended."""
        self._clients.pop(session.id, None)
        self._workers.detach(session.id)
        self._rotate_soon()

    # -- replacing UCX workers

    def _rotate_soon(self) -> None:
        idle = self._rotating is None or self._rotating.done()
        if idle and self._rotates and (self._workers.retired or self._workers.wants_worker):
            self._rotating = asyncio.create_task(self._rotate(), name="p2pkv-ucx-workers")

    async def _rotate(self) -> None:
        """Destroys unused UCX workers and creates replacements, off the event loop.

        This frees the queue pairs that departed clients leave behind.
        """
        warned = False
        while not self._closing.is_set():
            if unused := self._workers.take_unused():
                for engine in unused:
                    await engine.close()
            elif not self._workers.wants_worker:
                return
            elif why := await self._replace_worker():
                if not warned:
                    log.warning(
                        "cannot free the RDMA queue pairs of disconnected clients; retrying: %s",
                        why,
                    )
                warned = True
                with suppress(TimeoutError):
                    async with asyncio.timeout(RETRY_S):
                        await self._closing.wait()

    async def _replace_worker(self) -> str:
        """Gives new clients a new UCX worker. Returns why that has failed, or ""."""
        try:
            _check_headroom(_worker_bytes(self._context))
            engine = await UcxEngine.open_on(self._context)
        except P2PKVError as e:
            return str(e)
        self.workers_replaced_total += self._workers.replace(engine)
        return ""

    async def close(self) -> None:
        """Destroys the UCX workers, which ends the clients' access, and unregisters the arena.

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
        """Unregisters the arena as soon as the last cancelled transfer has released it."""
        deadline = monotonic() + 2 * DRAIN_NS
        while monotonic() < deadline:
            with suppress(Conflict):
                await asyncio.to_thread(self._region.close)
                return
            await asyncio.sleep(0.01)
        log.error("UCX has not released this node's memory, which stays pinned until it does")
        self.rdma.unregister(self._region)


class OneSided:
    """Handles the requests for one-sided access. ``fabric`` is None if the node has no UCX."""

    def __init__(self, fabric: Fabric | None) -> None:
        self._fabric = fabric

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        """The handlers of the requests that clients on other hosts send."""
        return {Kind.ATTACH: self._on_attach}

    def _on_attach(self, session: Session, body: wire.Attach, frames: Frames, now: int) -> Response:
        if self._fabric is None or session.shared is not None:
            where = (
                "this node has no UCX"
                if self._fabric is None
                else "allowed only on control connections"
            )
            raise ProtocolError(f"ATTACH: {where}")
        attached = self._fabric.attach(session, body)
        session.attach()
        return Kind.ATTACHED, attached, ()


def _worker_bytes(context: UcxContext) -> int:
    return WORKER_BYTES * len(ucx_library.devices_of(context.transports))


def _check_headroom(size: int) -> None:
    """Raises OutOfMemory unless this process may lock ``size`` more bytes."""
    if (left := headroom()) < size:
        raise OutOfMemory(
            f"RDMA would lock {size} more bytes, but the host or a cgroup has only {left:.0f} "
            "available: raise that limit, lower memory_limit_bytes, or list fewer rdma_devices"
        )


def _has_only_adapters(context: UcxContext) -> bool:
    """Returns True if all RDMA devices in use are hardware, on which UCX frees queue pairs itself.

    A software-emulated device has no ``device`` link to a bus in its sysfs directory.
    """
    names = [device.partition(":")[0] for device in ucx_library.devices_of(context.transports)]
    return bool(names) and all((ucx_library.INFINIBAND / n / "device").exists() for n in names)
