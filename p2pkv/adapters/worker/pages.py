"""Views the engine's KV cache as pages of bytes, and gathers and scatters them through buffers.

A block has one page in each layer of its KV cache group. A stored value is one shard of these pages
(such as a range of KV heads; see ``shards.py``), concatenated by layer. For a CPU engine, the
client may read and write the pages in place, as described by a ``PieceTable``. Otherwise each block
is gathered into, or scattered from, one row of a staging buffer, which holds the block's values
consecutively. This takes one kernel launch per ``LayerStack``, which is a set of layers whose pages
have the same layout.

On a GPU, the rows are in the buffer's *mirror*, its counterpart in device memory. Each buffer has
its own CUDA stream, so one buffer's data can cross the PCIe bus while another buffer's kernel waits
for the engine's kernels. In this code, a ``marker`` is a CUDA event that completes with a copy or
with the engine's queued kernels.

Only whole rows are copied between host and GPU. A single layer's part of the rows is not
contiguous, so torch would copy it synchronously through pageable memory
(``aten/src/ATen/native/cuda/Copy.cu``).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import lru_cache, partial
from itertools import accumulate, pairwise
from typing import Any, NamedTuple, Protocol

from p2pkv.client_access import PieceTable, arrays
from p2pkv.errors import ConfigError

DEVICES = ("cpu", "cuda")
STAGED_BYTES = 16 << 20
"""The maximum size of a batch staged in host memory, unless one block is larger. It fits into one
default-size message and one node reservation, so the client's native fast path handles it."""
INDEX_BYTES = 1 << 20
"""The size of a staging buffer's index tensor, which has an 8-byte page number per page."""
VIEWS_CACHED = 512
"""``BatchViews`` are kept for this many pairs of a buffer and a number of blocks."""
SORTED_BYTES = 16 << 20
"""In torch's deterministic mode, each indexed write allocates about this much temporary GPU memory,
or enough for one block."""
SORT_BYTES_PER_INDEX = 64
"""The temporary bytes per index element, since torch copies an index several times to sort it."""


class StagingBuffer(Protocol):
    """A buffer through which blocks of any layer group are copied, with one block per row."""

    view: memoryview
    on_device: Any
    """The mirror, which is a tensor of the same size on the engine's GPU."""
    is_mirrored: bool
    """If True, the rows stay in GPU memory: ``gather`` and ``scatter`` skip the host copy."""
    stream: Any
    """Its copies and kernels run on this stream, concurrently with the engine's stream. It is None
    on a CPU."""

    def wait(self) -> None:
        """Waits until the last ``gather`` or ``scatter`` of this buffer has finished."""


class Extent(NamedTuple):
    """A range of bytes in one of the engine's allocations."""

    allocation: int
    """The address of the allocation, from which ``start`` and ``end`` count."""
    start: int
    end: int
    tensor: Any
    """Any tensor in the allocation."""

    def memory(self) -> Any:
        """Returns the range in a form that ``Client.register_buffer`` takes."""
        flat = _bytes_at(self.tensor, self.start, (self.end - self.start,), (1,))
        return flat.numpy() if flat.device.type == "cpu" else flat


class Pages(Protocol):
    """The engine's memory for one group of layers. Copies are thread-safe if each thread uses its
    own buffer."""

    block_bytes: int
    shards: int
    """A block is this many values of equal size; 0 if this worker has no layer of the group."""
    on_gpu: bool
    device: Any
    kernels: int
    rows_max: int
    """The maximum number of blocks per copy, which the size of a buffer's index limits."""

    def now(self) -> Any:
        """Records and returns a CUDA event (*marker*) on the current stream, or None on a CPU."""

    def wait_for(self, marker: Any) -> None:
        """Waits until the device has reached a marker."""

    def extents(self) -> list[Extent]:
        """Returns the memory of each layer."""

    def piece_tables(self) -> list[PieceTable]:
        """Returns the pieces of each shard, in the order of the value's bytes."""

    def clear(self, blocks: Sequence[int], stream: Any = None) -> None:
        """Fills blocks with zeros, and waits for that. A GPU needs a buffer's ``stream``."""

    def staging(self, rows: int) -> StagingBuffer: ...

    def gather(self, blocks: Sequence[int], into: Any) -> None:
        """Starts copying blocks into a buffer's first rows. Call the buffer's ``wait`` first."""

    def scatter(self, source: Any, blocks: Sequence[int]) -> None:
        """Starts copying a buffer's first rows into blocks. Call the buffer's ``wait`` first."""


