"""torch and cupy behind one interface, on a real GPU or on the mock.

Tests compute what they expect with numpy, so that the mock needs no kernels.
"""

import os
from contextlib import contextmanager, nullcontext
from importlib import import_module
from importlib.util import find_spec
from types import SimpleNamespace

import numpy as np
import pytest
from fakecuda import FakeCuda, cupy_shim

from p2pkv.calls.tensors import cuda, gpu_arena, staging

IS_REAL = os.environ.get("P2PKV_TEST_GPU") == "real"
FRAMEWORKS = ["torch", "cupy"]
STREAMS = ["default", "side", "per_thread"]
CYCLES_PER_S = 2_000_000_000
LATE_S = 0.05
"""A call that fails to wait for late work has long finished when that work runs."""
_SPIN = """
extern "C" __global__ void spin(long long cycles) {
    for (long long start = clock64(); clock64() - start < cycles;) {}
}
"""
_chance = np.random.default_rng(0)


def noise(*shape):
    return np.frombuffer(bytearray(_chance.bytes(int(np.prod(shape)))), np.uint8).reshape(shape)


def assert_same(found, expected):
    """Says where two arrays differ, which tells a missing copy from a misplaced one."""
    assert (found.dtype, found.shape) == (expected.dtype, expected.shape)
    if (wrong := np.flatnonzero(found != expected)).size:
        first, last = (np.array(np.unravel_index(wrong[at], found.shape)) for at in (0, -1))
        zeros = np.count_nonzero(found.flat[wrong] == 0)
        raise AssertionError(
            f"{wrong.size} of {found.size} numbers in the shape {found.shape} differ, from the "
            f"index {first} to {last}, and {zeros} of those are 0"
        )


class Gpu:
    """``upload`` and ``download`` wait for all streams. The other calls use the current one."""

    def zeros(self, *shape):
        return self.upload(np.zeros(shape, np.uint8))

    def write_late(self, target, source):
        """Queues a copy that has not run yet when the test goes on. Keep ``source`` alive."""
        self.stall(LATE_S)
        self.copy(target, source)


class Torch(Gpu):
    name = "torch"

    def __init__(self):
        self.torch = import_module("torch")
        self.device = self.torch.device("cuda", 0)

    def upload(self, array):
        tensor = self.torch.from_numpy(array).to(self.device)
        self.torch.cuda.synchronize()
        return tensor

    def download(self, tensor):
        self.torch.cuda.synchronize()
        return tensor.cpu().numpy()

    def as_type(self, tensor, name):
        return tensor.view(getattr(self.torch, name))

    def strides(self, tensor):
        return tensor.stride()

    def new_stream(self, kind):
        if kind == "per_thread":
            return self.torch.cuda.ExternalStream(cuda.PER_THREAD_STREAM, self.device)
        if kind == "side":
            return self.torch.cuda.Stream(self.device)
        return self.torch.cuda.current_stream(self.device)

    def on(self, stream):
        return self.torch.cuda.stream(stream)

    def stall(self, seconds):
        self.torch.cuda._sleep(int(seconds * CYCLES_PER_S))

    def copy(self, target, source):
        target.copy_(source)

    def layers(self, shapes):
        """Returns zeroed layers that have separate storages in one allocation, as in vLLM."""
        sizes = [int(np.prod(shape)) for shape in shapes]
        parts = zip(self.zeros(sum(sizes)).split(sizes), shapes, strict=True)
        return [self.torch.from_dlpack(part.view(shape)) for part, shape in parts]

    @contextmanager
    def capturing(self):
        """Captures a CUDA graph in global mode, as vLLM does, and fails unless it replays."""
        graph, counter = self.torch.cuda.CUDAGraph(), self.zeros(1)
        counter += 1  # This loads the kernel.
        with self.torch.cuda.graph(graph, capture_error_mode="global"):
            counter += 1
            yield
            counter += 1
        graph.replay()
        assert counter.item() == 3


class Cupy(Gpu):
    name = "cupy"

    def __init__(self):
        self.cupy = import_module("cupy")

    def upload(self, array):
        uploaded = self.cupy.asarray(array)
        self.cupy.cuda.runtime.deviceSynchronize()
        return uploaded

    def download(self, array):
        self.cupy.cuda.runtime.deviceSynchronize()
        return array.get()

    def as_type(self, array, name):
        import_module("ml_dtypes")  # It teaches numpy the name of bfloat16.
        return array.view(np.dtype(name))

    def strides(self, array):
        return array.strides

    def new_stream(self, kind):
        streams = self.cupy.cuda.Stream
        if kind == "side":
            return streams(non_blocking=True)
        return streams.ptds if kind == "per_thread" else streams.null

    def on(self, stream):
        return stream

    def stall(self, seconds):
        self.cupy.RawKernel(_SPIN, "spin")((1,), (1,), (np.int64(seconds * CYCLES_PER_S),))

    def copy(self, target, source):
        target[...] = source


class TorchOnMock(Torch):
    def __init__(self, shim):
        super().__init__()
        self._shim, self._mock = shim, shim.gpu

    def upload(self, array):
        return self.torch.tensor(array, device=self.device)

    def download(self, tensor):
        self._mock.drain()
        return self._shim.contents(tensor).numpy().copy()

    def new_stream(self, kind):
        if kind == "per_thread":
            return SimpleNamespace(cuda_stream=cuda.PER_THREAD_STREAM)
        return super().new_stream(kind)

    def stall(self, seconds):
        """The mock runs no work until it is waited for."""

    def layers(self, shapes):
        return self._shim.layers_of(shapes)

    def capturing(self):
        return self._mock.capturing()


class CupyOnMock(Cupy):
    stall = TorchOnMock.stall


@contextmanager
def opened(framework, *, readable=False):
    """Yields a ``Gpu``. With ``readable``, emulated RDMA can reach torch's memory on the mock."""
    with _real(framework) if IS_REAL else _on_mock(framework, readable) as gpu:
        try:
            yield gpu
        finally:
            staging.forget_stages()
            gpu_arena.forget()


def _real(framework):
    return nullcontext(Torch() if framework == "torch" else Cupy())


@contextmanager
def _on_mock(framework, readable):
    mock = FakeCuda()
    staging.forget_stages()
    if framework == "torch":
        pytest.importorskip("torch")
        from fakecuda.torch_shim import FakeTorchGpu

        with FakeTorchGpu(mock, readable=readable).installed() as shim:
            yield TorchOnMock(shim)
    else:
        if not find_spec("cupy"):  # Only the mock may import it.
            pytest.skip("cupy is not installed")
        with cupy_shim.installed(mock):
            yield CupyOnMock()
    assert mock.faults == []
