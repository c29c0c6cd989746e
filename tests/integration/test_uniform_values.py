"""Batches of like torch tensors, whose fast path must end as the general one would."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest import mock

import numpy as np
import pytest

pytest.importorskip("torch")

import torch
from clusters import Cluster
from fakecuda import FakeCuda
from fakecuda.torch_shim import FakeTorchGpu
from gpuside import await_index

from p2pkv.adapters.cache import Cache
from p2pkv.calls.tensors import device_calls, gpu_arena, tensor_calls
from p2pkv.config import Limits
from p2pkv.errors import BatchError, InvalidArgument, TensorMismatch
from p2pkv.etcd_server import EtcdCluster

SIZE, MIB = 96 << 10, 1 << 20
LIMITS = Limits(message_bytes_max=MIB)
"""A message holds ten tensors."""


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(2, etcd=etcd, memory_limit_bytes=64 * MIB, prefault=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def kv(cluster: Cluster) -> Iterator[Any]:
    with Cache(cluster.client(limits=LIMITS), owned=True) as cache:
        await_index(cache)
        yield cache.client


@pytest.fixture
def shim(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeTorchGpu]:
    monkeypatch.setattr(gpu_arena, "CHUNK_BYTES", 256 << 10)  # Many values cross a boundary.
    with FakeTorchGpu(FakeCuda()).installed() as shim:
        yield shim
    assert shim.gpu.faults == []


def tensors(shim: FakeTorchGpu, count: int, size: int = SIZE) -> list[Any]:
    made = [torch.empty(size, dtype=torch.uint8, device=shim.device) for _ in range(count)]
    for contents in shim.contents(made):
        contents.random_()
    return made


def are_equal(shim: FakeTorchGpu, some: list[Any], others: list[Any]) -> list[bool]:
    pairs = zip(shim.contents(some), shim.contents(others), strict=True)
    return [one.equal(other) for one, other in pairs]


def test_a_batch_of_several_messages_needs_no_general_path(kv: Any, shim: FakeTorchGpu) -> None:
    own, outs, keys = tensors(shim, 30), tensors(shim, 30), [f"{{a}}{n}" for n in range(30)]
    with (
        mock.patch.object(device_calls, "_put_directly", None),
        mock.patch.object(tensor_calls, "WantedTensors", None),
    ):
        assert kv.batch_put_tensor(zip(keys, own, strict=True)) == [1] * 30
        versions = [out._version for out in outs]
        assert all(a is b for a, b in zip(kv.batch_get_tensor(keys, outs=outs), outs, strict=True))
    assert all(are_equal(shim, own, outs))
    assert all(out._version > before for out, before in zip(outs, versions, strict=True))
    assert np.array_equal(kv.get_tensor(keys[-1]), shim.contents(own[-1]).numpy())


def test_keys_of_several_nodes_and_a_short_rest_are_all_stored(kv: Any, shim: FakeTorchGpu) -> None:
    own, outs, keys = tensors(shim, 41), tensors(shim, 41), [f"spread{n}" for n in range(41)]
    assert kv.batch_put_tensor(zip(keys, own, strict=True)) == [1] * 41
    kv.batch_get_tensor(keys, outs=outs)
    assert all(are_equal(shim, own, outs))


def test_the_last_tensor_of_a_repeated_key_wins(kv: Any, shim: FakeTorchGpu) -> None:
    own = tensors(shim, 11)
    kv.batch_put_tensor(zip(["twice", *map(str, range(9)), "twice"], own, strict=True))
    assert np.array_equal(kv.get_tensor("twice"), shim.contents(own[-1]).numpy())


def test_if_absent_keeps_what_exists(kv: Any, shim: FakeTorchGpu) -> None:
    own, keys = tensors(shim, 4), [f"{{b}}{n}" for n in range(4)]
    kv.put(keys[1], b"old")
    assert kv.batch_put_tensor(zip(keys, own, strict=True), if_absent=True) == [1, 0, 1, 1]
    assert kv.get(keys[1]) == b"old"
    assert np.array_equal(kv.get_tensor(keys[2]), shim.contents(own[2]).numpy())


def test_misses_and_other_tensors_are_told_apart_from_hits(kv: Any, shim: FakeTorchGpu) -> None:
    own, outs = tensors(shim, 1), tensors(shim, 4)
    kv.put_tensor("hit", own[0])
    kv.put_tensor("other dtype", np.zeros(SIZE, np.int8))
    kv.put_tensor("other size", np.zeros(SIZE + 1, np.uint8))
    with pytest.raises(BatchError) as raised:
        kv.batch_get_tensor(["none", "other dtype", "other size", "hit"], outs=outs)
    kinds = [type(result) for result in raised.value.results[:3]]
    assert kinds == [type(None), TensorMismatch, TensorMismatch]
    assert raised.value.results[3] is outs[3]
    assert are_equal(shim, own, outs[3:]) == [True]


def test_a_later_tensor_with_gaps_keeps_its_elements(kv: Any, shim: FakeTorchGpu) -> None:
    first, wide = tensors(shim, 1)[0].view(2, -1), tensors(shim, 1, 2 * SIZE)[0].view(2, -1)
    own = [first, wide[:, : SIZE // 2]]
    kv.batch_put_tensor(zip(["dense", "with gaps"], own, strict=True))
    assert np.array_equal(kv.get_tensor("with gaps"), shim.contents(own[1]).numpy())


@pytest.mark.parametrize(("spoil", "said"), [("freed", "storage was freed"), ("grad", "grad")])
def test_a_later_tensor_is_checked_like_the_first(
    kv: Any, shim: FakeTorchGpu, spoil: str, said: str
) -> None:
    plain = [torch.zeros(SIZE) for _ in range(2)]
    if spoil == "freed":
        plain[1].untyped_storage().resize_(0)
    with torch._C.DisableTorchFunctionSubclass():
        own = [torch.Tensor._make_subclass(shim._tensor_class, each) for each in plain]
        own[1].requires_grad = spoil == "grad"
    with pytest.raises(InvalidArgument, match=said):
        kv.batch_put_tensor(zip(["good", "bad"], own, strict=True))
    assert not kv.exists("good")


@pytest.mark.parametrize("when", ["before the allocation", "during the copy"])
def test_python_finishes_a_put_whose_node_is_late(
    cluster: Cluster, kv: Any, shim: FakeTorchGpu, when: str
) -> None:
    own, keys = tensors(shim, 4), [f"{{late}}{when}{n}" for n in range(4)]
    node, finish = cluster[kv.locate(keys)[0].member.node], kv._driver.finish

    def resume_and_finish(*arguments: Any) -> Any:
        node.resume()
        return finish(*arguments)

    if when == "during the copy":
        shim.gpu.library.before_copies = node.pause
    else:
        node.pause()
    try:
        with mock.patch.object(kv._driver, "finish", wraps=resume_and_finish) as finished:
            assert kv.batch_put_tensor(zip(keys, own, strict=True)) == [1] * 4
    finally:
        node.resume()
    assert finished.call_count == 1
    assert sum(int(line.split()[1]) for line in shim.gpu.log if "to_host" in line) == 4 * SIZE
    assert all(map(np.array_equal, kv.batch_get_tensor(keys), shim.contents(own)))
