"""Tensors of several frameworks, there and back, on every way to a node."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import sys
import threading
import tracemalloc
import types
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import msgspec
import numpy as np
import pytest
from fakecuda import FakeCuda, synchronize
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from numpy.lib.stride_tricks import as_strided
from seeds import amount
from ways import KIB, MIB, WAYS, a_client, a_node

from p2pkv import NodeThread
from p2pkv.calls.tensors import arrays, cuda, dlpack, staging
from p2pkv.calls.tensors.header import ITEMSIZES, PREFIX, TensorHeader, decode
from p2pkv.calls.tensors.layouts import Layout, packed
from p2pkv.errors import (
    BatchError,
    ClosedClient,
    ConfigError,
    CorruptValue,
    DeviceError,
    InvalidArgument,
    P2PKVError,
    TensorMismatch,
)
from p2pkv.host.thread_jobs import to_the_end
from p2pkv.protocol.buffers import address_of

try:
    import torch
except ImportError:
    torch = None  # type: ignore[assignment]
try:
    import ml_dtypes
except ImportError:
    ml_dtypes = None

needs_torch = pytest.mark.skipif(torch is None, reason="torch is not installed")
needs_ml_dtypes = pytest.mark.skipif(ml_dtypes is None, reason="ml_dtypes is not installed")

NUMPY_DTYPES = [
    "bool",
    "int8",
    "int16",
    "int32",
    "int64",
    "uint8",
    "uint16",
    "uint32",
    "uint64",
    "float16",
    "float32",
    "float64",
    "complex64",
    "complex128",
]
SMALL_FLOATS = ["bfloat16", "float8_e4m3fn", "float8_e4m3fnuz", "float8_e5m2", "float8_e5m2fnuz"]


@pytest.fixture(scope="module")
def node() -> Iterator[NodeThread]:
    with a_node() as node:
        yield node


@pytest.fixture(scope="module", params=WAYS)
def kv(node: NodeThread, request: pytest.FixtureRequest) -> Iterator[Any]:
    """A client that reaches the node in one of the ways there are."""
    with a_client(node, request.param) as client:
        yield client


@pytest.fixture(scope="module")
def one(node: NodeThread) -> Iterator[Any]:
    """A client on one way, for what does not depend on the way."""
    with a_client(node, "auto") as client:
        yield client


@pytest.fixture(scope="module")
def far(node: NodeThread) -> Iterator[Any]:
    """A client that does not share the node's memory, so that GPUs' tensors are staged."""
    with a_client(node, "tcp") as client:
        yield client


@pytest.fixture
def gpu() -> Iterator[FakeCuda]:
    fake = FakeCuda()
    staging.forget_stages()
    with cuda.using(fake):
        yield fake
    staging.forget_stages()
    assert fake.faults == []


def numbers(shape: tuple[int, ...], dtype: Any = "float32") -> Any:
    """An array with random contents."""
    size = int(np.prod(shape, dtype=np.int64)) * np.dtype(dtype).itemsize
    if np.dtype(dtype) == bool:
        return np.frombuffer(os.urandom(size), np.uint8).reshape(shape) > 127
    return np.frombuffer(bytearray(os.urandom(size)), dtype).reshape(shape)


def same(a: Any, b: Any) -> bool:
    """Bit for bit, NaNs too."""
    return (
        type(a) is type(b)
        and a.dtype == b.dtype
        and tuple(a.shape) == tuple(b.shape)
        and bits(a) == bits(b)
    )


def bits(tensor: Any) -> bytes:
    if torch is not None and isinstance(tensor, torch.Tensor):
        return bytes(tensor.contiguous().reshape(-1).view(torch.uint8).numpy().tobytes())
    return bytes(np.ascontiguousarray(tensor).tobytes())


# --- numpy


@pytest.mark.processes
@pytest.mark.parametrize("shape", [(), (0,), (3, 0, 2), (1,), (7, 5), (2, 3, 128, 65)])
def test_a_numpy_array_round_trips(kv: Any, shape: tuple[int, ...]) -> None:
    array = numbers(shape)
    assert kv.put_tensor("t", array) == 1
    found = kv.get_tensor("t")
    assert same(found, array)
    assert found.flags.writeable
    assert found.flags.aligned
    out = np.zeros(shape, np.float32)
    assert kv.get_tensor("t", out=out) is out
    assert same(out, array)


@pytest.mark.processes
@pytest.mark.parametrize("size", [5 * KIB, 300 * KIB, 3 * MIB])
def test_large_arrays_round_trip(kv: Any, size: int) -> None:
    array = numbers((size,), np.uint8)
    kv.put_tensor("big", array)
    assert same(kv.get_tensor("big"), array)
    out = np.zeros(size, np.uint8)
    kv.get_tensor("big", out=out)
    assert same(out, array)


@pytest.mark.processes
@pytest.mark.parametrize("dtype", NUMPY_DTYPES)
def test_every_dtype_of_numpy_is_kept(one: Any, dtype: str) -> None:
    array = numbers((3, 50), dtype)
    one.put_tensor("dtype", array)
    assert same(one.get_tensor("dtype"), array)


@pytest.mark.processes
@needs_ml_dtypes
@pytest.mark.parametrize("dtype", SMALL_FLOATS)
def test_small_floats_are_kept_where_numpy_has_them(one: Any, dtype: str) -> None:
    array = numbers((3, 50), getattr(ml_dtypes, dtype))
    one.put_tensor("small", array)
    assert same(one.get_tensor("small"), array)


@pytest.mark.processes
def test_a_dtype_that_numpy_lacks_suggests_installing_ml_dtypes(
    one: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    header = TensorHeader("bfloat16", (2,))
    one.put("b", header.encode() + b"abcd")
    monkeypatch.setitem(sys.modules, "ml_dtypes", None)
    with pytest.raises(InvalidArgument, match="pip install ml_dtypes"):
        one.get_tensor("b")


VIEWS = {
    "transposed": lambda a: a.T,
    "permuted": lambda a: a.transpose(2, 0, 1),
    "rows": lambda a: a[1:3],
    "inner part": lambda a: a[:, 2:5, :],
    "every second": lambda a: a[::2, :, ::2],
    "reversed": lambda a: a[::-1],
    "last only": lambda a: a[..., -1],
    "broadcast": lambda a: np.broadcast_to(a[0], (3, *a.shape[1:])),
    "fortran": np.asfortranarray,
    "windows": lambda a: as_strided(a, (3, 4), (8, 4)),
}


@pytest.mark.processes
@pytest.mark.parametrize("view", VIEWS)
@pytest.mark.parametrize("scale", [1, 40])
def test_a_non_contiguous_view_round_trips(kv: Any, view: str, scale: int) -> None:
    array = VIEWS[view](numbers((4, 6, 8 * scale * scale)))
    kv.put_tensor("view", array)
    assert same(kv.get_tensor("view"), array)
    out = np.zeros(array.shape, array.dtype)
    kv.get_tensor("view", out=out)
    assert same(out, array)


@pytest.mark.processes
@pytest.mark.parametrize("view", ["transposed", "permuted", "fortran"])
def test_the_strides_of_a_dense_array_are_preserved(one: Any, view: str) -> None:
    array = VIEWS[view](numbers((4, 6, 8)))
    one.put_tensor("strides", array)
    assert one.get_tensor("strides").strides == array.strides


@pytest.mark.processes
@pytest.mark.parametrize("view", [v for v in VIEWS if v not in ("broadcast", "fortran", "windows")])
@pytest.mark.parametrize("scale", [1, 40])
def test_a_get_into_a_view_leaves_the_other_elements_unchanged(
    kv: Any, view: str, scale: int
) -> None:
    shape = (4, 6, 8 * scale * scale)
    array, whole = VIEWS[view](numbers(shape)), np.full(shape, 7, np.float32)
    kv.put_tensor("into", np.ascontiguousarray(array))
    out, expected = VIEWS[view](whole), whole.copy()
    VIEWS[view](expected)[...] = array
    assert kv.get_tensor("into", out=out) is out
    assert same(whole, expected)


@pytest.mark.processes
def test_outs_may_be_any_iterable_of_tensors(one: Any) -> None:
    rows = numbers((2, 4))
    one.batch_put_tensor(zip("ab", rows, strict=True))
    for outs_of in (lambda m: m, iter, lambda m: dict(enumerate(m)).values()):
        matrix = np.zeros_like(rows)
        one.batch_get_tensor(["a", "b"], outs=outs_of(matrix))
        assert same(matrix, rows)
    for wrong in (7, np.zeros(()), np.zeros(2), {"a": rows[0], "b": rows[1]}):
        with pytest.raises(InvalidArgument):
            one.batch_get_tensor(["a", "b"], outs=wrong)


@pytest.mark.processes
def test_autograd_notices_a_get_into_a_tensor_that_it_has_saved(one: Any) -> None:
    torch = pytest.importorskip("torch")
    weight, samples = torch.ones(2, requires_grad=True), torch.ones(2, 2)
    loss = (weight * samples).sum()
    one.put_tensor("sample", samples[0])
    loss.backward()  # A put modifies nothing.
    for get in (
        lambda: one.get_tensor("sample", out=samples[:, 0]),
        lambda: one.batch_get_tensor(["sample"] * 2, outs=samples),
    ):
        loss = (weight * samples).sum()
        get()
        with pytest.raises(RuntimeError, match="modified by an inplace operation"):
            loss.backward()
    with torch.inference_mode():
        out = torch.zeros(2)
    assert one.get_tensor("sample", out=out).tolist() == [1, 1]


@pytest.mark.processes
def test_out_may_have_other_strides_than_the_stored_array(kv: Any) -> None:
    array = numbers((64, 100, 33))
    kv.put_tensor("order", array.transpose(1, 2, 0))
    out = np.zeros((100, 33, 64), np.float32)
    kv.get_tensor("order", out=out)
    assert same(out, np.ascontiguousarray(array.transpose(1, 2, 0)))


@pytest.mark.processes
def test_a_miss_is_none(kv: Any) -> None:
    out = np.full(3, 7, np.float32)
    assert kv.get_tensor("none") is None
    assert kv.get_tensor("none", out=out) is None
    assert out.tolist() == [7, 7, 7]


@pytest.mark.processes
def test_a_batch_of_tensors_round_trips_with_and_without_outs(kv: Any) -> None:
    tensors = {f"b{i}": numbers((i, 4096)) for i in range(6)}
    assert kv.batch_put_tensor(tensors) == [1] * 6
    found = kv.batch_get_tensor([*tensors, "none"])
    assert found.pop() is None
    assert all(same(a, b) for a, b in zip(found, tensors.values(), strict=True))
    outs = [np.zeros_like(t) for t in tensors.values()]
    results = kv.batch_get_tensor(list(tensors), outs=outs)
    assert all(r is o for r, o in zip(results, outs, strict=True))
    assert all(same(a, b) for a, b in zip(outs, tensors.values(), strict=True))


@pytest.mark.processes
def test_blocks_of_a_paged_cache_are_gathered_and_scattered(kv: Any) -> None:
    """One block of tokens over all layers and heads, out of a pool that holds many."""
    pool = numbers((8, 2, 16, 4, 512))  # layers, k and v, blocks, heads, elements
    kv.batch_put_tensor([(f"block{i}", pool[:, :, i]) for i in (3, 7)])
    other = np.zeros_like(pool)
    kv.batch_get_tensor(["block3", "block7"], outs=[other[:, :, 5], other[:, :, 0]])
    assert same(other[:, :, 5].copy(), pool[:, :, 3].copy())
    assert same(other[:, :, 0].copy(), pool[:, :, 7].copy())
    assert not other[:, :, 1:5].any()


@pytest.mark.processes
def test_the_options_of_a_put_apply_to_tensors(one: Any) -> None:
    one.delete("once")
    assert one.put_tensor("once", numbers((2,)), if_absent=True) == 1
    assert one.batch_put_tensor({"once": numbers((3,))}, if_absent=True) == [0]
    assert one.get_tensor("once").shape == (2,)


# --- what does not fit


@pytest.mark.processes
@pytest.mark.parametrize(
    "out",
    [
        np.zeros((2, 4), np.float32),
        np.zeros((2, 3), np.int32),
        np.zeros((2, 2), np.float32),
        np.zeros(6, np.float32),
        np.zeros((2, 3), np.float64)[::-1],
    ],
)
def test_another_dtype_or_shape_is_an_error_that_names_both(kv: Any, out: Any) -> None:
    kv.put_tensor("mismatch", numbers((2, 3)))
    wanted = f"{out.dtype}{list(out.shape)}".replace("[", r"\[")
    with pytest.raises(
        TensorMismatch, match=rf"'mismatch': is a tensor float32\[2, 3\], out is {wanted}"
    ):
        kv.get_tensor("mismatch", out=out)


@pytest.mark.processes
def test_getting_a_non_tensor_value_raises_tensor_mismatch(kv: Any) -> None:
    for value in (b"", b"x", bytes(5000)):
        kv.put("plain", value)
        with pytest.raises(TensorMismatch, match="'plain': its value is not a tensor"):
            kv.get_tensor("plain")
        with pytest.raises(TensorMismatch, match="'plain': its value is not a tensor"):
            kv.get_tensor("plain", out=np.zeros(7))


@pytest.mark.processes
def test_each_key_of_a_batch_has_its_own_outcome(kv: Any) -> None:
    kv.put_tensor("good", numbers((2, 3)))
    kv.put("bad", b"no tensor")
    outs = [np.zeros((2, 3), np.float32) for _ in range(4)]
    outs[3] = np.zeros((3, 2), np.float32)
    keys = ["good", "bad", "none", "good"]
    with pytest.raises(BatchError) as e:
        kv.batch_get_tensor(keys, outs=outs)
    good, bad, none, shape = e.value.results
    assert good is outs[0]
    assert none is None
    assert isinstance(bad, TensorMismatch)
    assert isinstance(shape, TensorMismatch)
    with pytest.raises(BatchError) as e:
        kv.batch_get_tensor(keys)
    assert [type(r) for r in e.value.results] == [
        np.ndarray,
        TensorMismatch,
        type(None),
        np.ndarray,
    ]


@pytest.mark.processes
@pytest.mark.parametrize(
    ("tensor", "says"),
    [
        ([1, 2], "not list"),
        (b"bytes", "not bytes"),
        (None, "not NoneType"),
        (np.array([object()]), "dtype object"),
        (np.zeros(3, "datetime64[s]"), "dtype datetime64"),
        (np.zeros(3, "float128" if hasattr(np, "float128") else "S3"), "dtype"),
        (np.zeros(3, [("a", "f4")]), "dtype"),
        (np.zeros(3, ">f4"), r"non-native byte order; pass tensor.astype\('<f4'\)"),
        (np.ma.masked_array([1.0], [True]), "has a mask"),
    ],
)
def test_an_unsupported_tensor_is_rejected_and_not_stored(one: Any, tensor: Any, says: str) -> None:
    with pytest.raises(InvalidArgument, match=says):
        one.batch_put_tensor([("fine", numbers((1,))), ("refused", tensor)])
    assert one.batch_exists(["fine", "refused"]) == [False, False]


@pytest.mark.processes
@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"framework": "jax"}, "framework = 'jax': must be one of numpy, torch, cupy"),
        ({"device": "cuda"}, "pass framework='torch' or 'cupy'"),
        ({"device": "tpu", "framework": "torch"}, "device = 'tpu'"),
        ({"device": "cpu", "framework": "cupy"}, "cupy has arrays on GPUs only"),
        ({"out": np.zeros(1), "device": "cpu"}, "out: cannot be combined"),
        ({"out": np.broadcast_to(np.zeros(1), (3,))}, "out: is read-only"),
        ({"out": as_strided(np.zeros(5), (3, 3), (8, 8))}, "share memory"),
        ({"out": b"x"}, "not bytes"),
    ],
)
def test_invalid_get_options_are_named_in_the_error(
    one: Any, options: dict[str, Any], says: str
) -> None:
    with pytest.raises(InvalidArgument, match=says):
        one.get_tensor("t", **options)
    with pytest.raises(InvalidArgument, match="outs: 1 for 2 keys"):
        one.batch_get_tensor(["a", "b"], outs=[np.zeros(1)])


@pytest.mark.processes
def test_a_missing_framework_raises_a_config_error(
    one: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "cupy", None)
    with pytest.raises(ConfigError, match="cupy is not installed"):
        one.get_tensor("t", framework="cupy")


# --- other frameworks and interfaces


class Shows:
    """A tensor that has an interface and nothing else."""

    def __init__(self, array: Any, **changes: Any) -> None:
        self.keep = array
        self.__array_interface__ = {**array.__array_interface__, **changes}


@pytest.mark.processes
def test_an_object_with_only_an_array_interface_round_trips(one: Any) -> None:
    array = numbers((3, 4, 5))[:, 1:3]
    one.put_tensor("shown", Shows(array, strides=array.strides))
    assert same(one.get_tensor("shown"), array)
    out = np.zeros((3, 2, 5), np.float32)
    one.get_tensor("shown", out=Shows(out))
    assert same(out, array)
    with pytest.raises(InvalidArgument, match="has a mask"):
        one.put_tensor("shown", Shows(array, mask=array))
    with pytest.raises(InvalidArgument, match="dtype >f4"):
        one.put_tensor("shown", Shows(array, typestr=">f4"))


@pytest.mark.processes
def test_an_array_interface_may_provide_a_buffer_instead_of_an_address(one: Any) -> None:
    """As images of Pillow do."""
    shown = Shows(np.zeros((2, 3), np.uint8), data=b"-abcdef", offset=1)
    one.put_tensor("shown", shown)
    assert one.get_tensor("shown").tobytes() == b"abcdef"
    with pytest.raises(InvalidArgument, match="read-only"):
        one.get_tensor("shown", out=shown)


class Capsule:
    """A tensor that has DLPack and nothing else."""

    def __init__(self, array: Any, old: bool = False) -> None:
        self.array = array
        self.old = old

    def __dlpack_device__(self) -> tuple[int, int]:
        return (1, 0)

    def __dlpack__(self, **options: Any) -> Any:
        if self.old and options:
            raise TypeError("no such option")
        return self.array.__dlpack__(**options)


@pytest.mark.processes
@pytest.mark.parametrize("old", [True, False])
def test_an_object_with_only_dlpack_can_be_stored(one: Any, old: bool) -> None:
    for array in (
        numbers((3, 4, 5))[:, 1:3],
        numbers((), "int16"),
        numbers((2, 0)),
        numbers((9,), "complex64"),
    ):
        one.put_tensor("capsule", Capsule(array, old))
        assert same(one.get_tensor("capsule"), array)


@pytest.mark.processes
def test_a_dlpack_out_must_be_marked_writable(one: Any) -> None:
    out = np.zeros((3,), np.float32)
    array = numbers((3,))
    one.put_tensor("capsule", array)
    with pytest.raises(InvalidArgument, match="read-only"):
        one.get_tensor("capsule", out=Capsule(out, old=True))
    if np.lib.NumpyVersion(np.__version__) >= "2.1.0":
        one.get_tensor("capsule", out=Capsule(out))
        assert same(out, array)


def test_dlpack_is_unaffected_by_changed_ctypes_pythonapi_prototypes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ctypes.pythonapi.PyCapsule_GetPointer, "restype", None)
    assert dlpack.read(Capsule(numbers((3,)))).shape == (3,)


def test_dropping_a_dlpack_capsule_releases_its_tensor() -> None:
    array = numbers((3,))
    before = sys.getrefcount(array)
    for old in (True, False):
        found = dlpack.read(Capsule(array, old))
        assert found.address == array.__array_interface__["data"][0]
        assert sys.getrefcount(array) > before
        del found
        assert sys.getrefcount(array) == before


class Elsewhere(Capsule):
    def __dlpack_device__(self) -> tuple[int, int]:
        return (7, 0)


@pytest.mark.processes
def test_a_device_that_is_not_known_is_refused(one: Any) -> None:
    with pytest.raises(InvalidArgument, match="DLPack device type 7"):
        one.put_tensor("elsewhere", Elsewhere(numbers((1,))))


@pytest.mark.processes
@needs_torch
@pytest.mark.parametrize("dtype", [d for d in ITEMSIZES if torch and hasattr(torch, d)])
def test_every_dtype_of_torch_is_kept(one: Any, dtype: str) -> None:
    raw = torch.frombuffer(bytearray(os.urandom(48 * ITEMSIZES[dtype])), dtype=torch.uint8)
    if dtype == "bool":
        raw = raw & 1
    tensor = raw.view(getattr(torch, dtype)).reshape(6, 8)
    one.put_tensor("torch", tensor)
    for options in ({"framework": "torch"}, {"like": tensor}, {"device": torch.device("cpu")}):
        assert same(one.get_tensor("torch", **options), tensor)
    out = torch.empty_like(tensor)
    assert one.get_tensor("torch", out=out) is out
    assert same(out, tensor)


@pytest.mark.processes
@pytest.mark.skipif(not hasattr(torch, "float4_e2m1fn_x2"), reason="no torch with float4")
def test_float4_pairs_can_be_read_with_torch_but_not_numpy(one: Any) -> None:
    tensor = torch.arange(8, dtype=torch.uint8).view(torch.float4_e2m1fn_x2)
    assert dlpack.read(tensor).dtype == "float4_e2m1fn_x2"
    one.put_tensor("pairs", tensor)
    assert same(one.get_tensor("pairs", framework="torch"), tensor)
    with pytest.raises(InvalidArgument, match="numpy does not support it; pass framework='torch'"):
        one.get_tensor("pairs")


@pytest.mark.processes
@needs_torch
@pytest.mark.parametrize("shape", [(), (0, 3), (1,), (5, 300, 70)])
def test_a_torch_tensor_round_trips(kv: Any, shape: tuple[int, ...]) -> None:
    tensor = torch.randn(shape)
    kv.put_tensor("torch", tensor)
    found = kv.get_tensor("torch", framework="torch")
    assert same(found, tensor)
    found += 1  # it is the caller's own
    for view in (tensor.mT if tensor.ndim > 1 else tensor, tensor[..., :1] if shape else tensor):
        kv.put_tensor("torch", view)
        found = kv.get_tensor("torch", like=view)
        assert same(found, view)
        out = torch.zeros(view.shape)
        kv.get_tensor("torch", out=out)
        assert same(out, view)


@pytest.mark.processes
@needs_torch
def test_strides_of_torch_are_kept(one: Any) -> None:
    tensor = torch.randn(2, 3, 8, 8).to(memory_format=torch.channels_last)
    one.put_tensor("channels", tensor)
    assert one.get_tensor("channels", framework="torch").stride() == tensor.stride()


@pytest.mark.processes
@needs_torch
def test_unsupported_torch_tensors_are_rejected_with_the_fix(one: Any) -> None:
    grad = torch.ones(3, requires_grad=True)
    with pytest.raises(InvalidArgument, match=r"requires grad; pass tensor.detach\(\)"):
        one.put_tensor("torch", grad)
    with pytest.raises(InvalidArgument, match="requires grad"):
        one.get_tensor("torch", out=grad)
    with pytest.raises(InvalidArgument, match=r"pass tensor.to_dense\(\)"):
        one.put_tensor("torch", torch.ones(3).to_sparse())
    with pytest.raises(InvalidArgument, match=r"on the device meta; pass torch.empty_like"):
        one.put_tensor("torch", torch.ones(3, device="meta"))
    with pytest.raises(InvalidArgument, match="share memory"):
        one.get_tensor("torch", out=torch.ones(1).expand(3))
    assert one.put_tensor("torch", grad.detach()) == 1


@pytest.mark.processes
@needs_torch
def test_lazy_conjugates_and_negations_are_resolved_before_storing(one: Any) -> None:
    tensor = torch.randn(5, dtype=torch.complex64)
    one.put_tensor("conj", tensor.conj())
    assert same(one.get_tensor("conj", framework="torch"), tensor.conj().resolve_conj())
    one.put_tensor("neg", tensor.conj().imag)
    assert same(one.get_tensor("neg", framework="torch"), -tensor.imag)
    with pytest.raises(InvalidArgument, match="conjugated or negated"):
        one.get_tensor("conj", out=torch.zeros(5, dtype=torch.complex64).conj())


@pytest.mark.processes
@needs_torch
def test_tensors_of_torch_and_numpy_are_the_same_to_the_store(one: Any) -> None:
    array = numbers((4, 5))
    one.put_tensor("shared", torch.from_numpy(array))
    assert same(one.get_tensor("shared"), array)
    out = torch.zeros(4, 5)
    one.put_tensor("shared", array)
    one.get_tensor("shared", out=out)
    assert same(out.numpy(), array)
    with pytest.raises(TensorMismatch, match=r"float32\[4, 5\], out is bfloat16\[4, 5\]"):
        one.get_tensor("shared", out=torch.zeros(4, 5, dtype=torch.bfloat16))


# --- GPUs, with one that is not there


@pytest.mark.processes
def test_a_put_of_a_gpu_array_waits_for_pending_work_on_its_stream(kv: Any, gpu: FakeCuda) -> None:
    data = numbers((64, 1000))
    array = gpu.array(np.zeros((64, 1000), np.float32), stream=77)
    array.write_later(data)
    assert kv.put_tensor("gpu", array) == 1
    assert same(kv.get_tensor("gpu"), data)


@pytest.mark.processes
def test_a_get_into_a_gpu_array_completes_before_the_call_returns(kv: Any, gpu: FakeCuda) -> None:
    data = numbers((64, 1000))
    kv.put_tensor("gpu", data)
    out = gpu.array(np.zeros((64, 1000), np.float32), stream=5)
    out.write_later(np.ones((64, 1000), np.float32))  # comes before, as it was started before
    assert kv.get_tensor("gpu", out=out) is out
    assert same(out.host, data)


@pytest.mark.processes
def test_blocks_of_a_gpus_cache_are_gathered_and_scattered(kv: Any, gpu: FakeCuda) -> None:
    pool = numbers((8, 2, 16, 4, 64))
    blocks = [gpu.array(pool[:, :, i]) for i in range(16)]
    kv.batch_put_tensor({f"gpu{i}": block for i, block in enumerate(blocks)})
    other = np.zeros_like(pool)
    outs = [gpu.array(other[:, :, 15 - i]) for i in range(16)]
    kv.batch_get_tensor([f"gpu{i}" for i in range(16)], outs=outs)
    assert same(other[:, :, ::-1].copy(), pool)


@pytest.mark.processes
def test_a_staged_batch_uses_two_buffers_and_does_not_reuse_them_too_early(
    far: Any, gpu: FakeCuda, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging, "STAGE_BYTES", 100 * KIB)
    data = [numbers((40, 256)) for _ in range(9)]  # 40 KiB each: two in a stage
    arrays_ = [gpu.array(np.zeros_like(d), stream=3) for d in data]
    for array, contents in zip(arrays_, data, strict=True):
        array.write_later(contents)
    keys = [f"group{i}" for i in range(9)]
    assert far.batch_put_tensor(zip(keys, arrays_, strict=True)) == [1] * 9
    assert all(same(far.get_tensor(k), d) for k, d in zip(keys, data, strict=True))
    copies = [line.partition(" ")[0] for line in gpu.log]
    ahead = ["to_host"] * 2
    assert copies == [
        "pinned",
        *ahead,
        "wait",
        "pinned",
        *ahead,
        "wait",
        *ahead,
        "wait",
        *ahead,
        "wait",
        "to_host",
        "wait",
    ]
    gpu.log.clear()
    outs = [gpu.array(np.zeros_like(d), stream=4) for d in data]
    far.batch_get_tensor(keys, outs=outs)
    assert all(same(o.host, d) for o, d in zip(outs, data, strict=True))
    assert [line for line in gpu.log if line.startswith("pinned")] == []  # those of the puts
    assert gpu.page_locked_bytes == 2 * 100 * KIB


@pytest.mark.processes
def test_a_tensor_larger_than_a_staging_buffer_round_trips(
    far: Any, gpu: FakeCuda, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging, "STAGE_BYTES", 10 * KIB)
    data = [numbers((n,)) for n in (10, 5000, 10)]
    keys = ["s1", "s2", "s3"]
    far.batch_put_tensor(zip(keys, [gpu.array(d) for d in data], strict=True))
    outs = [gpu.array(np.zeros_like(d)) for d in data]
    far.batch_get_tensor(keys, outs=outs)
    assert all(same(o.host, d) for o, d in zip(outs, data, strict=True))


@pytest.mark.processes
def test_host_and_gpu_tensors_mix_in_a_put_and_not_in_a_get(one: Any, gpu: FakeCuda) -> None:
    data = [numbers((100,)) for _ in range(3)]
    one.batch_put_tensor({"m0": data[0], "m1": gpu.array(data[1]), "m2": data[2]})
    assert all(same(one.get_tensor(f"m{i}"), d) for i, d in enumerate(data))
    with pytest.raises(InvalidArgument, match="all be on the host, or all on one GPU"):
        one.batch_get_tensor(["m0", "m1"], outs=[gpu.array(data[0]), np.zeros(100, np.float32)])


@pytest.mark.processes
def test_closing_the_client_mid_batch_reports_that_the_put_may_have_taken_effect(
    node: NodeThread, gpu: FakeCuda, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging, "STAGE_BYTES", 64 << 10)
    with a_client(node, "tcp") as kv:
        put = kv._put_parts
        monkeypatch.setattr(kv, "_put_parts", lambda *arguments: (put(*arguments), kv.close())[0])
        with pytest.raises(ClosedClient) as caught:
            kv.batch_put_tensor({key: gpu.array(numbers((10_000,))) for key in "ab"})
    assert caught.value.may_have_taken_effect


@pytest.mark.processes
def test_outcomes_of_a_gpus_batch_are_per_key(far: Any, gpu: FakeCuda) -> None:
    data = numbers((10,))
    far.put_tensor("good", data)
    far.put("bad", b"x" * 500)
    outs = [gpu.array(np.zeros(10, np.float32)) for _ in range(3)]
    outs.append(gpu.array(np.zeros(11, np.float32)))
    with pytest.raises(BatchError) as e:
        far.batch_get_tensor(["good", "bad", "none", "good"], outs=outs)
    good, bad, none, shape = e.value.results
    assert good is outs[0]
    assert same(outs[0].host, data)
    assert none is None
    assert isinstance(bad, TensorMismatch)
    assert isinstance(shape, TensorMismatch)
    assert not outs[3].host.any()
    assert far.get_tensor("none", out=outs[0]) is None


@pytest.mark.processes
def test_a_driver_error_is_raised_and_discards_the_staging_buffer(
    far: Any, gpu: FakeCuda, monkeypatch: pytest.MonkeyPatch
) -> None:
    array = gpu.array(numbers((10,)))
    far.put_tensor("refused", array)
    assert len(staging._stages) == 1

    def refuse(*_: Any) -> None:
        raise DeviceError("cuMemcpyDtoHAsync: an illegal address")

    monkeypatch.setattr(gpu, "gather", refuse)
    with pytest.raises(DeviceError, match="illegal address"):
        far.put_tensor("refused", array)
    assert staging._stages == []


@pytest.mark.processes
@pytest.mark.parametrize("error", [DeviceError, MemoryError])
@pytest.mark.parametrize("copy", ["gather", "scatter"])
def test_no_copy_is_in_flight_after_a_partly_failed_call(
    far: Any, gpu: FakeCuda, monkeypatch: pytest.MonkeyPatch, copy: str, error: type[Exception]
) -> None:
    far.put_tensor("half", numbers((10,)))
    tensors = [gpu.array(numbers((10,)), stream=stream) for stream in (5, 6)]
    begin = getattr(gpu, copy)

    def failing(device: int, runs: Any, stream: int) -> None:
        begin(device, runs, stream)
        if stream == 6:
            raise error("after some of the runs")

    monkeypatch.setattr(gpu, copy, failing)
    call = {
        "gather": lambda: far.batch_put_tensor(zip("ab", tensors, strict=True)),
        "scatter": lambda: far.batch_get_tensor(["half", "half"], outs=tensors),
    }[copy]
    with pytest.raises((error, BatchError)):
        call()
    assert not gpu.library.copying


@pytest.mark.processes
@pytest.mark.parametrize("call", ["put", "get"])
def test_a_wait_that_has_failed_is_not_called_again(
    far: Any, gpu: FakeCuda, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    """It may have destroyed its event."""
    far.put_tensor("once", numbers((10,)))
    array, waits = gpu.array(numbers((10,))), list[int]()

    def fail_after(wait: Any) -> None:
        waits.append(1)
        wait()  # The driver destroys the event when the copies have ended.
        raise DeviceError("cuEventDestroy_v2: invalid handle")

    mark = gpu.mark
    monkeypatch.setattr(gpu, "mark", lambda *stream: partial(fail_after, mark(*stream)))
    with pytest.raises(DeviceError, match="invalid handle"):
        far.put_tensor("once", array) if call == "put" else far.get_tensor("once", out=array)
    assert waits == [1]


@pytest.mark.processes
def test_a_batch_of_large_tensors_holds_at_most_three_pinned_buffers(
    far: Any, gpu: FakeCuda, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging, "STAGE_BYTES", KIB)
    pinned, blocks, alive = gpu.pinned, list[Any](), list[int]()

    def counted(size: int, device: int) -> memoryview:
        block = np.frombuffer(pinned(size, device), np.uint8)
        if size > KIB:
            blocks.append(weakref.ref(block))
            alive.append(sum(each() is not None for each in blocks))
        return memoryview(block)

    monkeypatch.setattr(gpu, "pinned", counted)
    tensors = {f"large{i}": gpu.array(numbers((KIB,))) for i in range(10)}
    far.batch_put_tensor(tensors)
    far.batch_get_tensor(list(tensors), outs=list(tensors.values()))
    assert len(alive) == 20
    assert max(alive) <= 3


@pytest.mark.processes
def test_without_a_driver_a_gpus_array_is_refused(
    one: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    array = FakeCuda().array(numbers((3,)))
    monkeypatch.setattr(cuda, "_driver", None)
    try:
        cuda.CudaDriver()
    except P2PKVError:
        with pytest.raises(P2PKVError, match=r"needs NVIDIA's driver|cuInit"):
            one.put_tensor("gpu", array)
    else:
        pytest.skip("this host has a CUDA driver")


class GpuCapsule(Capsule):
    """DLPack on a GPU; notes for which stream it was asked."""

    asked: Any = None

    def __dlpack_device__(self) -> tuple[int, int]:
        return (2, 0)

    def __dlpack__(self, **options: Any) -> Any:
        self.asked = options.pop("stream")
        return super().__dlpack__(**options)


@pytest.mark.processes
def test_a_gpu_dlpack_tensor_is_exported_and_copied_on_the_same_stream(
    far: Any, gpu: FakeCuda
) -> None:
    data = numbers((30, 40))
    gpu.array(data)
    capsule = GpuCapsule(data)
    far.put_tensor("gpu-capsule", capsule)
    assert same(far.get_tensor("gpu-capsule"), data)
    assert capsule.asked == cuda.LEGACY_STREAM
    assert "to_host 4800 on 1" in gpu.log


class Unwilling(Capsule):
    def __dlpack__(self, **options: Any) -> Any:
        raise BufferError("not now")


@pytest.mark.processes
def test_a_failed_dlpack_export_is_rejected_with_its_reason(one: Any) -> None:
    with pytest.raises(InvalidArgument, match="cannot be read by DLPack: not now"):
        one.put_tensor("unwilling", Unwilling(numbers((1,))))


class PerThread(threading.local):
    """A setting that each thread has for itself."""

    def __init__(self, default: Any) -> None:
        self.stack = [default]

    def now(self, *_: Any) -> Any:
        return self.stack[-1]

    @contextlib.contextmanager
    def entered(self, value: Any) -> Iterator[None]:
        self.stack.append(value)
        yield
        self.stack.pop()


def test_device_cuda_without_an_index_means_torchs_current_gpu(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gpus = types.SimpleNamespace(current_device=lambda: 3)
    monkeypatch.setitem(sys.modules, "torch", types.SimpleNamespace(cuda=gpus))
    asked = ("cuda", "cuda:0", 0, "cpu")
    assert [arrays.place_of(each, None, "torch")[1] for each in asked] == [3, 0, 0, arrays.HOST]

    def refuse() -> int:
        raise RuntimeError("No CUDA GPUs are available")

    gpus.current_device = refuse
    with pytest.raises(DeviceError, match="No CUDA GPUs"):
        arrays.place_of("cuda", None, "torch")


@pytest.mark.processes
@pytest.mark.parametrize("size", [0, 100, 3 * KIB])
def test_a_staged_tensor_touches_no_other_gpu(
    kv: Any, gpu: FakeCuda, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    monkeypatch.setattr(staging, "STAGE_BYTES", KIB)
    data = [numbers((size,)), numbers((10,))]
    kv.batch_put_tensor({"host": data[1], "own": gpu.array(data[0], device=3)})
    staging.forget_stages()
    outs = [gpu.array(np.zeros_like(each), device=3) for each in data]
    kv.batch_get_tensor(["own", "host"], outs=outs)
    assert all(same(out.host, each) for out, each in zip(outs, data, strict=True))
    assert gpu.contexts == {3}


@pytest.mark.processes
@pytest.mark.parametrize("size", [100, 300 * KIB, 3 * MIB])
@pytest.mark.parametrize("call", ["put", "get"])
def test_a_refusal_of_page_locked_memory_is_a_device_error_at_the_first_try(
    kv: Any, gpu: FakeCuda, monkeypatch: pytest.MonkeyPatch, call: str, size: int
) -> None:
    """A get has its stage, so a larger value is refused while the node's answer is being read."""
    monkeypatch.setattr(staging, "STAGE_BYTES", 64)
    gpu.library.registers = False
    array, pinned, refused = gpu.array(np.ones(size, np.uint8)), gpu.pinned, list[int]()
    kv.put_tensor("unpinned", array.host)

    def refuse(size: int, device: int) -> memoryview:
        if size <= staging.STAGE_BYTES:
            return pinned(size, device)
        refused.append(size)
        raise DeviceError("cuMemHostAlloc: out of memory")

    monkeypatch.setattr(gpu, "pinned", refuse)
    with pytest.raises(DeviceError, match="out of memory"):
        kv.put_tensor("unpinned", array) if call == "put" else kv.get_tensor("unpinned", out=array)
    assert len(refused) == 1
    assert same(kv.get_tensor("unpinned"), array.host)


