"""Creates byte tensors, streams and kernels for ``p2pkv doctor --gpu``, using torch or cupy."""

from __future__ import annotations

import ctypes
import gc
import math
import pkgutil
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from importlib import import_module
from typing import Any, Protocol, cast

from p2pkv.calls.tensors import cuda
from p2pkv.errors import ConfigError, DeviceError

PRODUCT_SHAPE = 4096, 8192, 8192
"""The (m, k, n) of a matmul that takes about 1 ms on an H100, like those in a large prefill."""
PRODUCTS_AT_ONCE = 4
_ATTRIBUTES = {"uses_host_addresses": 91, "uses_host_page_tables": 100, "has_dma_buf": 124}


class GpuFramework(Protocol):
    """The GPU operations of all checks. By default, methods use the thread's current GPU."""

    module: str
    """The client's name for the framework, or "" if the client cannot make its tensors."""
    count: int
    """The number of visible GPUs."""
    side: Any
    """A side stream, which does not synchronize with the thread's current stream."""
    per_thread: Any
    """CUDA's per-thread default stream."""

    def facts(self) -> dict[str, Any]:
        """Returns the GPU's name under the key ``gpu``, and other properties for the report."""

    def choose(self, device: int) -> None: ...

    def contexts(self) -> set[int]:
        """Returns the GPUs on which this process has a context."""
        driver, flags, active = ctypes.CDLL("libcuda.so.1"), ctypes.c_uint(), ctypes.c_int()
        found = set()
        for device in range(self.count):
            if driver.cuDevicePrimaryCtxGetState(device, ctypes.byref(flags), ctypes.byref(active)):
                raise DeviceError(f"the state of GPU {device} cannot be read")
            if active.value:
                found.add(device)
        return found

    def zeros(self, shape: tuple[int, ...]) -> Any: ...

    def random(self, shape: tuple[int, ...]) -> Any: ...

    def upload(self, array: Any) -> Any:
        """Returns a tensor on the GPU with the content of a numpy array."""

    def part(self, tensor: Any, block: int) -> Any:
        return tensor[:, :, block]

    def same(self, a: Any, b: Any) -> bool: ...

    def late_copy(self, target: Any, source: Any, stream: Any) -> Any:
        """Queues a delay and then a copy on the stream. Returns the target for use on it."""

    def on_stream(self, stream: Any, call: Callable[[], object]) -> None: ...

    def launch(self, tensor: Any) -> None:
        """Starts a kernel on a small tensor, and does not wait for it."""
        tensor += 1

    def place(self, tensor: Any) -> tuple[int, int, int]:
        """Returns the tensor's GPU and address, and the thread's stream."""

    def address(self, tensor: Any) -> int:
        """Returns an address of the tensor that the CPU cannot read, even on a simulated GPU."""
        return self.place(tensor)[1]

    def wait_for_own_stream(self) -> None: ...

    def synchronize(self) -> None:
        """Waits for all streams."""

    def plain_memory(self, view: memoryview) -> AbstractContextManager[None]:
        """A hook that lets a simulated GPU copy to and from this unpinned memory."""
        return nullcontext()

    def prepare_for_rdma(self, client: Any) -> None:
        """A hook that prepares a simulated GPU for RDMA. It does nothing for a real GPU."""
        return

    def clean_up(self) -> None:
        """Frees unused memory, and raises any pending asynchronous error."""


class EngineFramework(GpuFramework, Protocol):
    """The framework operations for checks that imitate an engine."""

    def layers(
        self, shapes: Sequence[tuple[int, int]]
    ) -> AbstractContextManager[tuple[list[Any], list[Any]]]:
        """Yields random layer tensors with separate storages, as in vLLM, and their byte views."""

    def captures(self, meanwhile: Callable[[], object]) -> bool:
        """Calls ``meanwhile`` during a CUDA graph capture in global mode, which vLLM uses.

        Returns True if the graph then replays correctly.
        """

    def multiplier(self, device: int) -> Callable[[], None]:
        """Returns a function for this thread that queues matmuls on a separate stream.

        Each call then waits only for the previous call's matmuls, so the GPU is never idle.
        """


