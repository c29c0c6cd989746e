"""Describes a batch of values that are wholly or partly in GPU memory.

Each value is a scatter-gather list of contiguous *pieces*. A batch may have tens of thousands of
pieces, so they are kept in numpy arrays to avoid a Python call per piece. The CPU never
dereferences the address of a piece that is on a GPU.
"""

from __future__ import annotations

import ctypes
import sys
from array import array
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain
from numbers import Integral
from typing import Any, Final

from p2pkv.calls.operations import arguments
from p2pkv.calls.operations.piece_tables import PieceTable, expanded
from p2pkv.calls.operations.registered_memory import DevicePool, RegisteredMemory, is_place
from p2pkv.calls.tensors import arrays, cuda
from p2pkv.calls.tensors.arrays import HOST, TensorMemory
from p2pkv.calls.tensors.cuda import Runs, Stream
from p2pkv.errors import DeviceError, InvalidArgument
from p2pkv.protocol.buffers import address_of
from p2pkv.protocol.scatter_gather import Parts

ON_HOST: Final[Stream] = (HOST, 0)
"""Stands for the stream of the pieces that are in host memory."""

COPY_STREAM: Final = object()
"""As a call's ``stream``, selects each GPU's ``copy_stream``. The caller must have synchronized."""

_NUMBER_MAX: Final = 1 << 62
"""Addresses and lengths are below this, so that their sums fit the arrays' integers."""


class DeviceBuffers:
    """The scatter-gather lists of a batch of values, with the CUDA stream of each piece.

    ``counts`` has the number of pieces per value, and ``places`` each piece's (address, length).
    ``allocations`` has the index of the allocation that contains each piece. It prevents merging
    pieces of different allocations, which no single copy may span. ``streams`` has each
    allocation's stream.
    """

    def __init__(
        self,
        counts: Sequence[int],
        places: Any,
        allocations: Any,
        streams: Sequence[Stream],
        keep: Any,
    ) -> None:
        np = arrays.numpy()
        numbers = {stream: i for i, stream in enumerate(dict.fromkeys(streams))}
        self.streams = list(numbers)
        self.device = max(streams)[0]
        """The GPU whose context allocates and registers host memory for these values."""
        self.on_host: dict[int, Parts] = {}
        """The buffers of the values that are entirely in host memory, by value index."""
        self._keep = keep
        self._allocations = np.asarray(allocations, np.int64)
        self._owners = np.array([numbers[stream] for stream in streams])[self._allocations]
        self._addresses, self._lengths = np.asarray(places, np.int64).reshape(-1, 2).T
        self._counts = np.array(counts)
        bounds = np.array([0, *counts]).cumsum()
        self._firsts = bounds[:-1]
        before = np.zeros(len(self._lengths) + 1, np.int64)
        self._lengths.cumsum(out=before[1:])
        bounds = before[bounds]
        self._starts = before[:-1] - bounds[:-1].repeat(self._counts)
        self.sizes: list[int] = (bounds[1:] - bounds[:-1]).tolist()

    def runs(
        self, items: Sequence[int], bases: Sequence[int], sizes: Sequence[int]
    ) -> dict[Stream, Runs]:
        """Plans the copies between values and contiguous buffers, grouped by stream.

        The first ``sizes[i]`` bytes of value ``items[i]`` correspond to the memory at ``bases[i]``.
        Each copy is a row of (buffer address, piece address, length). Adjacent copies are merged.
        """
        np = arrays.numpy()
        chosen, base, size = np.array((items, bases, sizes), np.int64)
        counts = self._counts[chosen]
        ends = counts.cumsum()
        some = np.arange(ends[-1]) + (self._firsts[chosen] + counts - ends).repeat(counts)
        starts, owners = self._starts[some], self._owners[some]
        lengths = np.minimum(self._lengths[some], size.repeat(counts) - starts)
        columns = (
            base.repeat(counts) + starts,
            self._addresses[some],
            lengths,
            self._allocations[some],
        )
        found, have_bytes = {}, lengths > 0
        for owner, stream in enumerate(self.streams):
            (own,) = ((owners == owner) & have_bytes).nonzero()
            if len(own):
                found[stream] = _merged(
                    columns if len(own) == len(some) else [c[own] for c in columns], np
                )
        return found

    def uniform_places(self) -> tuple[Any, Stream] | None:
        """Returns each value's address and their stream, if all are single pieces of one size on
        one GPU stream."""
        if len(self._lengths) != len(self.sizes) or len(set(self.sizes)) > 1 or not self.sizes[0]:
            return None
        stream = self.streams[self._owners[0]]
        is_alike = stream != ON_HOST and (self._owners == self._owners[0]).all()
        return (self._addresses, stream) if is_alike else None

    def within(self, pools: Sequence[DevicePool]) -> list[bool]:
        """Returns for each value whether all its pieces on GPUs are in these pools."""
        np = arrays.numpy()
        outside = _pools_of(self._addresses, self._lengths, pools, np) < 0
        on_gpu = np.array([stream != ON_HOST for stream in self.streams])[self._owners]
        inside = np.ones(len(self.sizes), bool)
        inside[np.arange(len(inside)).repeat(self._counts)[outside & on_gpu]] = False
        return list(inside.tolist())


