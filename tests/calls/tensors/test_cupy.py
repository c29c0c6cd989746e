"""What only the mock can show of the real cupy. ``tests/gpu/`` has the rest."""

import importlib.util
import os

import numpy as np
import pytest
from fakecuda import FakeCuda
from fakecuda.cupy_shim import contents, installed
from ways import WAYS, a_client, a_node

from p2pkv.calls.tensors import staging
from p2pkv.calls.tensors.header import FLOAT4_PAIR, TensorHeader
from p2pkv.errors import InvalidArgument

pytest.importorskip("ml_dtypes")
pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not importlib.util.find_spec("cupy"), reason="cupy is not installed"),
]


@pytest.fixture(scope="module")
def node():
    with a_node() as node:
        yield node


@pytest.fixture(scope="module", params=WAYS)
def kv(node, request):
    with a_client(node, request.param) as client:
        yield client


@pytest.fixture(scope="module")
def far(node):
    with a_client(node, "tcp") as client:
        yield client


@pytest.fixture
def gpu():
    staging.forget_stages()
    yield (gpu := FakeCuda())
    staging.forget_stages()
    assert gpu.faults == []


@pytest.fixture
def cupy(gpu):
    with installed(gpu) as cupy:
        yield cupy


def numbers(*shape, dtype="float32"):
    return np.frombuffer(os.urandom(np.prod(shape)), np.uint8).reshape(shape).astype(dtype)


def same(a, b):
    return (a.dtype, a.shape, a.tobytes()) == (b.dtype, b.shape, b.tobytes())


def streams_used(gpu):
    return {int(line.split()[-1]) for line in gpu.log if line.startswith(("to_", "wait"))}


def test_a_dtype_that_cupy_lacks_names_the_alternative(far, cupy):
    far.put("float4", TensorHeader(FLOAT4_PAIR, (2,)).encode() + b"ab")
    with pytest.raises(InvalidArgument, match="cupy does not support it; pass framework='torch'"):
        far.get_tensor("float4", framework="cupy")


def test_values_are_loaded_into_a_registered_cache_of_bfloat16(kv, cupy):
    cache, page = cupy.zeros((4, 8192), "bfloat16"), numbers(8192, dtype="bfloat16")
    cupy.cuda.get_current_stream().synchronize()
    kv.put("page", page.tobytes())
    address = kv.register_buffer(cache)
    kv.batch_get_into(["page"], [[(address + 2 * page.nbytes, page.nbytes)]])
    kv.unregister_buffer(address)
    assert same(contents(cache[2]), page)


def test_batches_wait_for_the_pending_work_of_a_blocking_stream(kv, cupy):
    data, keys = numbers(8, 1000), [f"pending {n}" for n in range(8)]
    with cupy.cuda.Stream():
        kv.batch_put_tensor({key: cupy.asarray(row) for key, row in zip(keys, data, strict=True)})
        outs = [cupy.asarray(row[::-1].copy()) for row in data]
        kv.batch_get_tensor(keys, outs=outs)
        cupy.cuda.get_current_stream().synchronize()
    assert same(np.stack([contents(out) for out in outs]), data)


def test_registered_arrays_of_one_type_keep_their_own_streams(kv, cupy, gpu):
    arrays = [gpu.protected(np.zeros(4096, np.uint8), stream=stream) for stream in (7, 8)]
    parts = [(kv.register_buffer(array), array.nbytes) for array in arrays]
    for array in arrays:
        array.write_later(1)
    kv.batch_put_from(["streams"], [parts])
    for array in arrays:
        kv.unregister_buffer(array)
    assert kv.get("streams") == b"\1" * 8192


def test_arrays_are_made_on_the_gpu_with_the_strides_of_what_was_put(kv, cupy):
    data = np.asfortranarray(numbers(20, 30))
    kv.put_tensor("cupy", array := cupy.asarray(data))
    for options in {"framework": "cupy"}, {"like": array}, {"device": 0, "framework": "cupy"}:
        found = kv.get_tensor("cupy", **options)
        assert isinstance(found, cupy.ndarray)
        assert same(contents(found), data)
        assert found.strides == data.strides
        contents(found)[...] = 0  # cupy's pool reuses this memory.
    found, missing = kv.batch_get_tensor(["cupy", "none"], framework="cupy")
    assert same(contents(found), data)
    assert missing is None


def test_a_fragmented_array_is_packed_on_the_gpu_and_copied_once(far, cupy, gpu):
    data = numbers(600, 10, 3)
    far.put_tensor("runs", cupy.asarray(data)[:, 2:8])
    assert same(far.get_tensor("runs"), data[:, 2:8])
    whole = cupy.zeros(data.shape, data.dtype)
    assert far.get_tensor("runs", out=(out := whole[:, 2:8])) is out
    assert same(contents(out), data[:, 2:8])
    assert not contents(whole)[:, :2].any()
    assert sum("to_host" in line or "to_device" in line for line in gpu.log) == 2


def test_a_get_into_other_strides_uses_the_callers_stream_and_completes_before_returning(
    kv, cupy, gpu
):
    kv.put_tensor("stream", data := numbers(20, 30))
    with cupy.cuda.Stream(non_blocking=True) as stream:
        assert same(contents(kv.get_tensor("stream", framework="cupy")), data)
        out = cupy.zeros(data.shape, data.dtype, order="F")
        assert same(contents(kv.get_tensor("stream", out=out)), data)
    assert streams_used(gpu) == {stream.ptr}


def test_device_cuda_without_an_index_means_cupys_current_gpu(kv, cupy, gpu):
    kv.put_tensor("current", numbers(20, 30))
    with gpu.on(3):
        empty = cupy.empty(0)
        for options in {}, {"device": "cuda"}, {"like": gpu.array(np.zeros(0))}:
            assert kv.get_tensor("current", framework="cupy", **options).device.id == 3
    assert kv.get_tensor("current", like=empty).device.id == 3
    assert gpu.contexts == {3}


def test_cupy_works_on_the_gpu_of_the_array_whichever_is_current(kv, cupy, gpu):
    data = numbers(600, 10, 3)
    with gpu.on(3):
        array, out = cupy.asarray(data)[:, 2:8], cupy.zeros(data.shape, data.dtype)[:, 2:8]
    with cupy.cuda.Stream(non_blocking=True) as of_another_gpu:
        kv.put_tensor("elsewhere", array)
        assert same(contents(kv.get_tensor("elsewhere", out=out)), data[:, 2:8])
    assert gpu.contexts == {3}
    assert of_another_gpu.ptr not in streams_used(gpu)