def test_torchs_thread_local_state_is_propagated_to_the_helper_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    device, stream, inference = kept = PerThread(0), PerThread("default"), PerThread(False)
    fake = types.SimpleNamespace(
        cuda=types.SimpleNamespace(
            device=device.entered, stream=stream.entered, current_stream=stream.now
        ),
        inference_mode=inference.entered,
        is_inference_mode_enabled=inference.now,
    )
    monkeypatch.setitem(sys.modules, "torch", fake)
    with stream.entered("side"), inference.entered(True):
        caller = arrays.Caller({"torch"}, 1)

    def seen() -> list[Any]:
        return [each.now() for each in kept]

    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(caller.run, seen).result() == [1, "side", True]
        assert thread.submit(seen).result() == [0, "default", False]


def test_the_per_thread_default_stream_is_replaced_by_the_legacy_stream(gpu: FakeCuda) -> None:
    array = gpu.array(numbers((3,)), stream=cuda.PER_THREAD_STREAM)
    assert arrays.memory_of(array).stream == cuda.LEGACY_STREAM


@pytest.mark.processes
@pytest.mark.parametrize("dtype", ["datetime64[s]", "timedelta64[ns]"])
def test_datetime_dtypes_are_rejected_with_a_working_alternative(one: Any, dtype: str) -> None:
    times = np.arange(3).astype(dtype)
    with pytest.raises(InvalidArgument, match=r"pass tensor.view\('int64'\)"):
        one.put_tensor("times", times)
    one.put_tensor("times", times.view("int64"))
    assert np.array_equal(one.get_tensor("times").view(dtype), times)


