"""The RDMA transfer engine: batched one-sided reads and writes over UCX.

A node serves its memory through a ``UcxEngine``, and a program can use an engine to transfer its
own buffers. Batches use the same transfer code as stored values; ``p2pkv.transport.rdma`` gives an
overview of that code.

An engine is one UCX worker on the running event loop, usually with its own UCX context. Call
``register`` to make memory accessible, and send the engine's ``address`` and the region's
``handle`` to the peer over a trusted channel. Pass the peer's address to ``connect`` and its handle
to ``attach``. Then ``write`` and ``read`` each transfer one batch. A batch is a list of *pieces*,
each with a local address, a remote region's key, a remote address, and a length in bytes:

    engine = UcxEngine(UcxConfig())
    region = engine.register(arena)                       # region.handle goes to the peer
    peer = engine.connect(address, "node-3")              # its engine.address
    remote = peer.attach(handle)
    await engine.write(peer, [(region.address, remote.key, remote.address, 4096)])
    await engine.close()

A batch is posted a few megabytes at a time while the loop runs. It fails as a whole, with an error
that names the peer. A failure closes the connection to that peer (its *endpoint*), which also fails
the other batches to that peer. The next batch creates a new endpoint. A timeout or a cancellation
closes the endpoint too, because UCX has no other way to stop a memory access.

A transfer completes when UCX has released its memory. If UCX does not release an aborted transfer's
memory within ``drain_timeout_s``, the transfer ends anyway and an error is logged. Unless it was
cancelled, it then raises TransferTimeout with ``memory_in_use`` set. In both cases the engine keeps
the registered buffer alive, even if the program drops the engine, and ``UcxRegion.close`` raises
Conflict until UCX has released it. Free memory that you registered by its address only after its
region or its engine is closed.

After a failed write, the contents of the peer's target memory are undefined. Pieces and batches
arrive in any order, so await a write before you post one that depends on it.

Without RDMA hardware, ``read`` is emulated: it is slow, and the peer's event loop must be running.
``engine.pull_works`` is then False, and the peer that holds the data should ``write`` it instead.
Over TCP, a process that dies during a transfer can crash its peer.

Use all objects on the event loop's thread. Only ``register`` and ``UcxRegion.close`` are
thread-safe. For regions of gigabytes, call these two through ``asyncio.to_thread``.

So that it can register GPU memory at any time, an engine with its own context lets UCX initialize
CUDA. To fork GPU workers afterwards, set ``UCX_MODULES=^cuda,gda`` in the parent alone.

A restarted peer has a new address, so close the old ``Peer`` and connect again. Before closing a
region, its owner must ensure that no peer has a transfer into it in flight.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import threading
from array import array
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec import Meta as Limit

from p2pkv._native.library import array_of, ffi
from p2pkv.config import Positive, replace
from p2pkv.errors import (
    ClosedClient,
    ConfigError,
    Conflict,
    InvalidArgument,
    OutOfMemory,
    Stalled,
    TooLarge,
)
from p2pkv.transport.rdma import cuda_modules
from p2pkv.transport.rdma.routes import reason_of
from p2pkv.transport.rdma.ucx_errors import VERBS, PeerLost, TransferTimeout
from p2pkv.transport.rdma.ucx_handles import (
    ADDRESS_BYTES_MAX,
    RegionHandle,
    pack_address,
    unpack_address,
    unpack_region,
)
from p2pkv.transport.rdma.ucx_library import (
    UcxFacts,
    UcxUnavailable,
    available,
    doctor,
    extension,
    opened,
    say,
)
from p2pkv.transport.rdma.ucx_memory import CHUNK_BYTES, UcxContext, UcxRegion

if TYPE_CHECKING:
    from typing_extensions import Buffer

log = logging.getLogger(__name__)

Region = UcxRegion
"""Released versions export the class under this name."""

_open_engines: set[UcxEngine] = set()
"""Keeps each engine's registered buffers alive until its UCX worker is destroyed. A NIC may still
access them after a transfer was cancelled and the event loop has ended."""


class UcxConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of one UCX engine."""

    options: dict[str, str] = {}
    """UCX options, without the ``UCX_`` prefix: ``{"TLS": "rc", "NET_DEVICES": "mlx5_0:1"}``. They
    override the environment."""
    timeout_s: Positive = 10.0
    """The default timeout of a batch."""
    chunk_bytes: Annotated[int, Limit(ge=4096)] = CHUNK_BYTES
    """Memory is registered in chunks of at most this size, so that an error can name the chunk that
    failed, and no NIC has to register a whole arena as one region."""
    pieces_max: Annotated[int, Limit(ge=1, le=1 << 20)] = 16384
    """The maximum number of pieces in one batch."""
    batches_max: Annotated[int, Limit(ge=1, le=1 << 20)] = 1024
    """The maximum number of batches in flight, across all peers."""
    peers_max: Annotated[int, Limit(ge=1, le=1 << 20)] = 16384
    regions_per_peer_max: Annotated[int, Limit(ge=1, le=1 << 16)] = 256
    spin_us: Annotated[float, Limit(ge=0, le=1000)] = 20.0
    """A batch that was just posted is polled for this long before the engine sleeps."""
    budget_us: Annotated[float, Limit(ge=10, le=100_000)] = 500.0
    """The engine yields to the event loop's other tasks after working for this long."""
    drain_timeout_s: Positive = 2.0
    """How long UCX may take to release the memory of an aborted transfer."""

    def __post_init__(self) -> None:
        for name, value in self.options.items():
            if "\0" in name + value:
                raise ConfigError(f"options: {name!r} = {value!r}: must not contain NUL")


