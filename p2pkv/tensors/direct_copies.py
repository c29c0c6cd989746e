"""Copies tensors of GPUs straight from and to the memory of nodes on this host.

A put has the node allocate, copies there, waits for the GPU, and commits. A get finds the value in
the node's index, copies from there, waits for the GPU, and then checks that the value's header
still has the version that was found. That is the rule of ``shared_memory``, with the GPU's work
between finding and checking. Everything else goes through ``staging``.

Whatever goes wrong in a put, all copies that were started end before the allocation is given back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from p2pkv.errors import DeviceError, P2PKVError
from p2pkv.operations.outcomes import name_of
from p2pkv.operations.routing import ValuePlace
from p2pkv.tensors import arrays, cuda, gpu_arena
from p2pkv.tensors.arrays import TensorMemory
from p2pkv.tensors.header import HEADER_BYTES_MAX, TensorHeader, decode
from p2pkv.tensors.staging import OutgoingTensor, runs_of, scattered
from p2pkv.transport.shared_memory import SHARED_PUT_MIN, SharedArena

STAGED: Final = object()
"""The result of a get that is to be done by ``staging``."""


# --- putting


class DeviceValues:
    """The values of some GPUs' tensors, as the ``Source`` of a request."""

    def __init__(
        self, tensors: Sequence[OutgoingTensor], failures: list[DeviceError] | None = None
    ):
        self._tensors = tensors
        self.failures: list[DeviceError] = [] if failures is None else failures
        """The errors of the GPU's driver. After the first, nothing is tried again."""

    def part(self, items: Sequence[int]) -> DeviceValues:
        if self.failures:
            raise self.failures[0]
        return DeviceValues([self._tensors[i] for i in items], self.failures)

    def staged(self) -> list[memoryview]:
        """Returns copies of the values in pinned memory."""
        size = sum(tensor.staged_bytes for tensor in self._tensors)
        with self._noting_failure():
            free = cuda.driver().pinned(size, self._tensors[0].device)
        values: list[memoryview] = []
        for tensor in self._tensors:
            values.append(free[: tensor.staged_bytes])
            free = free[tensor.staged_bytes :]
        self._copy(range(len(values)), lambda i: self._tensors[i].begin(values[i]))
        return values

    def write(self, memory: SharedArena, made: Sequence[int], offsets: Sequence[int]) -> None:
        reached = gpu_arena.of(memory)
        sizes = [self._tensors[i].staged_bytes for i in made]
        if not reached.reach(zip(offsets, sizes, strict=True), self._tensors[0].device):
            values = self.staged()
            memory.write(offsets, sizes, [values[i] for i in made], False)
            return
        offsets_by_item = dict(zip(made, offsets, strict=True))

        def begin(i: int) -> None:
            tensor, at = self._tensors[i], offsets_by_item[i]
            value = memory.view[at : at + tensor.staged_bytes]
            runs = tensor.opened(value, reached.address + at)
            cuda.driver().gather(tensor.device, reached.cut(runs), tensor.stream[1])

        self._copy(made, begin)

    def _copy(self, items: Sequence[int], begin: Callable[[int], None]) -> None:
        """Starts the copies of these items, and waits for all that were started, whatever
        happens.
        """
        copies = cuda.DeviceCopies()
        with self._noting_failure():
            try:
                for i in items:
                    copies.on(self._tensors[i].stream)
                    begin(i)
            finally:
                copies.wait()

    @contextmanager
    def _noting_failure(self) -> Iterator[None]:
        """Records a DeviceError, which the client's driver would take for a lost message and
        repeat.
        """
        try:
            yield
        except DeviceError as e:
            self.failures.append(e)
            raise