def _merged(columns: Sequence[Any], np: Any) -> Runs:
    """Merges consecutive copies that are contiguous on both sides and in the same allocation."""
    bases, addresses, lengths, allocations = columns
    begins = np.empty(len(bases), bool)
    begins[0], begins[1:] = True, addresses[:-1] + lengths[:-1] != addresses[1:]
    begins[1:] |= (bases[:-1] + lengths[:-1] != bases[1:]) | (allocations[:-1] != allocations[1:])
    (firsts,) = begins.nonzero()
    if len(firsts) < len(bases):
        bases, addresses = bases[firsts], addresses[firsts]
        lengths = np.add.reduceat(lengths, firsts)
    runs = np.empty((len(firsts), 3), np.int64)
    runs[:, 0], runs[:, 1], runs[:, 2] = bases, addresses, lengths
    return runs


def start_copies(
    runs: dict[Stream, Runs],
    to_device: bool,
    copies: cuda.DeviceCopies,
    cut: Callable[[Runs], Runs] | None = None,
) -> None:
    """Starts the copies of ``DeviceBuffers.runs``, whose bases are addresses in pinned memory.

    ``cut`` splits the copies at CUDA host registration boundaries. Raises DeviceError.
    """
    driver = cuda.driver()
    for stream, some in runs.items():
        if stream == ON_HOST:
            for base, own, length in some.tolist():
                target, source = (own, base) if to_device else (base, own)
                ctypes.memmove(target, source, length)
        else:
            copies.on(stream)
            start = driver.scatter if to_device else driver.gather
            start(stream[0], cut(some) if cut else some, stream[1])


# --- tensors


def of_tensors(tensors: Iterable[tuple[memoryview, TensorMemory] | None]) -> DeviceBuffers:
    """Builds DeviceBuffers from pairs of a header in host memory and a GPU tensor.

    An item that is None becomes an empty value, which keeps the indices aligned.
    """
    kept, streams = list(tensors), [ON_HOST]
    counts: list[int] = []
    places: list[int] = []
    allocations: list[int] = []
    for tensor in kept:
        if tensor is None:
            counts.append(0)
            continue
        header, memory = tensor
        length, starts = memory.layout.runs()
        counts.append(1 + len(starts))
        places += address_of(header), len(header)
        for start in starts:
            places += memory.address + start, length
        allocations += [0] + [len(streams)] * len(starts)
        streams.append((memory.device, memory.stream))
    return DeviceBuffers(counts, places, allocations, streams, kept)


# --- registered pools


