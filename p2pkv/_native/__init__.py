"""Native bulk copies, checksums and socket I/O, with one call per batch and without the GIL.

A batch is a ``Pieces``, a scatter-gather list whose parts are treated as one byte sequence, or a
sequence of buffers that the call converts to one. A call keeps its ``Pieces`` alive, and the
``Pieces`` hold their buffers, which cannot be resized or unmapped during the call.

Socket errors are returned, not raised. ``send_all`` and ``recv_all`` return ``(bytes, error)``,
where ``bytes`` counts from the start of the pieces. ``error`` is 0 on completion, ETIMEDOUT at the
deadline, CLOSED after an orderly close by the peer, or another errno; ``describe`` converts it to a
message. A failed transfer may leave its connection in the middle of a message, so close the
connection. After a timeout, you can instead resume with ``start=bytes``. To interrupt a transfer
from another thread use ``shutdown`` on its socket, not ``close``. Deadlines are nanoseconds of
``clock.monotonic``."""

from __future__ import annotations

import os
from array import array
from collections.abc import Callable, Iterable, Sequence
from errno import EBADMSG, EFAULT, EINTR, ETIMEDOUT
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from p2pkv._native.library import array_of as _array_of
from p2pkv._native.library import builtin as builtin
from p2pkv._native.library import ffi as _ffi
from p2pkv._native.library import lib as _lib
from p2pkv.errors import InvalidArgument
from p2pkv.host import forks

if TYPE_CHECKING:
    from typing_extensions import Buffer

    Batch: TypeAlias = "Pieces | Sequence[Buffer]"

CLOSED: Final = 4096
"""Receive error: the peer closed the connection before the transfer was complete."""

STREAMING_MIN: Final = 4 << 20
"""Copies of at least this size use non-temporal stores, which bypass the CPU caches and halve the
memory traffic. At this size, source and target no longer fit in a core's private cache, so an
ordinary copy would be limited by memory bandwidth."""

_PLAIN: Final = _ffi.NULL

_of_buffers = builtin("p2pkv_pieces_of_buffers")
_of_places = builtin("p2pkv_pieces_of_places")
_free = builtin("p2pkv_pieces_free")
_buckets = builtin("p2pkv_py_buckets")

builtin("p2pkv_py_call_after_fork")(forks.run_hooks)


def buckets_of(keys: list[bytes], bucket_count: int) -> list[int]:
    """Returns each key's bucket (``ring.bucket_of``). Raises TypeError for an invalid key."""
    buckets: list[int] = _buckets(keys, bucket_count)
    return buckets


def home_in(stem: bytes, homes: range, buckets: Iterable[int], bucket_count: int) -> int:
    """Returns the first number in ``homes`` that places a key in one of ``buckets``, or 0.

    The number (the *home*) is part of the key's hash tag, ``<stem>.<home>@host``."""
    is_wanted = bytearray(bucket_count)
    for bucket in buckets:
        is_wanted[bucket] = True
    flags = _ffi.from_buffer(is_wanted)
    return int(_lib.p2pkv_home_in(stem, len(stem), homes.start, homes.stop, flags, bucket_count))


class Pieces:
    """An immutable scatter-gather list, treated as one sequence of ``nbytes`` bytes.

    Create it with ``sources``, ``targets`` or ``Region.pieces``.
    """

    __slots__ = ("_address", "_count", "_keep", "nbytes", "writable")

    def __init__(self, made: tuple[int, int], count: int, writable: bool, keep: object) -> None:
        self._address, self.nbytes = made
        self._count = count
        self._keep = keep
        self.writable = writable

    @classmethod
    def sources(cls, buffers: Sequence[Buffer]) -> Pieces:
        """Buffers to read from. Raises InvalidArgument unless each is contiguous."""
        return cls(_acquired(buffers, False), len(buffers), False, None)

    @classmethod
    def targets(cls, buffers: Sequence[Buffer]) -> Pieces:
        """Buffers to write to. Raises InvalidArgument unless each is contiguous and writable."""
        return cls(_acquired(buffers, True), len(buffers), True, None)

    def __len__(self) -> int:
        return self._count

    def __del__(self, free: Callable[[int], object] = _free) -> None:
        address = getattr(self, "_address", 0)
        if address:
            free(address)