class TorchFramework(EngineFramework):
    module = "torch"

    def __init__(self, device: int) -> None:
        self._torch = torch = import_module("torch")
        if not torch.cuda.is_available():
            raise ConfigError(f"torch {torch.__version__} sees no GPU")
        self.count = torch.cuda.device_count()
        self.choose(device)
        torch.cuda.manual_seed(device)  # The bytes of another GPU must not pass for the right ones.
        self.side = torch.cuda.Stream()
        self.per_thread = torch.cuda.ExternalStream(cuda.PER_THREAD_STREAM)

    def facts(self) -> dict[str, Any]:
        torch = self._torch
        name = f"{torch.cuda.get_device_name()}, torch {torch.__version__}"
        return {"gpu": name, "cuda_of_torch": torch.version.cuda, **_facts_of_driver()}

    def choose(self, device: int) -> None:
        self._torch.cuda.set_device(device)

    def zeros(self, shape: tuple[int, ...]) -> Any:
        return self._torch.zeros(shape, dtype=self._torch.uint8, device="cuda")

    def random(self, shape: tuple[int, ...]) -> Any:
        return self._torch.randint(0, 256, shape, dtype=self._torch.uint8, device="cuda")

    def upload(self, array: Any) -> Any:
        return self._torch.from_numpy(array).to("cuda")

    def same(self, a: Any, b: Any) -> bool:
        return bool(self._torch.equal(a, b))

    def late_copy(self, target: Any, source: Any, stream: Any) -> Any:
        stream.wait_stream(self._torch.cuda.current_stream())
        with self._torch.cuda.stream(stream):
            self._torch.cuda._sleep(50_000_000)
            target.copy_(source)
        return target

    def on_stream(self, stream: Any, call: Callable[[], object]) -> None:
        with self._torch.cuda.stream(stream):
            call()

    def place(self, tensor: Any) -> tuple[int, int, int]:
        stream = self._torch.cuda.current_stream().cuda_stream
        return tensor.device.index, tensor.data_ptr(), stream

    def wait_for_own_stream(self) -> None:
        self._torch.cuda.current_stream().synchronize()

    def synchronize(self) -> None:
        self._torch.cuda.synchronize()

    def clean_up(self) -> None:
        self.synchronize()
        gc.collect()
        self._torch.cuda.empty_cache()

    @contextmanager
    def layers(self, shapes: Sequence[tuple[int, int]]) -> Iterator[tuple[list[Any], list[Any]]]:
        sizes = [math.prod(shape) for shape in shapes]
        parts = self.random((sum(sizes),)).split(sizes)
        views = [part.view(shape) for part, shape in zip(parts, shapes, strict=True)]
        yield [self._torch.from_dlpack(view) for view in views], views

    def captures(self, meanwhile: Callable[[], object]) -> bool:
        graph, counter = self._torch.cuda.CUDAGraph(), self.zeros((1,))
        self.launch(counter)  # This loads the kernel.
        with self._torch.cuda.graph(graph, capture_error_mode="global"):
            self.launch(counter)
            meanwhile()
            self.launch(counter)
        graph.replay()
        return bool(counter.item() == 3)

    def multiplier(self, device: int) -> Callable[[], None]:
        torch, (m, k, n) = self._torch, PRODUCT_SHAPE
        self.choose(device)
        stream, ends = torch.cuda.Stream(), deque[Any]()
        with torch.cuda.stream(stream):
            a, b, out = (
                torch.randn(shape, dtype=torch.float16, device="cuda")
                for shape in ((m, k), (k, n), (m, n))
            )

        def multiply() -> None:
            with torch.cuda.stream(stream):
                for _ in range(PRODUCTS_AT_ONCE):
                    torch.mm(a, b, out=out)
            ends.append(stream.record_event(torch.cuda.Event(blocking=True)))
            if len(ends) > 1:
                ends.popleft().synchronize()

        return multiply