def pool_of(memory: Any, length: Any, device: Any) -> DevicePool | None:
    """Describes what ``register_buffer`` was given, or returns None if that is host memory.

    Raises InvalidArgument, or ConfigError if there is no driver.
    """
    wanted = HOST if device is None else arrays.device_number(device)
    if isinstance(memory, Integral):
        if wanted == HOST:
            return None
        pool = _pool_at(int(memory), length)
    elif arrays.is_on_gpu(memory):
        pool = _pool_of_tensor(memory, length)
    elif wanted == HOST:
        return None
    else:
        raise InvalidArgument(f"device = {device!r}: the buffer is in host memory")
    if device is not None and wanted not in (None, pool.device):
        raise InvalidArgument(f"device = {device!r}: the memory is on GPU {pool.device}")
    arrays.numpy()
    return pool


def _pool_at(address: int, length: Any) -> DevicePool:
    size = arguments.whole_number("length", length, 1, _NUMBER_MAX)
    driver = cuda.driver()
    with suppress(DeviceError):
        if 0 < address < _NUMBER_MAX - size:
            device = driver.device_of(address)
            if driver.device_of(address + size - 1) == device:
                return DevicePool(address, size, device, True, None)
    raise InvalidArgument(f"{size} bytes at {address:#x}: not all of it is memory of one GPU")


def _pool_of_tensor(tensor: Any, length: Any) -> DevicePool:
    cuda.driver()  # Requires NVIDIA's driver, since torch also calls AMD GPUs "cuda".
    memory = arrays.memory_of(tensor)
    size = memory.layout.nbytes
    if not size:
        raise InvalidArgument("buffer: is empty")
    if memory.layout.reversed or memory.layout.run_count > 1:
        raise InvalidArgument("buffer: must be contiguous, in any order of its dimensions")
    if length is not None and length != size:
        raise InvalidArgument(f"length = {length}: the buffer has {size} bytes")
    return DevicePool(memory.address, size, memory.device, not memory.readonly, tensor)


def of_parts(
    values: Sequence[Any], memory: RegisteredMemory, writing: bool, stream: Any
) -> DeviceBuffers | None:
    """Builds DeviceBuffers from the arguments of ``batch_put_from`` or ``batch_get_into``.

    A value is a buffer, an ``(address, length)`` pair, a sequence of these, or a ``(block, table)``
    pair. Returns None if no part is in registered GPU memory. Raises InvalidArgument.
    """
    np, pools = arrays.numpy(), memory.device_pools
    parts: list[Any] = []
    if set(map(type, values)) == {tuple} and (numbers := _pairs(values)):
        counts, places = [1] * len(values), np.frombuffer(numbers, np.int64).reshape(-1, 2)
    elif blocks := _places_of_blocks(values, np):
        counts, places = blocks
    else:
        lists: list[Sequence[Any]] = []
        for value in values:
            if value.__class__ is list:
                lists.append(value)
            elif isinstance(value, (list, tuple)) and not is_place(value):
                lists.append(expanded(value))
            else:
                lists.append((value,))
        counts, parts = list(map(len, lists)), list(chain.from_iterable(lists))
        if tuple not in (kinds := set(map(type, parts))):
            return None
        places = np.frombuffer(_numbers(parts, kinds), np.int64).reshape(-1, 2)
    found = _pools_of(places[:, 0], places[:, 1], pools, np)
    used = sorted(set(found.tolist()) - {-1})
    if not used:
        return None
    streams = [ON_HOST] * (len(pools) + 1)  # Index -1 is for pieces outside all pools.
    shared: dict[tuple[int, type], Stream] = {}
    for i in used:
        pool = pools[i]
        if writing and not pool.writable:
            raise InvalidArgument("buffer: must be writable")
        # An engine has a pool for each layer, so a stream that they share is looked up once.
        if (kind := (pool.device, type(pool.keep))) in shared:
            streams[i] = shared[kind]
            continue
        streams[i] = pool.device, _stream_of(pool, stream, writing)
        if stream is not None or pool.keep is None or arrays.follows_current_stream(pool.keep):
            shared[kind] = streams[i]
    views = {}
    for i in (found < 0).nonzero()[0].tolist():
        part = parts[i] if parts else tuple(places[i].tolist())
        view = views[i] = (
            arguments.writable(part, memory) if writing else arguments.view_of(part, "part", memory)
        )
        places[i] = address_of(view) if len(view) else 0, len(view)
    buffers = DeviceBuffers(counts, places, found, streams, (pools, views))
    first = 0
    for item, count in enumerate(counts if views or 0 in counts else ()):
        own = range(first, first + count)
        first += count
        # A value may have a part for each layer, so these loops stay in C.
        if all(map(views.__contains__, own)):
            buffers.on_host[item] = tuple(map(views.__getitem__, own))
    return buffers