class Busy(Stalled):
    """Raised when the configured maximum number of batches is already in flight."""


class UcxEngine:
    """A UCX worker on an asyncio event loop. The module documentation has an example.

    The constructor raises UcxUnavailable or ConfigError.
    """

    def __init__(
        self,
        config: UcxConfig | None = None,
        loop: asyncio.AbstractEventLoop | None = None,
        context: UcxContext | None = None,
        *,
        _mover: Any = None,
    ) -> None:
        """Opens the engine on ``loop``, or on the running one.

        If you pass ``loop``, you must ensure that only one thread at a time uses the engine. If you
        pass ``context``, the engine shares the context's options and registered memory, and closing
        the engine leaves them unchanged.
        """
        self.config = replace(config or UcxConfig())
        self._loop = loop or asyncio.get_running_loop()
        self._thread = None if loop else threading.get_ident()
        self._ffi, self._lib = extension()
        self._owns_context = context is None
        if context is None:
            # Peers hold this engine's address, so its context cannot be replaced for a GPU later.
            cuda_modules.load()
        self._context = context or UcxContext(self.config.options, self.config.chunk_bytes)
        self._native: Any = None
        try:
            create = self._lib.p2pkv_ucx_mover_open_on_loop
            self._native = _mover or opened(create, self._context.native)
            self._ucx_worker = self._lib.p2pkv_ucx_mover_engine(self._native)
            self._address = self._worker_address()
        except BaseException:
            self._free(self._native)
            raise
        self.transports = self._context.transports
        """The ``transport/device`` names that UCX may use."""
        self.pull_works = self._context.has_rdma
        """True if hardware performs ``read``. Otherwise, have the peer ``write`` the data."""
        self._numbers = itertools.count(1)
        self._peers: set[Peer] = set()
        self._transfers: dict[int, Transfer] = {}
        self._closing = False
        self._progress_is_due = False
        self._status = self._ffi.new("int *")
        self._piece = self._ffi.new("size_t *")
        self._fd = self._lib.p2pkv_ucx_engine_event_fd(self._ucx_worker)
        self._loop.add_reader(self._fd, self._progress)
        self._progress_soon()  # arms the descriptor
        _open_engines.add(self)

    @classmethod
    async def open_on(cls, context: UcxContext) -> UcxEngine:
        """Opens an engine on a context, creating its UCX worker on another thread, as that is slow.

        If the call is cancelled, the UCX worker is never freed.
        """
        create = extension()[1].p2pkv_ucx_mover_open_on_loop
        return cls(context=context, _mover=await asyncio.to_thread(opened, create, context.native))

    # -- memory

    def register(self, memory: Buffer | tuple[int, int, str]) -> UcxRegion:
        """Makes memory accessible to peers and usable in batches. Thread-safe.

        ``memory`` is either a writable contiguous buffer, which the engine keeps alive until the
        region is closed, or the ``(address, length, device)`` of memory that the caller keeps
        alive. ``device`` is "host", "cuda", "rocm", or "" to let UCX detect it.

        Raises InvalidArgument, TooLarge, Conflict if the memory overlaps another region, or
        OutOfMemory if it cannot be registered.
        """
        self._check_open()
        return self._context.regions.register(memory)

    # -- peers

    @property
    def address(self) -> bytes:
        """Returns this engine's address, for the peer's ``connect``."""
        return self._address

    def _worker_address(self) -> bytes:
        out, length = self._ffi.new("uint8_t[]", ADDRESS_BYTES_MAX), self._ffi.new("size_t *")
        error = self._lib.p2pkv_ucx_engine_address(self._ucx_worker, out, ADDRESS_BYTES_MAX, length)
        if error != 0:
            raise UcxUnavailable(f"no UCX worker address: {say(error)}")
        return pack_address(bytes(self._ffi.buffer(out, length[0])))

    def connect(self, address: bytes, name: str) -> Peer:
        """Returns a Peer for the engine with this ``address``. ``name`` identifies it in errors.

        A peer that was restarted has a new address and needs a new Peer. Raises ProtocolError,
        TooLarge.
        """
        self._check()
        if len(self._peers) >= self.config.peers_max:
            raise TooLarge(
                f"peer {name!r}: the limit peers_max = {self.config.peers_max} is reached"
            )
        peer = Peer(self, name, unpack_address(address))
        self._peers.add(peer)
        return peer

    def _open_link(self, peer: Peer) -> Link:
        link = Link(peer)
        error = self._lib.p2pkv_ucx_route_open(self._native, link.address, peer._address)
        if error != 0:
            raise PeerLost(peer.name, f"no endpoint: {say(error)}")
        peer._last_link = link
        for remote in peer._remotes.values():
            self._attach(link, remote)
        return link

    def _attach(self, link: Link, remote: RemoteRegion) -> None:
        handle = remote._handle
        error = self._lib.p2pkv_ucx_link_attach(
            link.route.link,
            remote.key,
            handle.address,
            handle.length,
            handle.chunk_length,
            handle.keys,
            self._ffi.from_buffer("uint64_t[]", handle.ends),
            len(handle.ends),
        )
        if error != 0:
            link.close(f"remote key of region {remote.key}: {say(error)}")
            raise PeerLost(link.peer.name, link.why)

    # -- batches

    def write(
        self,
        peer: Peer,
        pieces: Sequence[tuple[int, int, int, int]] | Buffer,
        timeout: float | None = None,
    ) -> Transfer:
        """Writes local memory to the peer. The transfer completes when the bytes have arrived.

        Each piece is ``(local address, remote region's key, remote address, length)``, and its
        local memory must be inside one registered region. ``pieces`` may also be one contiguous
        buffer of unsigned 64-bit integers, four per piece. ``timeout`` is in seconds.

        Raises InvalidArgument (a piece is invalid; nothing was sent), TooLarge, Busy. The transfer
        fails with PeerLost or TransferTimeout.
        """
        return self._post(peer, self._lib.P2PKV_UCX_WRITE, pieces, timeout)

    def read(
        self,
        peer: Peer,
        pieces: Sequence[tuple[int, int, int, int]] | Buffer,
        timeout: float | None = None,
    ) -> Transfer:
        """Reads the peer's memory into local memory, with pieces as for ``write``.

        See ``pull_works``.
        """
        return self._post(peer, self._lib.P2PKV_UCX_READ, pieces, timeout)

    def _post(self, peer: Peer, verb: int, pieces: Any, timeout: float | None) -> Transfer:
        self._check_peer(peer)
        numbers = _flat(pieces)
        count = len(numbers) // 4
        if count > self.config.pieces_max:
            raise TooLarge(f"pieces: {count} in a batch; at most {self.config.pieces_max}")
        if len(self._transfers) >= self.config.batches_max:
            raise Busy(
                f"{self.config.batches_max} batches are in flight, which is the limit batches_max"
            )
        link = peer._link or self._open_link(peer)
        transfer = Transfer(self._loop, link, verb, count, sum(numbers[3::4]))
        number = next(self._numbers)
        table = array_of(numbers, "p2pkv_ucx_piece[]", ffi=self._ffi)
        error = self._lib.p2pkv_ucx_job_start(link.address, verb, number, table, count, self._piece)
        if error != 0:
            raise self._refusal(peer, error, numbers)
        self._transfers[number] = link.transfers[number] = transfer
        transfer._timer = self._loop.call_later(
            self.config.timeout_s if timeout is None else timeout, transfer._expire
        )
        self._progress(int(self.config.spin_us * 1000))
        return transfer

    def _refusal(self, peer: Peer, error: int, numbers: Sequence[int]) -> Exception:
        lib, i = self._lib, self._piece[0]
        local, key, remote, length = numbers[4 * i : 4 * i + 4]
        reasons = {
            lib.P2PKV_UCX_EMPTY: "has no bytes",
            lib.P2PKV_UCX_NO_KEY: f"region {key} is not attached to peer {peer.name!r}",
            lib.P2PKV_UCX_NOT_LOCAL: f"{length} bytes at local address {local:#x} are not inside "
            "one registered region",
            lib.P2PKV_UCX_NOT_REMOTE: f"{length} bytes at remote address {remote:#x} are not "
            f"inside region {key} of peer {peer.name!r}",
        }
        if error not in reasons:
            return OutOfMemory(f"batch of {len(numbers) // 4} pieces: {say(error)}")
        return InvalidArgument(f"pieces[{i}]: {reasons[error]}")

    # -- progress

    def _progress_soon(self) -> None:
        if not self._progress_is_due and not self._closing:
            self._progress_is_due = True
            self._loop.call_soon(self._progress_due)

    def _progress_due(self) -> None:
        self._progress_is_due = False
        if self._native is not None:
            self._progress()

    def _progress(self, spin_ns: int = 0) -> bool:
        """Drives UCX progress and completes finished transfers. Returns True if work remains."""
        budget_ns = int(self.config.budget_us * 1000)
        outcome: int = self._lib.p2pkv_ucx_jobs_progress(self._native, spin_ns, budget_ns)
        if outcome < 0:
            log.error("cannot wait for UCX events; polling instead: %s", say(outcome))
            self._loop.call_later(0.01, self._progress_soon)
        while number := self._lib.p2pkv_ucx_job_take(self._native, self._status):
            transfer, status = self._transfers.pop(number), self._status[0]
            link = transfer._link
            del link.transfers[number]
            if status != 0:
                link.close(reason_of(link.route.status or status))
            transfer._end(status)
        for peer in self._peers:
            # Native code has taken this link down, and UCX may never complete its requests.
            if (last := peer._last_link) is not None and last.transfers and not last.route.up:
                last.close(reason_of(last.route.status))
        if outcome > 0:
            self._progress_soon()
        return outcome > 0

    # -- counters and shutdown

    def counts(self) -> dict[str, int]:
        """Returns the numbers of ``links``, ``batches``, ``regions`` and ``peers``."""
        self._check()
        return self._counts()

    def _counts(self) -> dict[str, int]:
        out = self._ffi.new("p2pkv_ucx_counts *")
        self._lib.p2pkv_ucx_engine_counts(self._ucx_worker, out)
        return {
            "links": out.links,
            "batches": len(self._transfers),
            "regions": out.regions,
            "peers": len(self._peers),
        }

    async def close(self) -> None:
        """Fails the transfers in flight with PeerLost, unregisters all memory and frees the engine.

        It takes about ``drain_timeout_s`` at most, plus the time to unregister memory. A second
        call does nothing.
        """
        if self._closing:
            return
        self._check()
        self._close_links()
        try:
            await self._drain()
        finally:  # also when this is cancelled
            self._loop.remove_reader(self._fd)
            native, self._native = self._native, None
            freed = self._loop.run_in_executor(None, self._free, native)
            self._forget()
        await asyncio.shield(freed)

    def abort(self) -> None:
        """Closes the engine immediately. Blocks the event loop while memory is unregistered."""
        if self._native is not None:
            self._close_links()
            native, self._native = self._native, None
            self._loop.remove_reader(self._fd)
            self._free(native)
            self._forget()

    def _close_links(self) -> None:
        self._closing = True
        for peer in self._peers:
            if peer._link is not None:
                peer._link.close("the engine was closed")

    def _free(self, native: Any) -> None:
        """Frees the UCX worker, and the context unless that is shared."""
        if native:
            self._lib.p2pkv_ucx_mover_close(native)
        if self._owns_context:
            self._context.close()
        _open_engines.discard(self)

    async def _drain(self) -> None:
        deadline = self._loop.time() + self.config.drain_timeout_s
        while self._native and self._counts()["links"] and self._loop.time() < deadline:
            has_more = self._progress()
            await asyncio.sleep(0 if has_more else 0.0005)

    def _forget(self) -> None:
        for transfer in self._transfers.values():
            transfer._abandon()
        self._transfers.clear()
        self._peers.clear()

    # -- checks

    def _check_open(self) -> None:
        if self._closing:
            raise ClosedClient("the UCX engine was closed")

    def _check(self) -> None:
        self._check_open()
        if self._thread not in (None, threading.get_ident()):
            raise InvalidArgument("a UCX engine may be used only on its event loop's thread")

    def _check_peer(self, peer: Peer) -> None:
        self._check()
        if peer.closed or peer._engine is not self:
            raise InvalidArgument(f"peer {peer.name!r} is closed or belongs to another engine")