class CupyFramework(GpuFramework):
    module = "cupy"

    def __init__(self, device: int) -> None:
        self._cupy = cupy = import_module("cupy")
        self.count = cupy.cuda.runtime.getDeviceCount()
        self.choose(device)
        self.side = cupy.cuda.Stream(non_blocking=True)
        self.per_thread = cupy.cuda.Stream.ptds
        self._ballast = cupy.ones((4096, 4096), cupy.float32)

    def facts(self) -> dict[str, Any]:
        name = self._cupy.cuda.runtime.getDeviceProperties(0)["name"].decode()
        return {"gpu": f"{name}, cupy {self._cupy.__version__}", **_facts_of_driver()}

    def choose(self, device: int) -> None:
        self._cupy.cuda.Device(device).use()

    def zeros(self, shape: tuple[int, ...]) -> Any:
        return self._cupy.zeros(shape, "uint8")

    def random(self, shape: tuple[int, ...]) -> Any:
        return self._cupy.random.randint(0, 256, shape, "uint8")

    def upload(self, array: Any) -> Any:
        return self._cupy.asarray(array)

    def same(self, a: Any, b: Any) -> bool:
        return bool((a == b).all())

    def late_copy(self, target: Any, source: Any, stream: Any) -> Any:
        self.wait_for_own_stream()
        with stream:
            for _ in range(20):
                self._cupy.matmul(self._ballast, self._ballast)
            target[...] = source
        return target

    def on_stream(self, stream: Any, call: Callable[[], object]) -> None:
        with stream:
            call()

    def place(self, tensor: Any) -> tuple[int, int, int]:
        return tensor.device.id, tensor.data.ptr, self._cupy.cuda.get_current_stream().ptr

    def wait_for_own_stream(self) -> None:
        self._cupy.cuda.get_current_stream().synchronize()

    def synchronize(self) -> None:
        self._cupy.cuda.runtime.deviceSynchronize()

    def clean_up(self) -> None:
        self.synchronize()
        gc.collect()
        self._cupy.get_default_memory_pool().free_all_blocks()


def _facts_of_driver() -> dict[str, Any]:
    """Returns the driver and GPU 0 capabilities that determine the available transfer paths.

    Raises ConfigError without a CUDA driver.
    """
    cuda.driver()
    driver, value = ctypes.CDLL("libcuda.so.1"), ctypes.c_int()
    facts: dict[str, Any] = {"has_batches": hasattr(driver, "cuMemcpyBatchAsync")}
    if not driver.cuDriverGetVersion(ctypes.byref(value)):
        facts["cuda_of_driver"] = f"{value.value // 1000}.{value.value % 1000 // 10}"
    for name, attribute in _ATTRIBUTES.items():
        if not driver.cuDeviceGetAttribute(ctypes.byref(value), attribute, 0):
            facts[name] = bool(value.value)
    return facts


def chosen(device: int, stand_in: str) -> GpuFramework:
    """Returns the first framework that has a GPU. Raises ConfigError, with a suggested fix."""
    if stand_in:
        made: GpuFramework = pkgutil.resolve_name(stand_in)(device)
        return made
    reasons = []
    for make in (TorchFramework, CupyFramework):
        try:
            return make(device)
        except Exception as error:  # Each framework has its own error for a missing GPU.
            reasons.append(" ".join(str(error).split()))
    raise ConfigError(
        f"{'; '.join(reasons)}. Run this where `nvidia-smi` lists a GPU, in your engine's Python "
        "environment or after `pip install torch numpy`"
    )


def as_engine(gpu: GpuFramework) -> EngineFramework:
    if isinstance(gpu, CupyFramework):
        raise ConfigError("torch sees no GPU, although cupy does; install torch for CUDA")
    return cast(EngineFramework, gpu)
