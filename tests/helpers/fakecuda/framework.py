"""Replaces torch and the CUDA driver with mocks, so that ``p2pkv doctor --gpu`` needs no GPU.

``adapters/gpu_checks/frameworks.py`` says what each method does.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import numpy as np

from fakecuda.driver import FakeArray, FakeCuda, register_as_host
from p2pkv.calls.tensors import cuda
from p2pkv.errors import DeviceError

PRODUCTS_S = 0.004

_for_good = ExitStack()


class FakeFramework:
    """Creating an instance permanently installs the mock as this process's driver."""

    module = ""
    count = 2
    side = 7
    per_thread = cuda.PER_THREAD_STREAM
    driver_class: type[FakeCuda] = FakeCuda

    def __init__(self, device: int) -> None:
        self._fake = self.driver_class()
        _for_good.enter_context(cuda.using(self._fake))
        self._chance = np.random.default_rng(device)
        self.choose(device)

    def facts(self) -> dict[str, Any]:
        return {"gpu": "a mock, whose times mean nothing"}

    def choose(self, device: int) -> None:
        self._fake.thread.device = device

    def contexts(self) -> set[int]:
        return set(self._fake.contexts)

    def upload(self, array: Any, stream: int = cuda.LEGACY_STREAM) -> FakeArray:
        return self._fake.array(array, self._fake.thread.device, stream)

    def zeros(self, shape: tuple[int, ...]) -> FakeArray:
        return self.upload(np.zeros(shape, np.uint8))

    def random(self, shape: tuple[int, ...]) -> FakeArray:
        return self.upload(self._chance.integers(0, 256, shape, np.uint8))

    def part(self, tensor: FakeArray, block: int) -> FakeArray:
        return self.upload(tensor.host[:, :, block], tensor.stream or cuda.LEGACY_STREAM)

    def same(self, a: FakeArray, b: FakeArray) -> bool:
        self.synchronize()
        return bool(np.array_equal(a.host, b.host))

    def late_copy(self, target: FakeArray, source: FakeArray, stream: int) -> FakeArray:
        seen = self.upload(target.host, stream)
        seen.write_later(source.host)
        return seen

    def on_stream(self, stream: int, call: Callable[[], object]) -> None:
        call()

    def launch(self, tensor: FakeArray) -> None:
        self._fake.library.launch(cuda.LEGACY_STREAM, tensor.nbytes, lambda: None)

    def place(self, tensor: FakeArray) -> tuple[int, int, int]:
        return self._fake.device_of(tensor.address), tensor.address, cuda.LEGACY_STREAM

    def address(self, tensor: FakeArray) -> int:
        return self._fake.protected(tensor.host, self._fake.thread.device).address

    def wait_for_own_stream(self) -> None:
        self._fake.mark(self._fake.thread.device, cuda.LEGACY_STREAM)()

    def synchronize(self) -> None:
        self.wait_for_own_stream()
        self._fake.mark(self._fake.thread.device, self.side)()

    def plain_memory(self, view: memoryview) -> AbstractContextManager[None]:
        return self._fake.plain_memory(view)

    def prepare_for_rdma(self, client: Any) -> None:
        register_as_host(client)

    def clean_up(self) -> None:
        if self._fake.faults:
            raise DeviceError("; ".join(self._fake.faults))

    @contextmanager
    def layers(self, shapes: Sequence[tuple[int, int]]) -> Iterator[tuple[list[Any], list[Any]]]:
        from fakecuda.torch_shim import FakeTorchGpu

        with FakeTorchGpu(self._fake, self._fake.thread.device, readable=True).installed() as shim:
            layers = shim.layers_of(shapes)
            yield layers, [layer.random_() for layer in shim.contents(layers)]

    def captures(self, meanwhile: Callable[[], object]) -> bool:
        with self._fake.capturing():
            meanwhile()
        return not self._fake.faults

    def multiplier(self, device: int) -> Callable[[], None]:
        """Returns a function that sleeps in place of the matrix multiplications that load a GPU."""
        return lambda: time.sleep(PRODUCTS_S)