def _places_of_blocks(values: Sequence[Any], np: Any) -> tuple[list[int], Any] | None:
    """Returns the number of pieces of each value, and the address and the length of each piece.

    Returns None unless all values are ``(block, table)`` pairs whose addresses fit into int64.
    """
    if set(map(type, values)) != {tuple} or set(map(len, values)) != {2}:
        return None
    blocks, tables = zip(*values, strict=True)
    if set(map(type, blocks)) != {int} or set(map(type, tables)) != {PieceTable}:
        return None
    rows = np.frombuffer(b"".join(tables), np.uintp).reshape(-1, 3)
    largest = int(np.maximum.reduce(rows, None, initial=0))
    stride = int(np.maximum.reduce(rows[:, 1], initial=1))
    if min(blocks) < 0 or largest + max(blocks) * stride >= _NUMBER_MAX:
        return None
    counts, rows = [table.pieces for table in tables], rows.astype(np.int64)
    rows[:, 0] += np.array(blocks).repeat(counts) * rows[:, 1]
    return counts, rows[:, ::2]


def _numbers(parts: list[Any], kinds: set[type]) -> array[int]:
    """Returns a flat array of the parts' (address, length) pairs, with zeros for buffers."""
    if len(kinds) == 1 and (numbers := _pairs(parts)):
        return numbers
    pairs = [p if is_place(p) and max(map(abs, p)) < _NUMBER_MAX else (0, 0) for p in parts]
    return array("q", chain.from_iterable(pairs))


def _pairs(parts: Sequence[Any]) -> array[int] | None:
    """Returns the same for tuples that all are pairs of numbers, and otherwise None."""
    if set(map(len, parts)) == {2}:
        with suppress(TypeError, OverflowError):
            return array("q", list(chain.from_iterable(parts)))
    return None


def _pools_of(addresses: Any, lengths: Any, pools: Sequence[DevicePool], np: Any) -> Any:
    """Returns the index of the pool that fully contains each address range, or -1."""
    starts, sizes = np.array([*[pool[:2] for pool in pools], (_NUMBER_MAX, -1)], np.int64).T
    found = starts[:-1].searchsorted(addresses, "right") - 1
    inside = (lengths >= 0) & (lengths <= sizes[found] - (addresses - starts[found]))
    found[~inside] = -1
    return found


def _stream_of(pool: DevicePool, given: Any, writing: bool) -> int:
    """Returns the handle of the ``given`` stream, or by default of the pool's current stream."""
    if given is COPY_STREAM:
        return cuda.driver().copy_stream(pool.device, writing)
    if given is not None:
        number = getattr(given, "cuda_stream", getattr(given, "ptr", given))
        if not isinstance(number, Integral) or not 0 <= int(number) < _NUMBER_MAX:
            raise InvalidArgument(
                f"stream = {given!r}: must be a torch or cupy stream, or a number"
            )
        return cuda.for_any_thread(int(number))
    if pool.keep is not None:
        return arrays.memory_of(pool.keep).stream
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_initialized():
        return cuda.for_any_thread(int(torch.cuda.current_stream(pool.device).cuda_stream))
    return cuda.LEGACY_STREAM
