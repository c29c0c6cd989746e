"""Registers the GPU memory of Mooncake's callers, and translates its addresses for the client.

The client's GPU paths move the bytes (``calls/tensors/device_calls.py``). Mooncake knows nothing of
CUDA streams: its callers synchronize before a put, and use the data as soon as a get returns. So
all copies run on ``COPY_STREAM``, where they neither wait for kernels nor join a graph capture.

This code has run only on a mock GPU.

A program that uses only host memory never initializes CUDA. With CUDA 12.8 or later, one driver
call starts up to 8,192 copies, since a driver is reported to crash on much larger batches. Each
page is still a separate copy. The shim cannot reserve GPU memory for page tables, hence its limit
on registration. Staging a value above 32 MiB, or for more than eight calls at a time, allocates and
frees pinned memory, for which CUDA may wait for the program's kernels.
"""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

from p2pkv.adapters.mooncake.options import REGISTERED_VARIABLE
from p2pkv.client import Client
from p2pkv.client_access import (
    COPY_STREAM,
    ArenaRegistrar,
    ClientAccess,
    DevicePool,
    PieceTable,
    TensorHeader,
    Uploads,
    arrays,
    cuda,
    keep_stages,
    of_parts,
    registration_limit,
)
from p2pkv.errors import DeviceError, InvalidArgument, P2PKVError

CONCURRENT_CALLS = 8
"""Staging buffers are kept for this many calls. SGLang's linker makes five at a time."""
_ADVICE = f"raise {REGISTERED_VARIABLE}, and leave 1/512 of it free on each GPU"


class GpuMemory:
    """The GPU buffers of one store. Thread-safe.

    The client rejects a whole batch for one bad address, whereas Mooncake fails only its key. So
    addresses are checked here first.
    """

    def __init__(self, client: Client, registered_bytes_max: int | None = None) -> None:
        self._client, self._memory = client, ClientAccess(client).memory
        # The engine has sized its cache already, so no GPU memory can be reserved for page tables.
        self._limit = registration_limit(registered_bytes_max)
        self._lock = threading.Lock()
        self._registrar: ArenaRegistrar | None = None
        self._bounds: tuple[tuple[DevicePool, ...], Any, Any] = (), None, None
        """The buffers that ``table`` last used, and their start and end addresses as arrays."""

    def register(self, address: int, size: int) -> None:
        """Raises InvalidArgument unless the memory is on one GPU and not registered yet.

        The first buffer also starts registering the local nodes' memory with CUDA. Otherwise gets
        and puts would do so, unthrottled and within their timeouts.
        """
        with self._lock:
            self._client.register_buffer(address, size, device="cuda")
            if self._registrar is None:
                try:
                    device = cuda.driver().device_of(address)
                    registrar = ArenaRegistrar(self._client, device, self._limit, advice=_ADVICE)
                    registrar.start()
                except P2PKVError:
                    self.unregister(address)
                    raise
                self._registrar = registrar
                keep_stages(CONCURRENT_CALLS)

    def unregister(self, address: int) -> None:
        self._memory.unregister(address)

    def close(self) -> None:
        if self._registrar is not None:
            self._registrar.stop()

    def buffer_at(self, address: int) -> DevicePool | None:
        """Returns the registered buffer that contains this address."""
        pools = self._memory.device_pools
        after = bisect_right(pools, (address + 1,))
        pool = pools[after - 1] if after else None
        return pool if pool and address < pool.address + pool.size else None

    def pieces(self, address: int, size: int) -> list[tuple[int, int]]:
        """Returns a range as one (address, length) for each of the adjacent buffers that it spans.

        The list is empty unless all of the range is registered.
        """
        pieces, end = [], address + size
        while size >= 0 and (pool := self.buffer_at(address)):
            reached = min(end, pool.address + pool.size)
            pieces.append((address, reached - address))
            if reached == end:
                return pieces
            address = reached
        return []

    def table(self, addresses: Sequence[int], sizes: Sequence[int]) -> PieceTable | None:
        """Returns a value's ranges as a table, or None unless each is within one GPU buffer.

        A long prompt has half a million ranges, so this creates no Python object for each.
        """
        np, pools = arrays.numpy(), self._memory.device_pools
        known, starts, ends = self._bounds
        if not pools:
            return None
        if known is not pools:
            starts = np.array([pool.address for pool in pools])
            ends = np.array([0, *[pool.address + pool.size for pool in pools]])
            self._bounds = pools, starts, ends
        rows = np.zeros((3, len(addresses)), np.int64)
        try:
            rows[0], rows[2] = addresses, sizes
        except OverflowError:
            return None
        room = ends[starts.searchsorted(rows[0], "right")] - rows[0]
        if rows.min() < 0 or ((rows[2] > room) | (room <= 0)).any():
            return None
        table = PieceTable(rows.T.tobytes())
        table.pieces, table.value_bytes = len(addresses), int(rows[2].sum())
        return table

    def read(self, values: Sequence[Any], use: Callable[[int, memoryview], None]) -> None:
        """Calls ``use`` with each value's index and a temporary copy of it in host memory.

        Each value must have a piece on a GPU. Raises DeviceError or InvalidArgument.
        """
        buffers = of_parts(values, self._memory, False, COPY_STREAM)
        if buffers is None:
            raise InvalidArgument("the GPU buffer was unregistered during the call")
        uploads = Uploads(buffers, list(range(len(values))), None)
        try:
            while group := uploads.next():
                for item, data in zip(*group, strict=True):
                    use(item, cast(memoryview, data))
        except BaseException:
            uploads.abandon()
            raise


def tensor_at(address: int, header: TensorHeader, device: int) -> Any:
    """Returns a torch tensor over packed elements on a GPU. Raises P2PKVError."""
    torch, (shape, strides, itemsize) = arrays.imported("torch"), header.layout
    dtype, size = arrays.torch_dtype(torch, header.dtype), header.layout.nbytes
    # The interface cannot express dtypes such as bfloat16, so it describes bytes.
    interface = {"shape": (size,), "typestr": "|u1", "data": (address, False), "version": 2}
    try:
        with cuda.driver().on(device):
            place = torch.device("cuda", device)
            if not size:
                return torch.empty(shape, dtype=dtype, device=place)
            raw = torch.as_tensor(SimpleNamespace(__cuda_array_interface__=interface), device=place)
            return raw.view(dtype).as_strided(shape, [step // itemsize for step in strides])
    except (AssertionError, RuntimeError) as e:  # torch asserts that it was built with CUDA.
        raise DeviceError(f"torch cannot use the memory of GPU {device}: {e}") from e
