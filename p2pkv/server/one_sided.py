"""UCX at a node: registers the arena for one-sided access, and writes to clients' memory.

Clients reach the arena by themselves. The node only hands out the capabilities, in answer to an
ATTACH on the control connection. Where hardware does not do one-sided reads, a client sends a PUSH,
and the node writes the values of its token into the client's memory.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from p2pkv.clock import MILLISECOND_NS
from p2pkv.errors import ConfigError, P2PKVError, ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import HEADER_BYTES
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.wire import Kind, Status
from p2pkv.server.answers import Frames, Handler
from p2pkv.server.sessions import Session, Sessions
from p2pkv.store.arena import Arena
from p2pkv.store.objects import Object
from p2pkv.store.store import Store
from p2pkv.transport import ucx_library
from p2pkv.transport.paths import Ability
from p2pkv.transport.ucx_memory import UcxRegion
from p2pkv.ucx_transfer import Peer, RemoteRegion, UcxConfig, UcxEngine, UcxUnavailable

log = logging.getLogger("p2pkv.node")


class Fabric:
    """The UCX engine of a node, with the clients attached to it. ``open`` creates it."""

    def __init__(self, engine: UcxEngine, region: UcxRegion) -> None:
        self.engine = engine
        self.ability = Ability.RDMA if engine.pull_works else Ability.TCP
        self.pushes_total = 0
        self.pushed_bytes_total = 0
        self.push_failures_total = 0
        self._region = region
        self._clients: dict[bytes, tuple[Peer, RemoteRegion]] = {}

    @classmethod
    async def open(cls, wanted: str, arena: Arena) -> Fabric | None:
        """Starts an engine and registers the arena, which is slow. Returns None without UCX.

        ``wanted`` is ``NodeConfig.ucx``. Raises ConfigError if it is "on" and UCX cannot be used.
        """
        if wanted == "off" or (wanted == "auto" and not ucx_library.rdma_devices()):
            return None
        try:
            engine = UcxEngine(UcxConfig(options=ucx_library.options_for(wanted)))
        except UcxUnavailable as e:
            _without(wanted, e)
            return None
        if wanted == "auto" and not engine.pull_works:
            await engine.close()
            _without(wanted, "UCX has no RDMA transport here (see `p2pkv doctor`)")
            return None
        place = (arena.address, arena.size, "host")
        try:
            if engine.pull_works:
                # Registering would take the missing pages whatever the cgroup allows.
                await asyncio.to_thread(arena.reserve.take_all)
            return cls(engine, await asyncio.to_thread(engine.register, place))
        except (P2PKVError, OSError) as e:
            await engine.close()
            _without(wanted, e)
            return None
        except BaseException:
            await engine.close()
            raise

    @property
    def clients(self) -> int:
        """The number of attached clients, whose memory may be written to."""
        return len(self._clients)

    def attach(self, session: Session, body: wire.Attach, hold_ms: int) -> wire.Attached:
        """Connects to a client's engine, replacing its former one. Raises ProtocolError."""
        self.forget(session)
        peer = self.engine.connect(body.address, f"client {session.id.hex()}")
        try:
            self._clients[session.id] = peer, peer.attach(body.region)
        except BaseException:
            peer.close()
            raise
        region = self._region
        return wire.Attached(
            self.engine.address, region.handle, region.length, hold_ms, self.engine.pull_works
        )

    def forget(self, session: Session) -> None:
        """Disconnects from the client of a session that has ended."""
        known = self._clients.pop(session.id, None)
        if known is not None:
            known[0].close()

    def push(
        self, session: Session, body: wire.Push, sessions: Sessions, store: Store, now: int
    ) -> Response | Deferred:
        """Writes a token's values into the client's memory, and answers once they are there.

        Raises ProtocolError for a malformed request, and Busy if the engine has too much to do.
        """
        known = self._clients.get(session.id)
        token = sessions.touch_token(session, body.token, now)
        if known is None or token is None:
            return _statuses(Status.CONFLICT)
        peer, remote = known
        pieces = self._pieces(body, token.items, remote)
        release = partial(store.release_batch, token.items)
        store.acquire_batch(token.items)
        try:
            transfer = self.engine.write(peer, pieces)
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
        """Unregisters the arena, and ends the transfers that are under way."""
        self._clients.clear()
        await self.engine.close()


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


def _without(wanted: str, reason: object) -> None:
    if wanted == "on":
        raise ConfigError(f"ucx = 'on': {reason}") from None
    log.warning("no UCX, so other hosts use plain sockets: %s", reason)


def _statuses(status: Status) -> Response:
    return Kind.STATUSES, wire.Statuses(bytes([status])), ()


__all__ = ["Fabric", "OneSided"]
