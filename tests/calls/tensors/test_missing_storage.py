"""Tensors and buffers that have no memory behind them are the caller's error, on every path."""

from __future__ import annotations

import ctypes
import mmap
from types import SimpleNamespace

import numpy as np
import pytest
from ways import KIB, MIB, WAYS, a_client, a_node

from p2pkv.calls.tensors import arrays
from p2pkv.errors import InvalidArgument
from p2pkv.protocol.buffers import bytes_of
from p2pkv.transport.shared_memory import SharedArena

pytestmark = [pytest.mark.processes, pytest.mark.filterwarnings("ignore")]


@pytest.fixture(scope="module")
def node():
    with a_node() as node:
        yield node


@pytest.fixture(scope="module", params=WAYS)
def kv(node, request):
    with a_client(node, request.param) as client:
        yield client


@pytest.fixture(scope="module")
def torch():
    return pytest.importorskip("torch")


@pytest.fixture(scope="module")
def sharded(torch):
    from torch import distributed
    from torch.distributed.tensor import DTensor, Shard

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
        mesh = distributed.init_device_mesh("cpu", (1,))
    yield DTensor.from_local(torch.zeros(4), mesh, [Shard(0)])
    distributed.destroy_process_group()


def hollow_tensors(torch):
    """Yields tensors, each with a part of the error that it causes."""

    class Wrapper(torch.Tensor):
        __torch_dispatch__ = classmethod(lambda *_: NotImplemented)

    def shrunk(tensor, size):
        tensor.untyped_storage().resize_(size)
        return tensor

    ones = torch.ones(4)
    yield shrunk(torch.ones(4), 0), "freed"
    yield shrunk(torch.ones(8)[4:], 31), "needs 32 bytes"
    yield shrunk(torch.ones(8)[::2], 16), "needs 28 bytes"
    yield shrunk(torch.ones(4, dtype=torch.cfloat).conj(), 0), "freed|conjugated"
    yield torch.Tensor._make_wrapper_subclass(Wrapper, (4,), (1,), 8), "Wrapper has no storage"
    yield torch.masked.masked_tensor(ones, ones > 0), "to_tensor"
    yield torch.nested.nested_tensor([ones, ones[:2]]), "unbind"
    yield torch.nested.nested_tensor([ones, ones[:2]], layout=torch.jagged), "unbind"
    yield torch.nn.UninitializedBuffer(), "materialize"
    yield torch._subclasses.FakeTensorMode().from_tensor(ones), "FakeTensorMode"
    yield torch._efficientzerotensor(4), "storage"
    freed = shrunk(torch.ones(4), 0)
    dlpack = {name: getattr(freed, name) for name in ("__dlpack__", "__dlpack_device__")}
    yield SimpleNamespace(**dlpack), "no storage|DLPack"
    interface = {"shape": (4,), "typestr": "<f4", "data": (0, False), "version": 3}
    yield SimpleNamespace(__array_interface__=interface), "no storage"
    yield SimpleNamespace(__cuda_array_interface__=interface), "no storage"


def test_a_tensor_without_storage_is_rejected_and_nothing_changes(kv, torch, sharded):
    kv.put_tensor("stored", torch.ones(4))
    plain = torch.zeros(4)
    for tensor, fix in [(sharded, "to_local.*full_tensor"), *hollow_tensors(torch)]:
        with pytest.raises(InvalidArgument, match=fix):
            kv.put_tensor("new", tensor)
        with pytest.raises(InvalidArgument, match=fix):
            kv.batch_put_tensor({"new": plain, "other": tensor})
        with pytest.raises(InvalidArgument, match=fix):
            kv.get_tensor("stored", out=tensor)
        with pytest.raises(InvalidArgument, match=fix):
            kv.batch_get_tensor(["stored"] * 2, outs=[plain, tensor])
        with pytest.raises(InvalidArgument):
            kv.register_buffer(tensor)
        with pytest.raises(InvalidArgument):
            kv.get_into("stored", [tensor])
    assert not kv.exists("new")
    assert not plain.any()


