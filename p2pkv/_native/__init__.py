"""Bulk bytes in native code: copies, checksums and sockets, one call per batch, without the GIL.

A batch is a ``Pieces``: memory in any number of parts, taken as one run of bytes in their order.
A call holds its ``Pieces``, and they hold their buffers, which cannot be resized or unmapped
meanwhile.

Nothing that can happen on a socket is raised: transfers return ``(bytes, error)``, with bytes
counted from the start of the pieces, error 0 when all is done, else an errno, ETIMEDOUT at the
deadline, or CLOSED when the peer ended its side in good order; ``describe`` puts it in words. A
connection whose transfer failed is somewhere inside a message: close it. To interrupt a transfer
from another thread use ``shutdown`` on its socket, not ``close``. Deadlines are nanoseconds of
``clock.monotonic``.
"""

from __future__ import annotations

import os
from array import array
from collections.abc import Callable, Iterable, Sequence
from errno import EBADMSG, EFAULT, EINTR, ETIMEDOUT
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from p2pkv._native.library import builtin as builtin
from p2pkv._native.library import ffi as _ffi
from p2pkv._native.library import lib as _lib
from p2pkv.errors import InvalidArgument

if TYPE_CHECKING:
    from typing_extensions import Buffer

    Batch: TypeAlias = "Pieces | Sequence[Buffer]"

CLOSED: Final = 4096
"""Error of a receive: the peer closed the connection before the end."""

STREAMING_MIN: Final = 4 << 20
"""From here on a copy goes around the caches, which halves its traffic. Source and target together
are then more than a core's own cache holds, so that memory is what a plain copy waits for."""

_PLAIN: Final = _ffi.NULL

_of_buffers = builtin("p2pkv_pieces_of_buffers")
_of_places = builtin("p2pkv_pieces_of_places")
_free = builtin("p2pkv_pieces_free")
_buckets = builtin("p2pkv_py_buckets")


def buckets_of(keys: list[bytes], bucket_count: int) -> list[int]:
    """The bucket of each key, see ``ring.bucket_of``. Raises TypeError for what is no key."""
    buckets: list[int] = _buckets(keys, bucket_count)
    return buckets


def home_in(stem: bytes, homes: range, buckets: Iterable[int], bucket_count: int) -> int:
    """Returns the first of the homes whose tag lies in one of the buckets, or 0 if none does."""
    is_wanted = bytearray(bucket_count)
    for bucket in buckets:
        is_wanted[bucket] = True
    flags = _ffi.from_buffer(is_wanted)
    return int(_lib.p2pkv_home_in(stem, len(stem), homes.start, homes.stop, flags, bucket_count))


class Pieces:
    """Memory in parts, taken as one run of ``nbytes`` bytes. Not changed once made.

    Make it by ``sources``, ``targets`` or ``Region.pieces``.
    """

    __slots__ = ("_address", "_count", "_keep", "nbytes", "writable")

    def __init__(self, made: tuple[int, int], count: int, writable: bool, keep: object) -> None:
        self._address, self.nbytes = made
        self._count = count
        self._keep = keep
        self.writable = writable

    @classmethod
    def sources(cls, buffers: Sequence[Buffer]) -> Pieces:
        """Buffers to read from. Raises InvalidArgument unless each is one contiguous run."""
        return cls(_acquired(buffers, False), len(buffers), False, None)

    @classmethod
    def targets(cls, buffers: Sequence[Buffer]) -> Pieces:
        """Buffers to write to. Raises InvalidArgument also where one is read-only."""
        return cls(_acquired(buffers, True), len(buffers), True, None)

    def __len__(self) -> int:
        return self._count

    def __del__(self, free: Callable[[int], object] = _free) -> None:
        address = getattr(self, "_address", 0)
        if address:
            free(address)


class Region:
    """One buffer of which batches take parts by offset: an arena, or an engine's pool.

    Offsets and lengths may come from a peer: those that do not lie within are refused.
    """

    __slots__ = ("_address", "_hold", "nbytes", "writable")

    def __init__(self, buffer: Buffer) -> None:
        self._hold = _ffi.from_buffer(buffer)
        self._address = int(_ffi.cast("uintptr_t", self._hold))
        self.nbytes = len(self._hold)
        self.writable = not memoryview(buffer).readonly

    def pieces(self, offsets: Sequence[int], lengths: Sequence[int]) -> Pieces:
        """The parts at these offsets, which hold the buffer. Raises InvalidArgument."""
        made = _placed(self._address, self.nbytes, offsets, lengths)
        return Pieces(made, len(offsets), self.writable, self._hold)


