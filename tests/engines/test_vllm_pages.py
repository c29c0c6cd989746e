"""The pages of a vLLM worker: on a host with several GPUs, and in each layout."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace as Fields
from typing import Any

import pytest

from p2pkv.adapters.vllm.worker import pages
from p2pkv.errors import ConfigError

OWN = 3


class Current(threading.local):
    device = 0
    stream: Any = None


class Gpus:
    """Stands for ``torch.cuda``, by the rules of CUDA 12.

    A new thread is on GPU 0. To choose a GPU or one of its streams makes a context there, and to
    leave a stream is to choose the former one.
    """

    def __init__(self) -> None:
        self.current = Current()
        self.contexts: set[int] = set()
        self.log: list[str] = []
        gpus = self

        class Stream:
            def __init__(self, device: Any) -> None:
                self.device = device

            def wait_event(self, event: Any) -> None:
                gpus.log.append("stream waits")

            def synchronize(self) -> None:
                gpus.log.append("thread spins")

        class Event:
            def __init__(self, blocking: bool = False) -> None:
                self.blocking = blocking

            def record(self, stream: Stream) -> None:
                gpus.log.append("record ours" if stream is gpus.current.stream else "record other")

            def synchronize(self) -> None:
                gpus.log.append("thread sleeps" if self.blocking else "thread spins")

        self.Stream = self.current_stream = Stream
        self.Event = Event

    def set_device(self, device: Any) -> None:
        self.current.device = getattr(device, "index", device)
        self.contexts.add(self.current.device)

    @contextmanager
    def device(self, device: Any) -> Iterator[None]:
        before = self.current.device
        self.set_device(device)
        yield
        self.current.device = before

    @contextmanager
    def stream(self, stream: Any) -> Iterator[None]:
        before, self.current.stream = self.current.device, stream
        self.set_device(stream.device)
        yield
        self.current.stream = None
        self.set_device(before)


@pytest.fixture
def gpus(monkeypatch: pytest.MonkeyPatch) -> Gpus:
    import torch

    gpus, zeros, tensor, to = Gpus(), torch.zeros, torch.tensor, torch.Tensor.to

    def pinned_zeros(*shape: Any, pin_memory: bool = False, **more: Any) -> Any:
        if pin_memory:
            gpus.contexts.add(gpus.current.device)
        return zeros(*shape, **more)

    for name in ("Stream", "Event", "current_stream", "set_device", "device", "stream"):
        monkeypatch.setattr(torch.cuda, name, getattr(gpus, name))
    monkeypatch.setattr(torch, "zeros", pinned_zeros)
    monkeypatch.setattr(torch, "tensor", lambda data, dtype, device: tensor(data, dtype=dtype))
    monkeypatch.setattr(torch.Tensor, "to", lambda self, _, copy: to(self, "cpu", copy=copy))
    return gpus


def test_threads_of_a_worker_keep_to_its_gpu_and_sleep_while_it_copies(gpus: Gpus) -> None:
    import torch

    class OnGpu(torch.Tensor):
        device = torch.device("cuda", OWN)

    def on_new_thread(call: Any, *arguments: Any) -> Any:
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(call, *arguments).result()

    layers = [torch.randint(0, 256, (4, 64), dtype=torch.uint8) for _ in range(2)]
    memory = pages.TorchPages([layer.as_subclass(OnGpu) for layer in layers])
    rows, now = on_new_thread(memory.staging, 1), memory.now()
    gpus.log.clear()
    on_new_thread(memory.gather, [1], rows, now)
    on_new_thread(memory.scatter, rows, [2], now)
    assert gpus.log[-1] == "record ours", "the thread is free while the GPU copies"
    on_new_thread(rows.wait)
    assert all(torch.equal(layer[1], layer[2]) for layer in layers)
    assert gpus.contexts == {OWN}
    assert gpus.log == ["stream waits", "record ours", "thread sleeps"] * 2


@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("tokens_first", [False, True], ids=["LBHNC", "LBNHC"])
def test_a_shard_has_the_bytes_of_its_heads_whatever_the_rank_holds(
    tokens_first: bool, parts: int
) -> None:
    import torch

    def laid_out(cache: Any) -> Any:
        return cache.transpose(1, 2).contiguous().transpose(1, 2) if tokens_first else cache.clone()

    source = {name: laid_out(torch.randn(3 * parts, 4, 8, 6)) for name in "ab"}
    whole = pages.pages_by_head(source, "ab", 3, shards=2)
    rows = whole.staging(1)
    whole.gather([2], rows, None)
    for rank, value in enumerate(rows.tensor.chunk(2)):
        target = {name: laid_out(torch.zeros(3 * parts, 2, 8, 6)) for name in "ab"}
        half = pages.pages_by_head(target, "ab", 3, shards=1)
        own = half.staging(1)
        own.tensor.copy_(value)
        half.scatter(own, [0], None)
        for name in "ab":
            assert target[name][:parts].equal(source[name][2 * parts :, 2 * rank : 2 * rank + 2])
            assert not target[name][parts:].any()


def test_a_layout_with_heads_before_blocks_is_refused_with_the_way_out() -> None:
    import torch

    heads_first = torch.zeros((2, 6, 16, 8), dtype=torch.uint8).transpose(0, 1)
    with pytest.raises(ConfigError, match="VLLM_KV_CACHE_LAYOUT=LBHNC"):
        pages.pages_of({"a": heads_first}, ["a"], 6, {"a": 256})
    assert pages.pages_of({"a": heads_first.contiguous()}, ["a"], 6, {"a": 256}).block_bytes == 256


def memory_of(layers: dict[str, tuple[int, int, dict[str, Any]]], **engine: Any) -> Any:
    """Returns what rank 1 of 2 holds of one group. Each layer is given by its heads on this rank,
    its bytes for a token, and what else its spec says."""
    import torch

    from p2pkv.adapters.vllm.options import Options
    from p2pkv.adapters.vllm.worker.memory import WorkerMemory

    caches, specs = {}, {}
    for name, (heads, size, fields) in layers.items():
        caches[name] = torch.zeros((3, heads, 16, size), dtype=torch.uint8)
        page = heads * 16 * size
        usual = {
            "num_kv_heads": heads,
            "num_head_slots": None,
            "kv_quant_mode": Fields(name="NONE"),
        }
        specs[name] = Fields(page_size_bytes=page, unpadded_page_size_bytes=page, **usual | fields)
    group = Fields(prefix_cacheable=True, layer_names=list(layers), kv_cache_specs=specs)
    backend = Fields(get_name=lambda: engine.get("backend", "FLASH_ATTN"))
    config = Fields(
        parallel_config=Fields(
            rank=1, tensor_parallel_size=2, world_size=engine.get("world_size", 2),
            decode_context_parallel_size=1,
            pipeline_parallel_size=engine.get("world_size", 2) // 2,
        ),
        model_config=Fields(
            get_total_num_kv_heads=lambda: 4, hf_text_config=Fields(model_type="llama")
        ),
        speculative_config=None,
        compilation_config=Fields(
            static_forward_context=dict.fromkeys(layers, Fields(get_attn_backend=lambda: backend))
        ),
    )  # fmt: skip
    options = Options(naming=engine.get("naming", "content"))
    return WorkerMemory(caches, Fields(kv_cache_groups=[group], num_blocks=3), config, options)


def test_a_rank_holds_the_shards_of_its_heads() -> None:
    facts = memory_of({"a": (2, 8, {}), "b": (2, 8, {})}).facts
    assert facts.shards == [range(2, 4)]
    assert facts.layout_by_head


def test_mla_and_its_indexer_are_one_value_that_only_the_first_rank_saves() -> None:
    latent = {"max_tp_shards": 1}
    memory = memory_of({"attention": (1, 656, latent), "indexer": (1, 132, latent)})
    ((group_pages, first_shard, writer),) = memory.groups
    assert (group_pages.block_bytes, first_shard, writer) == (16 * (656 + 132), 0, False)
    assert memory.facts.layout_by_head


@pytest.mark.parametrize(
    ("second_layer", "engine"),
    [
        ((1, 8, {}), {}),
        ((2, 8, {"num_head_slots": 2}), {}),
        ((2, 8, {"kv_quant_mode": Fields(name="FP8_PER_TOKEN_HEAD")}), {}),
        ((2, 8, {}), {"backend": "ROCM_ATTN"}),
        ((2, 8, {}), {"world_size": 4}),
        ((2, 8, {}), {"naming": "legacy"}),
    ],
    ids=["other heads", "packed heads", "scales", "other backend", "pipeline", "legacy"],
)
def test_a_rank_keeps_its_blocks_to_itself_where_heads_cannot_be_told_apart(
    second_layer: Any, engine: dict[str, Any]
) -> None:
    facts = memory_of({"a": (2, 8, {}), "b": second_layer}, **engine).facts
    assert (facts.shards, facts.layout_by_head) == ([range(1, 2)], "")