class TorchStaging:
    """A staging buffer: an index of page numbers, followed by ``size`` bytes with one row per
    block.

    Index and rows are adjacent in pinned memory, so one transfer uploads both. If ``host_size`` is
    given, the host side has only that many bytes of rows.
    """

    def __init__(self, size: int, device: Any, *, mirrored: bool, host_size: int = 0) -> None:
        import torch

        on_gpu, self._device = device.type == "cuda", device
        self.size = size if mirrored else host_size or size
        self._host = torch.zeros(
            INDEX_BYTES + (host_size or size), dtype=torch.uint8, device="cpu", pin_memory=on_gpu
        )
        self._mirror = self._host
        """A copy on the engine's device if ``mirrored``, and otherwise the same tensor."""
        if mirrored:
            self._mirror = torch.empty(INDEX_BYTES + size, dtype=torch.uint8, device=device)
        self._numbers = self._host[:INDEX_BYTES].view(torch.int64).numpy()
        self._index = self._mirror[:INDEX_BYTES].view(torch.int64)
        self.tensor = self._host[INDEX_BYTES:]
        self.on_device = self.tensor if self._mirror is self._host else self._mirror[INDEX_BYTES:]
        self.address = self.on_device.data_ptr()
        self.view = memoryview(self.tensor.numpy())
        self.is_mirrored = False
        # High priority, since a request is waiting for a load's kernels.
        self.stream: Any = torch.cuda.Stream(device, priority=-1) if on_gpu else None
        self.copied: Any = None
        """The marker after the last copy that was started on a GPU."""

    def numbers(self, rows: int, layers: int) -> Any:
        """Returns the host array of (rows, layers) page numbers, placed directly before the
        rows."""
        return self._numbers[-rows * layers :].reshape(rows, layers)

    def index(self, rows: int, layers: int) -> Any:
        """Returns the counterpart of ``numbers`` on the device."""
        return self._index[-rows * layers :].view(rows, layers)

    def upload_of(self, rows: int, layers: int, size: int) -> Callable[[], object]:
        """Returns a function that starts to copy the index and ``size`` bytes of rows to the
        device."""
        if self._mirror is self._host:
            return lambda: None
        part = slice(INDEX_BYTES - 8 * rows * layers, INDEX_BYTES + size)
        return partial(self._mirror[part].copy_, self._host[part], non_blocking=True)

    def download(self, size: int) -> None:
        """Starts to copy ``size`` bytes of rows from the device."""
        if self._mirror is not self._host and not self.is_mirrored:
            self.tensor[:size].copy_(self.on_device[:size], non_blocking=True)

    def wait(self) -> None:
        _sleep_until(self.copied, self._device)


