"""The engine's cache as pages of bytes, and the host memory through which they go.

A block has a page in the memory of each layer of its group. A value in the store is one shard of
those pages (see ``shards``), one layer after the other. Blocks are gathered into rows of a staging
buffer, each row with its values side by side. A GPU needs that anyway (pinned, one transfer for
many blocks), and they are scattered from there.

Between host and GPU only whole rows travel. One layer's columns are not contiguous, and torch would
copy them through pageable memory and wait for each (``aten/src/ATen/native/cuda/Copy.cu``).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, Protocol

from p2pkv.errors import ConfigError

DEVICES = ("cpu", "cuda")


class StagingBuffer(Protocol):
    """Host memory with room for some blocks, of whichever group of layers."""

    view: memoryview


class Pages(Protocol):
    """The engine's memory for one group of layers. Any thread may copy, each with a buffer of its
    own."""

    block_bytes: int
    shards: int
    """A block is so many values of equal size; 0 if this worker has no layer of the group."""

    def now(self) -> Any:
        """Returns a marker on the device's stream, by which all earlier work is done."""

    def staging(self, rows: int) -> StagingBuffer: ...

    def gather(self, blocks: Sequence[int], into: Any, after: Any) -> None:
        """Copies blocks into the first rows of a buffer, once the marker ``after`` is reached."""

    def scatter(self, source: Any, blocks: Sequence[int], after: Any) -> None:
        """Copies the first rows of a buffer into blocks, once the marker ``after`` is reached."""


class TorchStaging:
    def __init__(self, rows: int, row_bytes: int, device: Any) -> None:
        import torch

        pinned = device.type == "cuda"
        self.tensor = torch.zeros(
            rows * row_bytes, dtype=torch.uint8, device="cpu", pin_memory=pinned
        )
        self.on_device = self.tensor.to(device)
        """A copy of the rows on the engine's device.

        On a CPU it is ``tensor`` itself. It is allocated at startup, because later the engine may
        have left no free memory.
        """
        self.view = memoryview(self.tensor.numpy())


class TorchPages:
    """Tensors of torch, in host memory or on a CUDA device."""

    def __init__(self, layers: Sequence[Any]) -> None:
        """Takes each layer's bytes, as (blocks, page) or as (blocks, shards, ...)."""
        import torch

        layers = [layer.unsqueeze(1) if layer.dim() == 2 else layer for layer in layers]
        self.device = layers[0].device if layers else torch.device("cpu")
        self.shards = int(layers[0].shape[1]) if layers else 0
        self.block_bytes = sum(int(layer[0].numel()) for layer in layers)
        self._layers = _in_wide_numbers(layers)
        self._cuda = self.device.type == "cuda"
        self._stream = torch.cuda.Stream(self.device) if self._cuda else None

    def now(self) -> Any:
        if not self._cuda:
            return None
        import torch

        event = torch.cuda.Event()
        event.record(torch.cuda.current_stream(self.device))
        return event

    def staging(self, rows: int) -> TorchStaging:
        import torch

        with torch.cuda.device(self.device) if self._cuda else nullcontext():
            return TorchStaging(rows, self.block_bytes, self.device)

    def gather(self, blocks: Sequence[int], into: TorchStaging, after: Any) -> None:
        with self._copying(blocks, after) as index:
            size = len(blocks) * self.block_bytes
            for layer, columns in self._columns(into.on_device[:size], len(blocks)):
                columns.copy_(layer.index_select(0, index))
            if into.on_device is not into.tensor:
                into.tensor[:size].copy_(into.on_device[:size], non_blocking=True)

    def scatter(self, source: TorchStaging, blocks: Sequence[int], after: Any) -> None:
        with self._copying(blocks, after) as index:
            size = len(blocks) * self.block_bytes
            if source.on_device is not source.tensor:
                source.on_device[:size].copy_(source.tensor[:size], non_blocking=True)
            for layer, columns in self._columns(source.on_device[:size], len(blocks)):
                layer.index_copy_(0, index, columns)

    def _columns(self, memory: Any, blocks: int) -> Iterator[tuple[Any, Any]]:
        """Yields each layer with its part of the rows, in the layer's shape."""
        rows, low = memory.view(self._layers[0].dtype).view(blocks, self.shards, -1), 0
        for layer in self._layers:
            shape = layer.shape[2:]
            yield layer, rows[:, :, low : low + shape.numel()].unflatten(2, shape)
            low += shape.numel()

    @contextmanager
    def _copying(self, blocks: Sequence[int], after: Any) -> Iterator[Any]:
        """Gives the blocks as an index, for copies that are done at the end."""
        import torch

        with torch.inference_mode(), self._on_stream(after) if self._cuda else nullcontext():
            yield torch.tensor(blocks, dtype=torch.int64, device=self.device)

    @contextmanager
    def _on_stream(self, after: Any) -> Iterator[None]:
        """Puts the thread's work on our stream, and sleeps at the end until it is done.

        The thread stays on our GPU. A new thread is on GPU 0, and to leave a stream is to choose
        the former GPU again, which would make a context in the memory of another rank.
        """
        import torch

        assert self._stream is not None
        torch.cuda.set_device(self.device)
        with torch.cuda.stream(self._stream):
            if after is not None:
                self._stream.wait_event(after)
            try:
                yield
            finally:
                done = torch.cuda.Event(blocking=True)  # waiting for the stream itself would spin
                done.record(self._stream)
                done.synchronize()