def copy(
    targets: Batch, sources: Batch, *, threads: int = 1, streaming_min: int = STREAMING_MIN
) -> None:
    """Copies the sources' run of bytes over the targets'; the parts may be cut differently.

    Targets and sources must not overlap. ``threads``: at most so many, each with at least 4 MiB;
    more than one pays only where one core cannot use up the memory's bandwidth. ``streaming_min``:
    see STREAMING_MIN. Raises InvalidArgument, with nothing copied, for totals that differ and
    targets that are read-only.
    """
    into, out_of = _targets(targets), _sources(sources)
    error = _lib.p2pkv_copy(into._address, out_of._address, threads, streaming_min)
    if error:
        raise InvalidArgument(
            "copy: an address is 0"
            if error == EFAULT
            else f"copy: targets of {into.nbytes} bytes, sources of {out_of.nbytes}"
        )


def checksums(batch: Batch, sizes: Sequence[int], *, portable: bool = False) -> list[int]:
    """XXH3 (64 bits) of each of the values, of these sizes, that the pieces hold in a row.

    The pieces may be cut in any way. ``portable`` does without the CPU's vector instructions.
    Raises InvalidArgument if the sizes are not all that the pieces hold.
    """
    pieces = _sources(batch)
    lengths, sums = _sizes(sizes), array("Q", bytes(8 * len(sizes)))
    error = _lib.p2pkv_checksums(
        pieces._address,
        _ffi.from_buffer("uint64_t[]", lengths),
        len(lengths),
        _ffi.from_buffer("uint64_t[]", sums),
        portable,
    )
    if error:
        raise _refused("checksums", error, lengths, pieces)
    return sums.tolist()


def copy_checksums(
    targets: Batch, sources: Batch, sizes: Sequence[int], *, streaming_min: int = STREAMING_MIN
) -> list[int]:
    """``copy`` by one thread, and ``checksums`` of what the sources hold, in one pass."""
    into, out_of = _targets(targets), _sources(sources)
    lengths, sums = _sizes(sizes), array("Q", bytes(8 * len(sizes)))
    error = _lib.p2pkv_copy_checksums(
        into._address,
        out_of._address,
        _ffi.from_buffer("uint64_t[]", lengths),
        len(lengths),
        _ffi.from_buffer("uint64_t[]", sums),
        streaming_min,
    )
    if error:
        raise _refused("copy_checksums", error, lengths, into, out_of)
    return sums.tolist()


def rdma_pieces(local: Pieces, offsets: Sequence[int], sizes: Sequence[int]) -> memoryview:
    """Returns the ``p2pkv_rdma_piece`` of values that lie in a row in ``local``.

    ``offsets`` are their places in a node's arena. Raises InvalidArgument if the sizes are not all
    that the pieces hold.
    """
    places, lengths = _sizes(offsets), _sizes(sizes)
    if sum(lengths) != local.nbytes or len(places) != len(lengths):
        raise _refused("rdma_pieces", 0, lengths, local)
    out = array("Q", bytes(_ffi.sizeof("p2pkv_rdma_piece") * (len(local) + len(lengths))))
    count = _lib.p2pkv_rdma_pieces(
        local._address,
        _ffi.from_buffer("uint64_t[]", places),
        _ffi.from_buffer("uint64_t[]", lengths),
        len(lengths),
        _ffi.from_buffer("p2pkv_rdma_piece[]", out),
    )
    return memoryview(out)[: 3 * count]


def _sizes(sizes: Sequence[int]) -> array[int]:
    try:
        return array("Q", sizes)
    except (TypeError, OverflowError) as e:
        raise InvalidArgument(f"sizes: {e}") from e


def _refused(what: str, error: int, sizes: array[int], *batches: Pieces) -> InvalidArgument:
    if error == EFAULT:
        return InvalidArgument(f"{what}: an address is 0")
    held = " and ".join(str(pieces.nbytes) for pieces in batches)
    return InvalidArgument(f"{what}: sizes of {sum(sizes)} bytes together, pieces of {held}")