class LayerStack:
    """Layers that one indexing kernel can copy together.

    They have the same storage and shape, and are evenly spaced within a staging buffer's row.

    A single index tensor addresses the pages of all blocks and layers. With separate block and
    layer indices, torch would launch extra kernels to copy both. Addressing by stride would make
    torch split a kernel that spans more than 2 GiB, whereas it computes indexed offsets in 64 bits.
    """

    def __init__(self, layers: Sequence[Any], columns: Sequence[int]) -> None:
        first, offsets = layers[0], [layer.storage_offset() for layer in layers]
        (blocks, *shape), (block_stride, *strides) = first.shape, first.stride()
        low = min(offsets)
        step = math.gcd(block_stride, *[offset - low for offset in offsets]) or 1
        self.layer_starts = [(offset - low) // step for offset in offsets]
        self.block_step = block_stride // step
        """A page's number is its layer's start plus its block number times this step."""
        count = max(self.layer_starts) + (blocks - 1) * self.block_step + 1
        self.pages = first.as_strided((count, *shape), (step, *strides), low)
        """A view of shape (page number, shards, ...). Not every number refers to a real page."""
        self._shape = (len(layers), *shape)
        self._first_column = columns[0]
        self._column_step = columns[1] - columns[0] if len(columns) > 1 else 1
        self._dense = [math.prod(shape[i + 1 :]) for i in range(1, len(shape))]
        self._axes = sorted(range(len(shape)), key=lambda axis: -strides[axis])
        """The axes of a page in the order of its memory."""
        self._target = self.pages.permute(0, *[1 + axis for axis in self._axes])

    def write(self, index: Any, values: Any = None) -> None:
        """Starts copying the result of ``values``, or zeros, into the pages in ``index``, of shape
        (blocks, layers).

        All indexed writes into the engine's memory must go through here.
        """
        import torch

        if torch.are_deterministic_algorithms_enabled() and self._target.is_cuda:
            self._write_contiguous(index, values)
        else:
            _put(self._target, index, values)

    def _write_contiguous(self, index: Any, values: Any) -> None:
        """Implements ``write`` for deterministic mode, through a contiguous view of the pages.

        In that mode, torch copies a non-contiguous GPU target in full, modifies the copy, and
        writes all of it back (``aten/src/ATen/native/cuda/Indexing.cu``). That would overwrite the
        engine's concurrent writes to the KV cache. The view's rows are equal-sized pieces of the
        pages. torch also copies the values, so only a few blocks are written at a time.
        """
        import torch

        target, size = self._target, self._target.element_size()
        offsets, length = _runs(target[0])
        piece = math.gcd(target.stride(0), length, *offsets)
        pieces = target.as_strided((_extent(target) // size // piece, piece), (piece, 1))
        starts = [at // piece for offset in offsets for at in range(offset, offset + length, piece)]
        within_page = torch.tensor(starts, dtype=torch.int64, device=target.device)
        block_bytes = index.shape[1] * len(starts) * (piece * size + SORT_BYTES_PER_INDEX)
        blocks = max(1, SORTED_BYTES // block_bytes)
        for first in range(0, len(index), blocks):
            some = slice(first, first + blocks)
            numbers = index[some].unsqueeze(2).mul(target.stride(0) // piece).add(within_page)
            own = None if values is None else values[some].contiguous().view(*numbers.shape, piece)
            _put(pieces, numbers, own)

    def columns(self, rows: Any) -> Any:
        """Views this stack's part of ``rows`` (blocks, shards, elements) as (blocks, layers,
        shards, ...)."""
        block_stride, shard_stride, _ = rows.stride()
        return rows.as_strided(
            (rows.shape[0], *self._shape),
            (block_stride, self._column_step, shard_stride, *self._dense),
            rows.storage_offset() + self._first_column,
        )

    def values(self, columns: Any) -> Any:
        """Views the result of ``columns`` with the axes in the order of the pages' memory."""
        return columns.permute(0, 1, *[2 + axis for axis in self._axes])


class BatchViews(NamedTuple):
    """The tensors through which a batch of blocks passes a buffer."""

    numbers: Any
    """The page numbers in host memory, which ``upload`` copies to the device."""
    upload: Callable[[], object]
    of_stacks: list[tuple[LayerStack, Any, Any, Any]]
    """Each stack with its index, its ``columns`` and its ``values``."""


class TorchPages:
    """Implements ``Pages`` for torch tensors in host memory or on a CUDA device."""

    def __init__(self, layers: Sequence[Any]) -> None:
        """Takes each layer's bytes, as (blocks, page) or as (blocks, shards, ...)."""
        import torch

        self._layers = [layer.unsqueeze(1) if layer.dim() == 2 else layer for layer in layers]
        self.device = layers[0].device if layers else torch.device("cpu")
        self.on_gpu = self.device.type == "cuda"
        self.shards = int(self._layers[0].shape[1]) if layers else 0
        self.block_bytes = sum(int(layer[0].numel()) for layer in layers)
        self._stacks = _stacks(_in_wide_numbers(_in_one_storage(self._layers)))
        self.kernels = len(self._stacks)
        """The number of kernel launches per gather or scatter."""
        self.rows_max = INDEX_BYTES // 8 // max(1, len(layers))
        stacks, np = self._stacks, arrays.numpy()
        starts: list[int] = []
        steps: list[int] = []
        for stack in stacks:
            starts += stack.layer_starts
            steps += [stack.block_step] * len(stack.layer_starts)
        self._starts, self._steps = np.array(starts), np.array(steps)
        ends = list(accumulate((len(stack.layer_starts) for stack in stacks), initial=0))
        self._of_stacks = [slice(*pair) for pair in pairwise(ends)]
        """The columns that each stack has in an index."""
        # torch releases the GIL even to make a view, and the engine may then keep it for long.
        self._views = lru_cache(VIEWS_CACHED)(self._make_views)

    def now(self) -> Any:
        import torch

        return _marker(torch.cuda.current_stream(self.device)) if self.on_gpu else None

    def wait_for(self, marker: Any) -> None:
        _sleep_until(marker, self.device)

    # -- the direct path

    def extents(self) -> list[Extent]:
        starts = [layer.storage_offset() for layer in self._layers]
        return [
            Extent(_allocation(layer), start, start + _extent(layer), layer)
            for layer, start in zip(self._layers, starts, strict=True)
        ]

    def piece_tables(self) -> list[PieceTable]:
        return [PieceTable.of(_pieces(self._layers, shard)) for shard in range(self.shards)]

    def clear(self, blocks: Sequence[int], stream: Any = None) -> None:
        import torch

        try:
            with self.on_stream(stream):
                for start in range(0, len(blocks), self.rows_max):
                    numbers = self._page_numbers(blocks[start : start + self.rows_max])
                    index = torch.tensor(numbers, dtype=torch.int64, device=self.device)
                    for stack, own in zip(self._stacks, self._of_stacks, strict=True):
                        stack.write(index[:, own])
        finally:
            self.wait_for(_marker(stream))

    # -- through a buffer

    def staging(self, rows: int) -> TorchStaging:
        import torch

        size = rows * self.block_bytes
        host_size = min(size, max(STAGED_BYTES, self.block_bytes))
        with torch.cuda.device(self.device) if self.on_gpu else nullcontext():
            return TorchStaging(size, self.device, mirrored=self.on_gpu, host_size=host_size)

    def gather(self, blocks: Sequence[int], into: TorchStaging) -> None:
        import torch

        with self.copying(into):
            for stack, index, columns, _ in self._upload(blocks, into, 0).of_stacks:
                torch.ops.aten.index.Tensor_out(stack.pages, [index], out=columns)
            into.download(len(blocks) * self.block_bytes)

    def scatter(self, source: TorchStaging, blocks: Sequence[int]) -> None:
        with self.copying(source):
            self.launch_scatter(source, blocks)

    def launch_scatter(self, source: TorchStaging, blocks: Sequence[int]) -> None:
        """Does ``scatter`` for a caller that is within ``copying``."""
        size = 0 if source.is_mirrored else len(blocks) * self.block_bytes
        for stack, index, _, values in self._upload(blocks, source, size).of_stacks:
            stack.write(index, values)

    def _upload(self, blocks: Sequence[int], buffer: TorchStaging, size: int) -> BatchViews:
        """Starts copying the blocks' index, and ``size`` bytes of rows, to the device."""
        views = self._views(buffer, len(blocks), size)
        self._page_numbers(blocks, views.numbers)
        views.upload()
        return views

    def _make_views(self, buffer: TorchStaging, blocks: int, size: int) -> BatchViews:
        shape, rows, of_stacks = (blocks, len(self._layers)), self._rows(buffer, blocks), []
        for stack, own in zip(self._stacks, self._of_stacks, strict=True):
            columns = stack.columns(rows)
            of_stacks.append((stack, buffer.index(*shape)[:, own], columns, stack.values(columns)))
        return BatchViews(buffer.numbers(*shape), buffer.upload_of(*shape, size), of_stacks)

    def _page_numbers(self, blocks: Sequence[int], into: Any = None) -> Any:
        np = arrays.numpy()
        numbers = np.multiply(np.asarray(blocks, np.int64)[:, None], self._steps, out=into)
        numbers += self._starts
        return numbers

    def _rows(self, buffer: TorchStaging, blocks: int) -> Any:
        """Returns the first rows on the device, as (blocks, shards, numbers)."""
        rows = buffer.on_device[: blocks * self.block_bytes]
        return rows.view(self._stacks[0].pages.dtype).view(blocks, self.shards, -1)

    @contextmanager
    def copying(self, buffer: TorchStaging) -> Iterator[None]:
        """Runs the body on the buffer's stream, then records the event for ``buffer.wait``, even
        after an error."""
        with self.on_stream(buffer.stream):
            try:
                yield
            finally:
                buffer.copied = _marker(buffer.stream)

    @contextmanager
    def on_stream(self, stream: Any) -> Iterator[None]:
        """Makes ``stream`` this thread's current CUDA stream within the context.

        It first selects this worker's GPU permanently. Otherwise torch would switch back to the
        thread's previous GPU on exit. That is GPU 0 on a new thread, so it would create a CUDA
        context in another rank's GPU memory.
        """
        import torch

        if stream is None:
            with torch.inference_mode():
                yield
            return
        torch.cuda.set_device(self.device)
        with torch.inference_mode(), torch.cuda.stream(stream):
            yield


def _put(target: Any, index: Any, values: Any) -> None:
    if values is None:
        target[index] = 0
    else:
        target.index_put_((index,), values)


def _marker(stream: Any) -> Any:
    """Returns an event recorded after the work of a stream, or None if there is no stream."""
    import torch

    if stream is None:
        return None
    event = torch.cuda.Event(blocking=True)  # Waiting on a non-blocking event would spin.
    event.record(stream)
    return event


def _sleep_until(marker: Any, device: Any) -> None:
    if marker is not None:
        import torch

        torch.cuda.set_device(device)  # See ``TorchPages.on_stream``.
        marker.synchronize()


def _in_one_storage(layers: Sequence[Any]) -> Sequence[Any]:
    """Returns GPU layers as views of a single torch storage, so that one kernel can copy them all.

    vLLM's extensible cache gives each layer its own storage. The new storage owns no memory, and
    spans the unmapped gaps between layers. That is safe, since an indexing kernel accesses only the
    indexed pages.
    """
    import torch

    storage_at = getattr(torch._C, "_construct_storage_from_data_pointer", None)
    starts = set(map(_allocation, layers))
    if len(starts) < 2 or not layers[0].is_cuda or storage_at is None:
        return layers
    low = min(starts)
    size = max(layer.data_ptr() + _extent(layer) for layer in layers) - low
    storage = storage_at(low, layers[0].untyped_storage().device, size)
    whole = torch.empty(0, dtype=torch.uint8, device=layers[0].device).set_(
        storage, 0, (size,), (1,)
    )
    return [whole.as_strided(each.shape, each.stride(), each.data_ptr() - low) for each in layers]


def _stacks(layers: Sequence[Any]) -> list[LayerStack]:
    """Partitions the layers into ``LayerStack`` objects, each as large as the layer order
    allows."""
    columns = list(accumulate((layer[0, 0].numel() for layer in layers), initial=0))
    runs: list[list[int]] = []
    last_of_kind: dict[Any, list[int]] = {}
    for i, layer in enumerate(layers):
        kind = _allocation(layer), layer.shape, layer.stride()
        run = last_of_kind.get(kind, [])
        uneven = len(run) > 1 and columns[i] - columns[run[-1]] != columns[run[1]] - columns[run[0]]
        if uneven or not run:
            run = last_of_kind[kind] = []
            runs.append(run)
        run.append(i)
    stacks = []
    for run in runs:
        own_layers, own_columns = [layers[i] for i in run], [columns[i] for i in run]
        stacks.append(LayerStack(own_layers, own_columns))
    return stacks


def _pieces(layers: Sequence[Any], shard: int) -> list[list[int]]:
    """Returns the rows of a shard's PieceTable. Adjacent pieces of one allocation are joined."""
    rows: list[list[int]] = []
    previous = None
    for layer in layers:
        page, stride = layer[0, shard], layer.stride(0)
        offsets, length = _runs(page)
        pieces = [[page.data_ptr() + offset, stride, length] for offset in offsets]
        kind = _allocation(layer), stride
        if kind == previous and rows[-1][0] + rows[-1][2] == pieces[0][0]:
            rows[-1][2] += pieces.pop(0)[2]
        rows += pieces
        previous = kind
    return rows


def _runs(page: Any) -> tuple[list[int], int]:
    """Returns the offsets of the contiguous runs in a tensor and their length, in elements."""
    axes = [axis for axis in zip(page.shape, page.stride(), strict=True) if axis[0] > 1]
    length, offsets = 1, [0]
    while axes and axes[-1][1] == length:
        length *= axes.pop()[0]
    for count, stride in axes:
        outer, offsets = offsets, []
        for offset in outer:
            offsets += [offset + i * stride for i in range(count)]
    return offsets, length


def joined(extents: Iterable[Extent]) -> list[Extent]:
    """Merges overlapping or adjacent extents of the same allocation.

    Gaps are not bridged, since an extensible cache has no memory mapped there yet.
    """
    whole: list[Extent] = []
    for extent in sorted(extents, key=lambda extent: extent.allocation + extent.start):
        last = whole[-1] if whole else None
        if last and last.allocation == extent.allocation and extent.start <= last.end:
            whole[-1] = last._replace(end=max(last.end, extent.end))
        else:
            whole.append(extent)
    return whole


def pages_of(
    caches: Mapping[str, Any], names: Sequence[str], blocks: int, page: Mapping[str, int]
) -> TorchPages:
    """Returns the pages of the named layers. Layers that share their memory count once.

    The first dimension of each tensor in ``caches`` counts blocks, or equal subdivisions of blocks.
    ``page`` has each layer's bytes per block. Raises ConfigError if a block spans more than one
    page of a layer.
    """
    distinct = distinct_layers(caches, names)
    return TorchPages([_bytes_of(name, caches[name], blocks, page[name]) for name in distinct])


def pages_by_head(
    caches: Mapping[str, Any], names: Sequence[str], blocks: int, shards: int
) -> TorchPages:
    """Works like ``pages_of``, with each layer's KV heads split into ``shards``.

    The tensors in ``caches`` have the shape (blocks or equal subdivisions of blocks, heads, tokens,
    elements).
    """
    import torch

    layers = []
    for name in distinct_layers(caches, names):
        cache = caches[name].view(torch.uint8)
        layer = cache.unflatten(1, (shards, -1)).unflatten(0, (blocks, -1)).transpose(1, 2)
        layers.append(layer.view(blocks, shards, -1) if layer[0, 0].is_contiguous() else layer)
    return TorchPages(layers)


def dense_bytes(cache: Any, blocks: int) -> Any:
    """Returns a layer's bytes as (blocks, page), or None if a page has gaps between its numbers."""
    parts, size = cache.shape[0] // blocks, cache.element_size()
    page = cache[:parts].numel() * size
    if not page or _extent(cache[:parts]) != page:
        return None
    stride = cache.stride(0) * parts * size
    return _bytes_at(cache, cache.storage_offset() * size, (blocks, page), (stride, 1))


def distinct_layers(caches: Mapping[str, Any], names: Sequence[str]) -> list[str]:
    """Returns ``names`` without the layers that share an earlier layer's memory."""
    first: dict[tuple[int, int], str] = {}
    for name in names:
        first.setdefault((caches[name].data_ptr(), caches[name].stride(0)), name)
    return list(first.values())


def _in_wide_numbers(layers: Sequence[Any]) -> list[Any]:
    """Returns the layers as 64-bit numbers if possible, since torch copies strided bytes slowly."""
    import torch

    try:
        return [layer.view(torch.int64) for layer in layers]
    except RuntimeError:  # some size or offset is not a multiple of eight
        return list(layers)


def _bytes_of(name: str, cache: Any, blocks: int, page: int) -> Any:
    if cache.device.type not in DEVICES:
        raise ConfigError(f"layer {name}: on {cache.device}, must be one of {', '.join(DEVICES)}")
    parts, rest = divmod(cache.shape[0], blocks)
    if rest or not parts or _extent(cache[:parts]) > page:
        raise ConfigError(
            f"layer {name}: {tuple(cache.shape)} with strides {cache.stride()} is not {blocks} "
            f"blocks of {page} bytes each; start vLLM with VLLM_KV_CACHE_LAYOUT=LBHNC (or LBNHC), "
            "in which a block is contiguous within each layer"
        )
    size = cache.element_size()
    stride = cache.stride(0) * parts * size
    return _bytes_at(cache, cache.storage_offset() * size, (blocks, page), (stride, 1))


def _bytes_at(tensor: Any, start: int, shape: Sequence[int], strides: Sequence[int]) -> Any:
    """Returns a view of bytes in the allocation of a tensor."""
    import torch

    empty = torch.empty(0, dtype=torch.uint8, device=tensor.device)
    return empty.set_(tensor.untyped_storage(), start, shape, strides)


def _allocation(tensor: Any) -> int:
    return int(tensor.untyped_storage().data_ptr())


def _extent(tensor: Any) -> int:
    """Returns the number of bytes that the tensor spans, from its first element to its last."""
    steps = zip(tensor.shape, tensor.stride(), strict=True)
    return int((1 + sum((n - 1) * step for n, step in steps)) * tensor.element_size())