class Region:
    """A large buffer, such as an arena or an engine's pool, whose parts are addressed by offset.

    Out-of-bounds ranges are rejected, so offsets and lengths may safely come from a peer."""

    __slots__ = ("_address", "_hold", "nbytes", "writable")

    def __init__(self, buffer: Buffer) -> None:
        self._hold = _array_of(buffer)
        self._address = int(_ffi.cast("uintptr_t", self._hold))
        self.nbytes = len(self._hold)
        self.writable = not memoryview(buffer).readonly

    def pieces(self, offsets: Sequence[int], lengths: Sequence[int]) -> Pieces:
        """Returns these ranges as pieces that keep the buffer alive. Raises InvalidArgument."""
        made = _placed(self._address, self.nbytes, offsets, lengths)
        return Pieces(made, len(offsets), self.writable, self._hold)


def copy(
    targets: Batch, sources: Batch, *, threads: int = 1, streaming_min: int = STREAMING_MIN
) -> None:
    """Copies the sources to the targets. Their piece boundaries may differ.

    Targets and sources must not overlap. The copy uses at most ``threads`` threads, each for at
    least 4 MiB. Several threads help only if one core cannot saturate the memory bandwidth. For
    ``streaming_min``, see STREAMING_MIN. Raises InvalidArgument, and copies nothing, if the total
    sizes differ or a target is read-only."""
    into, out_of = _targets(targets), _sources(sources)
    error = _lib.p2pkv_copy(into._address, out_of._address, threads, streaming_min)
    if error:
        raise InvalidArgument(
            "copy: an address is 0"
            if error == EFAULT
            else f"copy: the targets have {into.nbytes} bytes, but the sources have {out_of.nbytes}"
        )


def checksums(batch: Batch, sizes: Sequence[int], *, portable: bool = False) -> list[int]:
    """Returns the 64-bit XXH3 of each value. The pieces hold the values consecutively.

    Piece boundaries need not match value boundaries. ``portable`` disables vector instructions.
    Raises InvalidArgument unless ``sizes`` add up to the size of the pieces."""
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
    """Combines a single-threaded ``copy`` and the sources' ``checksums`` in one pass."""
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
    """Pairs local memory with arena offsets, as a ``p2pkv_rdma_piece`` array for an RDMA transfer.

    Values of the given ``sizes`` are stored consecutively in ``local``, and at ``offsets`` in the
    node's arena. Raises InvalidArgument unless ``sizes`` add up to the size of ``local``."""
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
    return InvalidArgument(
        f"{what}: the sizes add up to {sum(sizes)} bytes, but the pieces have {held}"
    )


def send_all(
    fd: int, batch: Batch, deadline_ns: int, spin_ns: int = 0, start: int = 0, tls: Any = _PLAIN
) -> tuple[int, int]:
    """Sends everything from byte ``start`` on, and returns ``(bytes, error)``.

    The socket may be blocking or non-blocking. The call busy-polls for ``spin_ns`` before it
    sleeps. With a deadline in the past, it sends only what needs no waiting. ``tls`` is the state
    of an encrypted connection."""
    pieces = _sources(batch)
    return _to_the_end(_lib.p2pkv_send_all, fd, tls, pieces, start, deadline_ns, spin_ns)


def recv_all(
    fd: int, batch: Batch, deadline_ns: int, spin_ns: int = 0, start: int = 0, tls: Any = _PLAIN
) -> tuple[int, int]:
    """Receives until the pieces are full. Otherwise works like ``send_all``."""
    pieces = _targets(batch)
    return _to_the_end(_lib.p2pkv_recv_all, fd, tls, pieces, start, deadline_ns, spin_ns)


def send_some(fd: int, batch: Batch, tls: Any = _PLAIN) -> int:
    """Sends up to a MiB without waiting. Returns the bytes sent, or a negated error code."""
    pieces = _sources(batch)
    sent: int = _lib.p2pkv_send_some(fd, tls, pieces._address, 0)
    return sent


def recv_some(fd: int, batch: Batch, start: int = 0, tls: Any = _PLAIN) -> int:
    """Receives up to a MiB without waiting. Returns the byte count, or a negated error code."""
    pieces = _targets(batch)
    received: int = _lib.p2pkv_recv_some(fd, tls, pieces._address, start)
    return received


def poll_readable(fd: int, spin_ns: int) -> bool:
    """Busy-polls a socket for up to ``spin_ns``, and returns whether it is readable."""
    return bool(_lib.p2pkv_poll_readable(fd, spin_ns))


def describe(error: int) -> str:
    """Returns the message for a transfer's error code, which may be negated."""
    error = abs(error)
    if error == CLOSED:
        return "the peer closed the connection"
    if error == EBADMSG:
        return "TLS rejected data that was altered in transit"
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
    """Resumes the transfer after each signal. The signal's handler runs first, and may raise."""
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
    """Returns an error message that names the invalid buffer and the reason."""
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