def pages_of(
    caches: Mapping[str, Any], names: Sequence[str], blocks: int, page: Mapping[str, int]
) -> TorchPages:
    """Returns the pages of these layers. Layers that share their memory count once.

    The first dimension of each tensor in ``caches`` is blocks, or even parts of them. ``page`` has
    the bytes of a block in each layer. Raises ConfigError for memory in which blocks do not lie
    whole.
    """
    distinct = _distinct(caches, names)
    return TorchPages([_bytes_of(name, caches[name], blocks, page[name]) for name in distinct])


def pages_by_head(
    caches: Mapping[str, Any], names: Sequence[str], blocks: int, shards: int
) -> TorchPages:
    """Works like ``pages_of``, with the KV heads of each layer cut into ``shards``.

    The tensors in ``caches`` are (blocks or even parts of them, heads, tokens, numbers).
    """
    import torch

    layers = []
    for name in _distinct(caches, names):
        cache = caches[name].view(torch.uint8)
        layer = cache.unflatten(1, (shards, -1)).unflatten(0, (blocks, -1)).transpose(1, 2)
        layers.append(layer.view(blocks, shards, -1) if layer[0, 0].is_contiguous() else layer)
    return TorchPages(layers)


def _distinct(caches: Mapping[str, Any], names: Sequence[str]) -> list[str]:
    """Returns the first name of each layer's memory."""
    first: dict[tuple[int, int], str] = {}
    for name in names:
        first.setdefault((caches[name].data_ptr(), caches[name].stride(0)), name)
    return list(first.values())


def _in_wide_numbers(layers: Sequence[Any]) -> list[Any]:
    """Returns the layers as 64-bit numbers if possible, since torch copies strided bytes slowly."""
    import torch

    try:
        return [layer.view(torch.int64) for layer in layers]
    except RuntimeError:  # some size or offset is no multiple of eight
        return list(layers)


def _bytes_of(name: str, cache: Any, blocks: int, page: int) -> Any:
    import torch

    if cache.device.type not in DEVICES:
        raise ConfigError(f"layer {name}: on {cache.device}, must be one of {', '.join(DEVICES)}")
    parts, rest = divmod(cache.shape[0], blocks)
    if rest or not parts or _extent(cache[:parts]) > page:
        raise ConfigError(
            f"layer {name}: {tuple(cache.shape)} with strides {cache.stride()} is not {blocks} "
            f"blocks of {page} bytes each; start vLLM with VLLM_KV_CACHE_LAYOUT=LBHNC (or LBNHC), "
            "in which a block lies whole in each layer"
        )
    size = cache.element_size()
    stride = cache.stride(0) * parts * size
    empty = torch.empty(0, dtype=torch.uint8, device=cache.device)
    return empty.set_(
        cache.untyped_storage(), cache.storage_offset() * size, (blocks, page), (stride, 1)
    )


def _extent(tensor: Any) -> int:
    """Returns the number of bytes that the tensor spans, from its first element to its last."""
    steps = zip(tensor.shape, tensor.stride(), strict=True)
    return int((1 + sum((n - 1) * step for n, step in steps)) * tensor.element_size())