def _flat(pieces: Any) -> memoryview[int]:
    """Returns the pieces as one array of four numbers each. Raises InvalidArgument."""
    try:
        if isinstance(pieces, list | tuple):
            numbers = memoryview(array("Q", itertools.chain.from_iterable(pieces)))
            is_valid = len(numbers) == 4 * len(pieces)
        else:
            view = memoryview(pieces)
            is_valid = view.format in ("Q", "L", "=Q", "<Q") and view.itemsize == 8
            numbers = view.cast("B").cast("Q")
            is_valid = is_valid and len(numbers) % 4 == 0
    except (TypeError, ValueError, OverflowError) as e:
        raise InvalidArgument(f"pieces: must be four unsigned 64-bit numbers each: {e}") from None
    if not is_valid or len(numbers) == 0:
        raise InvalidArgument("pieces: must be at least one, of four unsigned 64-bit numbers each")
    return numbers


# -- peers: endpoints, and batches in flight over them.


class RemoteRegion:
    """A peer's registered memory, returned by ``Peer.attach``. Pieces refer to it by ``key``."""

    __slots__ = ("_handle", "address", "key", "length")

    def __init__(self, key: int, handle: RegionHandle) -> None:
        self._handle = handle
        self.key = key
        """The region's number among those of the peer. It stays the same across reconnects."""
        self.address = handle.address
        self.length = handle.length