def direct_puts(
    tensors: Sequence[OutgoingTensor],
    keys: Sequence[bytes],
    memories: Sequence[Any],
    bytes_max: int,
) -> list[int]:
    """Returns the indices of the tensors that can go straight into their primaries' memory.

    There are none if a key comes twice, since its last value has to win.
    """
    if not any(memories) or len(set(keys)) < len(keys):
        return []
    chosen = [
        i
        for i, (tensor, memory) in enumerate(zip(tensors, memories, strict=True))
        if memory is not None and 0 < tensor.staged_bytes <= bytes_max
    ]
    totals: dict[Any, int] = {}
    for i in chosen:
        totals[memories[i]] = totals.get(memories[i], 0) + tensors[i].staged_bytes
    usable = {m for m, n in totals.items() if n >= SHARED_PUT_MIN and not gpu_arena.of(m).refused}
    return [i for i in chosen if memories[i] in usable]


# --- getting


class _Landing(NamedTuple):
    """A value on its way to a GPU."""

    item: int
    key: bytes
    place: ValuePlace
    tensor: Any
    memory: TensorMemory


class DirectGets:
    """Copies the values at ``places`` into tensors on a GPU."""

    def __init__(
        self,
        keys: Sequence[bytes],
        places: Sequence[ValuePlace | None],
        outs: Sequence[Any] | None,
        memories: Sequence[TensorMemory],
        framework: str,
        device: int,
    ) -> None:
        self._keys = keys
        self._places = places
        self._outs = outs
        self._memories = memories
        self._framework = framework
        self._device = device

    def run(self) -> list[Any]:
        """Returns each tensor once it has arrived, or STAGED for the rest. Raises DeviceError."""
        results: list[Any] = [STAGED] * len(self._keys)
        copies = cuda.DeviceCopies()
        landing: list[_Landing] = []
        try:
            for i, place in enumerate(self._places):
                found = None if place is None else self._prepared(i, place)
                if found is not None:
                    copies.on((found.memory.device, found.memory.stream))
                    _begin(found)
                    landing.append(found)
        finally:  # The node's memory must stay mapped until the copies have ended.
            copies.wait()
        for one in landing:
            if _unchanged(one.key, one.place):
                results[one.item] = one.tensor
        return results

    def _prepared(self, i: int, place: ValuePlace) -> _Landing | None:
        """Prepares the copy of one value, or returns None to leave it, and any error, to
        staging.
        """
        if not gpu_arena.of(place.memory).reach([(place.offset, place.size)], self._device):
            return None
        if self._outs is not None:
            memory = self._memories[i]
            if not memory.layout.nbytes:
                return None
            wanted = memory.header.encode()
            same = place.size == len(wanted) + memory.layout.nbytes
            if not same or scattered(memory) or _start(place, len(wanted)) != wanted:
                return None
            return _Landing(i, self._keys[i], place, self._outs[i], memory)
        header = self._header(i, place)
        if header is None or not header.layout.nbytes:
            return None
        try:
            tensor = arrays.device_array(self._framework, header, self._device)
        except P2PKVError:
            return None
        return _Landing(i, self._keys[i], place, tensor, arrays.memory_of(tensor))

    def _header(self, i: int, place: ValuePlace) -> TensorHeader | None:
        start = _start(place, min(place.size, HEADER_BYTES_MAX))
        if not _unchanged(self._keys[i], place):
            return None
        try:
            return decode(start, place.size, name_of(self._keys[i]))
        except P2PKVError:
            return None


def _start(place: ValuePlace, size: int) -> bytes:
    return bytes(place.memory.view[place.offset : place.offset + size])


def _unchanged(key: bytes, place: ValuePlace) -> bool:
    memory: SharedArena = place.memory
    return memory.unchanged(key, place.offset, place.size, place.version)


def _begin(one: _Landing) -> None:
    reached = gpu_arena.of(one.place.memory)
    data = reached.address + one.place.offset + one.place.size - one.memory.layout.nbytes
    runs = reached.cut(runs_of(one.memory, data))
    cuda.driver().scatter(one.memory.device, runs, one.memory.stream)