def send_all(
    fd: int, batch: Batch, deadline_ns: int, spin_ns: int = 0, start: int = 0, tls: Any = _PLAIN
) -> tuple[int, int]:
    """Sends everything from byte ``start`` on; ``(bytes, error)``.

    The socket may be in either mode. Before it sleeps it polls for ``spin_ns``. A deadline in the
    past allows what can be done without waiting. ``tls`` is the state of an encrypted connection.
    """
    pieces = _sources(batch)
    return _to_the_end(_lib.p2pkv_send_all, fd, tls, pieces, start, deadline_ns, spin_ns)


def recv_all(
    fd: int, batch: Batch, deadline_ns: int, spin_ns: int = 0, start: int = 0, tls: Any = _PLAIN
) -> tuple[int, int]:
    """Receives until the pieces are full; as ``send_all``."""
    pieces = _targets(batch)
    return _to_the_end(_lib.p2pkv_recv_all, fd, tls, pieces, start, deadline_ns, spin_ns)


def send_some(fd: int, batch: Batch, tls: Any = _PLAIN) -> int:
    """Sends up to a MiB without waiting. Returns the bytes sent, or the error, negative."""
    pieces = _sources(batch)
    sent: int = _lib.p2pkv_send_some(fd, tls, pieces._address, 0)
    return sent


def recv_some(fd: int, batch: Batch, start: int = 0, tls: Any = _PLAIN) -> int:
    """What is there, up to a MiB, without waiting: bytes received, or the error, negative."""
    pieces = _targets(batch)
    received: int = _lib.p2pkv_recv_some(fd, tls, pieces._address, start)
    return received


def poll_readable(fd: int, spin_ns: int) -> bool:
    """Whether something may be received from a socket within so long; the core is kept busy."""
    return bool(_lib.p2pkv_poll_readable(fd, spin_ns))


def describe(error: int) -> str:
    """An error of a transfer, of either sign, in words."""
    error = abs(error)
    if error == CLOSED:
        return "the peer closed the connection"
    if error == EBADMSG:
        return "TLS has refused bytes that were altered on their way"
    return "the deadline has passed" if error == ETIMEDOUT else os.strerror(error)


def _to_the_end(
    transfer: Callable[..., Any],
    fd: int,
    tls: Any,
    pieces: Pieces,
    start: int,
    deadline_ns: int,
    spin_ns: int,
) -> tuple[int, int]:
    """Goes on after each signal: its handler has run in between, and may have raised."""
    while True:
        made = transfer(fd, tls, pieces._address, start, deadline_ns, spin_ns)
        start, error = made.bytes, made.error
        if error != EINTR:
            return start, error


def _sources(batch: Batch) -> Pieces:
    return batch if isinstance(batch, Pieces) else Pieces.sources(batch)


def _targets(batch: Batch) -> Pieces:
    if not isinstance(batch, Pieces):
        return Pieces.targets(batch)
    if not batch.writable:
        raise InvalidArgument("targets: the pieces are read-only")
    return batch


def _acquired(buffers: Sequence[Buffer], writable: bool) -> tuple[int, int]:
    try:
        made: tuple[int, int] = _of_buffers(buffers, writable)
    except (BufferError, TypeError, ValueError, OverflowError) as e:
        raise InvalidArgument(_refusal(buffers, writable, e)) from e
    return made


def _refusal(buffers: Any, writable: bool, error: Exception) -> str:
    """Which buffer it is, and what is wrong with it."""
    if isinstance(buffers, Sequence):
        for i, buffer in enumerate(buffers):
            try:
                view = memoryview(buffer)
            except (BufferError, TypeError, ValueError) as e:
                return f"buffers[{i}]: {e}"
            if not view.c_contiguous:
                return f"buffers[{i}]: not contiguous"
            if writable and view.readonly:
                return f"buffers[{i}]: read-only, cannot be a target"
    return f"buffers: {error}"


def _placed(
    base: int, limit: int, offsets: Sequence[int], lengths: Sequence[int]
) -> tuple[int, int]:
    try:
        made: tuple[int, int] = _of_places(base, limit, offsets, lengths)
    except (IndexError, TypeError, ValueError, OverflowError) as e:
        raise InvalidArgument(f"addresses, lengths: {e}") from e
    return made
