"""The pages of a vLLM worker on a host with several GPUs, and layouts that have no pages."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

from p2pkv.adapters.vllm import pages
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
    monkeypatch.setattr(torch.Tensor, "to", lambda self, _: to(self, "cpu", copy=True))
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