class Transfer(asyncio.Future[int]):
    """A batch in flight. Its result is the number of bytes moved.

    ``cancel`` closes the peer's endpoint. The transfer is cancelled when UCX has released its
    memory, or else after ``drain_timeout_s``, with the logged error `UCX still has its memory`.
    """

    __slots__ = ("_bytes", "_count", "_link", "_reason", "_timer", "_verb")

    def __init__(
        self, loop: asyncio.AbstractEventLoop, link: Link, verb: int, count: int, total: int
    ) -> None:
        super().__init__(loop=loop)
        self._link = link
        self._verb = verb
        self._count = count
        self._bytes = total
        self._reason: BaseException | None = None
        self._timer: asyncio.TimerHandle | None = None

    def cancel(self, msg: Any = None) -> bool:
        """Starts cancelling the transfer. Returns False if it is done already."""
        if self.done():
            return False
        self._give_up(asyncio.CancelledError() if msg is None else asyncio.CancelledError(msg))
        return True

    def __str__(self) -> str:
        return f"{VERBS[self._verb]} of {self._count} pieces, {self._bytes} bytes"

    def _expire(self) -> None:
        if not self.done():
            self._give_up(TransferTimeout(self._link.peer.name, f"{self}: timed out"))

    def _give_up(self, reason: BaseException) -> None:
        if self._reason is None or isinstance(reason, asyncio.CancelledError):
            self._reason = reason
        self._link.close(f"its endpoint was closed after a {VERBS[self._verb]} was abandoned")

    def _end(self, status: int) -> None:
        """Completes the future, once UCX has finished the transfer or it was abandoned."""
        if self._timer is not None:
            self._timer.cancel()
        if self.done():
            return
        if isinstance(self._reason, asyncio.CancelledError):
            super().cancel(*self._reason.args)
        elif status == 0 and self._reason is None:
            self.set_result(self._bytes)
        else:
            self.set_exception(self._reason or self._failure())

    def _failure(self) -> PeerLost:
        return PeerLost(self._link.peer.name, f"{self}: {self._link.why}")

    def _abandon(self) -> None:
        """Fails the transfer although UCX has not released its memory."""
        if self.done():
            return
        name = self._link.peer.name
        log.error(
            "peer %r: %s: the transfer failed, but UCX has not released its memory", name, self
        )
        self._reason = self._reason or TransferTimeout(name, f"{self}: {self._link.why}")
        if isinstance(self._reason, TransferTimeout):
            self._reason.memory_in_use = True
        self._end(0)