def test_a_tensor_inside_vmap_is_rejected(torch):
    with pytest.raises(InvalidArgument, match="no storage"):
        torch.vmap(arrays.memory_of)(torch.ones(2, 4))


def test_subclasses_with_storage_and_local_shards_work(kv, torch, sharded):
    value = torch.rand(4)
    frozen = torch.nn.Parameter(torch.zeros(4), requires_grad=False)
    tagged = torch.zeros(8)[4:].as_subclass(type("Tagged", (torch.Tensor,), {}))
    kv.put_tensor("value", value)
    for out in frozen, tagged, sharded.to_local():
        kv.get_tensor("value", out=out)
        kv.put_tensor("copy", out)
        assert torch.equal(kv.get_tensor("copy", like=sharded), value)
    assert torch.equal(sharded.full_tensor(), value)


@pytest.mark.parametrize("size", [64, 200 * KIB, 2 * MIB])
def test_a_buffer_at_address_zero_is_rejected(kv, size):
    null = memoryview((ctypes.c_ubyte * size).from_address(0))
    kv.put("bytes", bytes(size))
    assert kv.get("bytes") == bytes(size)
    for call in (
        lambda: kv.get_into("bytes", null),
        lambda: kv.get_into("bytes", [bytearray(1), null]),
        lambda: kv.batch_get_into(["bytes"], [null]),
        lambda: kv.put("new", null),
        lambda: kv.put_from("new", [b"x", null]),
        lambda: kv.batch_put({"new": null}),
        lambda: kv.register_buffer(null),
    ):
        with pytest.raises(InvalidArgument, match="address 0"):
            call()


def test_memory_that_the_kernel_cannot_access_is_not_blamed_on_the_node(node):
    memory = np.frombuffer(mmap.mmap(-1, MIB), np.uint8)
    last_page = ctypes.c_void_p(memory[-mmap.PAGESIZE :].ctypes.data)
    assert ctypes.CDLL(None).mprotect(last_page, mmap.PAGESIZE, 0) == 0
    with a_client(node, "tcp") as kv:
        for size in 500 * KIB, 900 * KIB:
            kv.put("whole", bytes(size))
            with pytest.raises(InvalidArgument, match="cannot be written"):
                kv.get_into("whole", memory[-size:])
            with pytest.raises(InvalidArgument, match="cannot be read"):
                kv.put("whole", memory[-size:])
            assert kv.get("whole") == bytes(size)


def test_a_failed_copy_into_shared_memory_is_raised_and_not_retried(node, monkeypatch):
    attempts = []

    def fail(*arguments):
        attempts.append(arguments)
        raise InvalidArgument("copy: failed")

    with a_client(node, "auto") as kv:
        with monkeypatch.context() as patch:
            patch.setattr(SharedArena, "write", fail)
            patch.setattr(kv._direct, "_request", lambda *_: None)
            with pytest.raises(InvalidArgument, match="copy: failed"):
                kv.put("copied", bytes(800 * KIB))
        assert len(attempts) == 1
        assert not kv.exists("copied")
        assert kv.put("copied", bytes(800 * KIB)) == 1


@pytest.mark.parametrize("error", [BufferError("sharded"), TypeError("donated")], ids=str)
def test_an_array_that_jax_cannot_export_is_rejected(error):
    def export(**_):
        raise error

    for device in (export, lambda: (1, 0)):
        with pytest.raises(InvalidArgument, match=f"{error}.*numpy.asarray"):
            arrays.memory_of(SimpleNamespace(__dlpack__=export, __dlpack_device__=device))


def test_a_value_that_jax_cannot_view_as_bytes_is_rejected():
    class LikeJax(np.ndarray):
        def view(self, dtype):
            raise TypeError(f"got dtype {dtype} in view")

    with pytest.raises(InvalidArgument, match=r"numpy\.asarray"):
        bytes_of(LikeJax(4, "datetime64[s]"), "value")