def test_the_mock_gpu_defers_copies_until_synchronization_and_checks_addresses(
    gpu: FakeCuda,
) -> None:
    array = gpu.array(np.zeros(3), stream=1)
    array.write_later(np.ones(3))
    target = gpu.pinned(24, 0)
    gpu.gather(0, [(address_of(target), array.address, 24)], 1)
    assert bytes(target) == bytes(24)
    synchronize([array])
    assert np.frombuffer(target).tolist() == [1, 1, 1]
    with pytest.raises(DeviceError, match="is not on a GPU"):
        gpu.gather(0, [(address_of(target), 1 << 40, 24)], 1)
    with pytest.raises(DeviceError, match="neither pinned nor registered"):
        gpu.gather(0, [(address_of(target) + 1, array.address, 24)], 1)


# --- layouts and headers


@st.composite
def views(draw: st.DrawFn) -> Any:
    """Any view that slices and transposes can give, of a small array."""
    array = np.arange(1 << 8, dtype=np.int32).reshape(draw(st.permutations([2, 4, 4, 8])))
    index = tuple(
        slice(
            draw(st.integers(0, 2)), draw(st.integers(0, 9)), draw(st.sampled_from([1, 2, 3, -1]))
        )
        if draw(st.booleans())
        else draw(st.integers(0, 1))
        for _ in range(draw(st.integers(0, 4)))
    )
    view = array[(*index, ...)]
    return view.transpose(draw(st.permutations(range(view.ndim))))