class Link:
    """The native state of one UCX endpoint. Native code marks it down if the endpoint fails."""

    __slots__ = ("address", "peer", "route", "transfers", "why")

    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        self.route = ffi.new("p2pkv_route *")
        self.address = int(ffi.cast("uintptr_t", self.route))
        self.transfers: dict[int, Transfer] = {}
        self.why = ""
        """The reason for which the link was closed, or "" before that."""

    def close(self, why: str) -> None:
        """Aborts the transfers in flight. The peer creates a new link when it is next used."""
        if self.why:
            return
        self.why, engine = why, self.peer._engine
        engine._lib.p2pkv_ucx_route_close(engine._native, self.address)
        if engine._loop.is_closed():  # Only ``abort`` gets here, and it frees everything next.
            return
        for transfer in self.transfers.values():
            engine._loop.call_later(engine.config.drain_timeout_s, transfer._abandon)
        engine._progress_soon()


class Peer:
    """A remote engine, returned by ``UcxEngine.connect``. The first batch creates its endpoint."""

    __slots__ = ("_address", "_engine", "_last_link", "_remotes", "closed", "name")

    def __init__(self, engine: UcxEngine, name: str, worker_address: bytes) -> None:
        self._engine = engine
        self._address = worker_address
        self._remotes: dict[int, RemoteRegion] = {}
        self._last_link: Link | None = None
        self.name = name
        self.closed = False

    @property
    def _link(self) -> Link | None:
        link = self._last_link
        return link if link is not None and link.route.up else None

    def attach(self, handle: bytes) -> RemoteRegion:
        """Returns the peer's region with this ``UcxRegion.handle``.

        Raises ProtocolError, TooLarge.
        """
        self._engine._check_peer(self)
        limit = self._engine.config.regions_per_peer_max
        if len(self._remotes) >= limit:
            raise TooLarge(
                f"peer {self.name!r}: the limit regions_per_peer_max = {limit} is reached"
            )
        key = next(k for k in range(limit) if k not in self._remotes)
        remote = RemoteRegion(key, unpack_region(handle))
        if self._link is not None:
            self._engine._attach(self._link, remote)
        self._remotes[key] = remote
        return remote

    def detach(self, remote: RemoteRegion) -> None:
        """Detaches a region. Raises Conflict while batches in flight use it."""
        self._engine._check_peer(self)
        if self._remotes.get(remote.key) is not remote:
            return
        lib, link = self._engine._lib, self._link
        if link is not None and (
            lib.p2pkv_ucx_link_detach(link.route.link, remote.key) == lib.P2PKV_UCX_IN_USE
        ):
            raise Conflict(f"peer {self.name!r}: batches in flight use region {remote.key}")
        del self._remotes[remote.key]

    @property
    def connected(self) -> bool:
        """Returns True if the peer has an endpoint at the moment."""
        return self._link is not None

    @property
    def transports(self) -> tuple[str, ...]:
        """Returns the ``transport/device`` names that the endpoint uses; none before UCX 1.15."""
        self._engine._check()
        if self._link is None:
            return ()
        out = self._engine._ffi.new("char[]", 4096)
        self._engine._lib.p2pkv_ucx_link_transports(self._link.route.link, out, 4096)
        return tuple(self._engine._ffi.string(out).decode().split())

    def close(self) -> None:
        """Closes the endpoint. Batches in flight fail with PeerLost."""
        if self.closed:
            return
        self._engine._check()
        self.closed = True
        self._engine._peers.discard(self)
        if self._link is not None:
            self._link.close("closed here")


__all__ = [
    "Busy",
    "Peer",
    "PeerLost",
    "Region",
    "RemoteRegion",
    "Transfer",
    "TransferTimeout",
    "UcxConfig",
    "UcxEngine",
    "UcxFacts",
    "UcxRegion",
    "UcxUnavailable",
    "available",
    "doctor",
]
