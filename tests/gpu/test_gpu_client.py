"""The client's puts and gets of torch's and cupy's arrays, on each path to a node."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from gpus import IS_REAL, assert_same, noise
from ways import KIB, MIB

from p2pkv.calls.tensors import staging

pytestmark = pytest.mark.processes

SIZES = [1, 5000, MIB + 1, *[40 * MIB] * IS_REAL]
"""The largest exceeds a staging buffer, and spans several registrations of the node's memory."""
DTYPES = ["bool", "int8", "uint16", "int32", "int64", "float16", "bfloat16", "float32", "float64"]
DTYPES += ["complex64"]
DTYPES_OF_TORCH = ["float8_e4m3fn", "float8_e5m2"]
VIEWS = {
    "a block of each layer": np.s_[:8, 1],
    "more runs than are copied singly": np.s_[:, 1:3],
    "every third number": np.s_[:4, :, ::3],
}


@pytest.mark.long_unless("torch-*", "cupy-direct")
def test_values_of_each_size_move_between_the_gpu_and_the_host(gpu, kv):
    for size in SIZES:
        data = noise(size)
        kv.put_tensor("from the GPU", gpu.upload(data))
        assert_same(kv.get_tensor("from the GPU", framework="numpy"), data)
        kv.put_tensor("from the host", data)
        assert_same(gpu.download(kv.get_tensor("from the host", out=gpu.zeros(size))), data)
        made = kv.get_tensor("from the host", framework=gpu.name, device="cuda")
        assert_same(gpu.download(made), data)


@pytest.mark.long_unless("*-direct*", "*-tcp*")
def test_a_transposed_array_keeps_its_dtype_and_strides(gpu, kv):
    for dtype in DTYPES + DTYPES_OF_TORCH * (gpu.name == "torch"):
        data = noise(30, 400) % (2 if dtype == "bool" else 255)
        array = gpu.as_type(gpu.upload(data), dtype).T
        kv.put_tensor(dtype, array)
        found = kv.get_tensor(dtype, like=array)
        assert (found.dtype, gpu.strides(found)) == (array.dtype, gpu.strides(array))
        assert_same(gpu.download(gpu.as_type(found.T, "uint8")), data)


@pytest.mark.long_unless("*-direct*", "*-tcp*")
@pytest.mark.parametrize("view", VIEWS.values(), ids=VIEWS)
def test_a_strided_view_is_read_and_written_without_its_gaps(gpu, kv, view):
    data, around = (noise(2 * staging.DEVICE_RUNS_MAX, 4, 2 * KIB) for _ in range(2))
    source, target = gpu.upload(data), gpu.upload(around)
    kv.put_tensor("view", source[view])
    assert_same(kv.get_tensor("view", framework="numpy"), data[view])
    kv.get_tensor("view", out=target[view])
    around[view] = data[view]
    assert_same(gpu.download(target), around)


@pytest.mark.long_unless("*-direct")
def test_a_thread_that_has_never_used_cuda_can_put_and_get(gpu, kv):
    data = noise(MIB)
    source, target = gpu.upload(data), gpu.zeros(MIB)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(kv.put_tensor, "thread", source).result()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(kv.get_tensor, "thread", out=target).result()
    assert_same(gpu.download(target), data)