@given(array=views())
def test_the_runs_of_a_view_are_its_elements_in_the_stored_order(array: Any) -> None:
    layout = Layout(array.shape, array.strides, 4)
    assert layout.nbytes == array.nbytes
    if layout.reversed:
        return
    assert not layout.overlaps
    length, starts = layout.runs()
    assert length * len(starts) == array.nbytes
    assert layout.run_count == len(starts)
    whole = arrays.TensorMemory("int32", layout, array.__array_interface__["data"][0], array)
    found = b"".join(bytes(whole.view()[s : s + length]) for s in starts) if starts else b""
    order = layout.order or range(array.ndim)
    assert found == array.transpose(list(order)).tobytes()
    dense = packed(array.shape, 4, layout.order)
    assert dense.order == layout.order
    assert dense.runs() == ((array.nbytes, [0]) if array.size else (0, []))


@pytest.mark.processes
@settings(
    max_examples=amount(20, 60),
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(array=views(), data=st.data())
def test_any_view_round_trips_into_any_other_view(
    one: Any, array: Any, data: st.DataObject
) -> None:
    one.put_tensor("any", array)
    assert same(one.get_tensor("any"), array)
    order = data.draw(st.permutations(range(array.ndim)))
    steps = [data.draw(st.sampled_from([1, 1, 2, -1])) for _ in order]
    room = np.zeros([array.shape[i] * abs(s) for i, s in zip(order, steps, strict=True)], np.int32)
    part = room[(*(slice(None, None, s) for s in steps), ...)]
    out = part.transpose(np.argsort(order)) if order else part
    assert one.get_tensor("any", out=out) is out
    assert same(out, array)


@pytest.mark.processes
def test_a_finely_strided_array_needs_no_memory_per_contiguous_run(one: Any) -> None:
    """A list takes 40 bytes for each, and seconds for some MiB."""
    array = numbers((512, KIB), "uint8")[:, ::2]
    one.put_tensor("short", array[:2])
    tracemalloc.start()
    try:
        one.put_tensor("short", array)
        one.get_tensor("short", out=array)
        assert staging.scattered(arrays.memory_of(array))
        assert tracemalloc.get_traced_memory()[1] < 16 * array.nbytes
    finally:
        tracemalloc.stop()


HEADERS = st.builds(
    TensorHeader,
    st.sampled_from(sorted(ITEMSIZES)),
    st.lists(st.integers(0, 5), max_size=8).map(tuple),
)


@given(header=HEADERS, data=st.data())
def test_a_header_is_read_as_it_was_written(header: TensorHeader, data: st.DataObject) -> None:
    order = data.draw(st.none() | st.permutations(range(len(header.shape))))
    header = TensorHeader(header.dtype, header.shape, tuple(order or ()))
    encoded = header.encode()
    assert len(encoded) % 64 == 0
    assert decode(encoded, len(encoded) + header.layout.nbytes, "k") == header
    with pytest.raises(CorruptValue, match="bytes for a tensor"):
        decode(encoded, len(encoded) + header.layout.nbytes + 1, "k")


@given(start=st.binary(max_size=200))
def test_decoding_arbitrary_header_bytes_raises_only_mismatch_or_corrupt_value(
    start: bytes,
) -> None:
    for data in (start, TensorHeader("int8", ()).encode()[: PREFIX.size] + start):
        with pytest.raises((TensorMismatch, CorruptValue)):
            decode(data, 1 << 40, "k")


def header_with(*body: Any, version: int = 1) -> bytes:
    text = msgspec.msgpack.encode(body)
    return (PREFIX.pack(b"p2pkvT", version, len(text)) + text).ljust(1024, b"\0")


@pytest.mark.parametrize(
    ("header", "kind", "says"),
    [
        (header_with("float32", [1], version=2), TensorMismatch, "has format version 2"),
        (header_with("float99", [1]), TensorMismatch, "unknown dtype 'float99'"),
        (header_with("float32", [-1]), CorruptValue, "not the header"),
        (header_with("float32", [1 << 62]), CorruptValue, "not the header"),
        (header_with("float32", [1] * 65), CorruptValue, "not the header"),
        (header_with("float32", [2, 2], [0, 0]), CorruptValue, "2 dimensions once each"),
        (header_with("float32", [2, 2], [0]), CorruptValue, "2 dimensions once each"),
        (header_with("float32", [1], [], 1), CorruptValue, "not the header"),
        (header_with("float32", [1 << 61, 1 << 61]), CorruptValue, "bytes for a tensor"),
        (header_with("x" * 1100, [1]), CorruptValue, "header of"),
    ],
)
def test_an_invalid_header_raises_an_error_that_names_the_problem(
    header: bytes, kind: type[P2PKVError], says: str
) -> None:
    with pytest.raises(kind, match=says):
        decode(header, 1 << 40, "k")


@pytest.mark.processes
def test_a_header_with_too_many_dimensions_or_an_unknown_dtype_is_rejected(one: Any) -> None:
    with pytest.raises(InvalidArgument, match="65 dimensions, limit 64"):
        TensorHeader.of("int8", Layout((1,) * 65, (1,) * 65, 1))
    with pytest.raises(InvalidArgument, match="dtype float99"):
        TensorHeader.of("float99", Layout((), (), 1))


@given(sizes=st.lists(st.integers(0, 12), max_size=20), keys_max=st.integers(1, 5))
def test_staging_groups_are_consecutive_and_within_the_size_and_key_limits(
    sizes: list[int], keys_max: int
) -> None:
    found = staging.groups(sizes, keys_max, 10)
    assert [i for part in found for i in range(part.start, part.stop)] == list(range(len(sizes)))
    for part in found:
        assert sum(sizes[part]) <= 10 or part.stop - part.start == 1
        assert 0 < part.stop - part.start <= keys_max


async def test_a_copy_on_a_thread_is_waited_for_however_often_its_call_is_cancelled() -> None:
    may_end, others = threading.Event(), asyncio.all_tasks()
    call = asyncio.create_task(to_the_end(may_end.wait, 10))
    for _ in range(3):
        await asyncio.sleep(0.001)
        for task in asyncio.all_tasks() - others:  # as a program does that shuts down
            task.cancel()
    await asyncio.sleep(0.001)
    waited = not call.done()
    may_end.set()
    await asyncio.wait([call])
    assert (waited, call.cancelled()) == (True, True)
