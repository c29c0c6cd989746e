"""Creates byte tensors and kernels for ``p2pkv doctor --gpu``, using torch or cupy."""

from __future__ import annotations

import ctypes
import gc
import pkgutil
from contextlib import AbstractContextManager, nullcontext
from importlib import import_module
from typing import Any, Protocol

from p2pkv.calls.tensors import cuda
from p2pkv.errors import ConfigError

_ATTRIBUTES = {"uses_host_addresses": 91, "uses_host_page_tables": 100, "has_dma_buf": 124}


class GpuFramework(Protocol):
    """The GPU operations of all checks. By default, methods use the thread's current GPU."""

    count: int
    """The number of visible GPUs."""

    def facts(self) -> dict[str, Any]:
        """Returns the GPU's name under the key ``gpu``, and other properties for the report."""

    def zeros(self, shape: tuple[int, ...]) -> Any: ...

    def random(self, shape: tuple[int, ...]) -> Any: ...

    def same(self, a: Any, b: Any) -> bool: ...

    def launch(self, tensor: Any) -> None:
        """Starts a kernel on a small tensor, and does not wait for it."""
        tensor += 1

    def place(self, tensor: Any) -> tuple[int, int, int]:
        """Returns the tensor's GPU and address, and the thread's stream."""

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


class TorchFramework(GpuFramework):
    def __init__(self, device: int) -> None:
        self._torch = torch = import_module("torch")
        if not torch.cuda.is_available():
            raise ConfigError(f"torch {torch.__version__} sees no GPU")
        self.count = torch.cuda.device_count()
        torch.cuda.set_device(device)
        torch.cuda.manual_seed(device)  # The bytes of another GPU must not pass for the right ones.

    def facts(self) -> dict[str, Any]:
        torch = self._torch
        name = f"{torch.cuda.get_device_name()}, torch {torch.__version__}"
        return {"gpu": name, "cuda_of_torch": torch.version.cuda, **_facts_of_driver()}

    def zeros(self, shape: tuple[int, ...]) -> Any:
        return self._torch.zeros(shape, dtype=self._torch.uint8, device="cuda")

    def random(self, shape: tuple[int, ...]) -> Any:
        return self._torch.randint(0, 256, shape, dtype=self._torch.uint8, device="cuda")

    def same(self, a: Any, b: Any) -> bool:
        return bool(self._torch.equal(a, b))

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


class CupyFramework(GpuFramework):
    def __init__(self, device: int) -> None:
        self._cupy = cupy = import_module("cupy")
        self.count = cupy.cuda.runtime.getDeviceCount()
        cupy.cuda.Device(device).use()

    def facts(self) -> dict[str, Any]:
        name = self._cupy.cuda.runtime.getDeviceProperties(0)["name"].decode()
        return {"gpu": f"{name}, cupy {self._cupy.__version__}", **_facts_of_driver()}

    def zeros(self, shape: tuple[int, ...]) -> Any:
        return self._cupy.zeros(shape, "uint8")

    def random(self, shape: tuple[int, ...]) -> Any:
        return self._cupy.random.randint(0, 256, shape, "uint8")

    def same(self, a: Any, b: Any) -> bool:
        return bool((a == b).all())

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


def chosen(device: int, given: str) -> GpuFramework:
    """Returns the ``given`` framework, or else the first one that has a GPU.

    Raises ConfigError, with a suggested fix.
    """
    if given:
        made: GpuFramework = pkgutil.resolve_name(given)(device)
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
