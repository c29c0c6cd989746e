"""Replaces torch and the CUDA driver with mocks, so that ``p2pkv doctor --gpu`` needs no GPU.

``p2pkv/commands/gpu/checks/frameworks.py`` says what each method does.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, ExitStack
from typing import Any

import numpy as np

from fakecuda.driver import FakeArray, FakeCuda, register_as_host
from p2pkv.calls.tensors import cuda
from p2pkv.errors import DeviceError

_for_good = ExitStack()


class FakeFramework:
    """Creating an instance permanently installs the mock as this process's driver."""

    count = 2
    driver_class: type[FakeCuda] = FakeCuda

    def __init__(self, device: int) -> None:
        self._fake = self.driver_class()
        _for_good.enter_context(cuda.using(self._fake))
        self._chance = np.random.default_rng(device)
        self._fake.thread.device = device

    def facts(self) -> dict[str, Any]:
        return {"gpu": "a mock, whose times mean nothing"}

    def _upload(self, array: Any) -> FakeArray:
        return self._fake.array(array, self._fake.thread.device, cuda.LEGACY_STREAM)

    def zeros(self, shape: tuple[int, ...]) -> FakeArray:
        return self._upload(np.zeros(shape, np.uint8))

    def random(self, shape: tuple[int, ...]) -> FakeArray:
        return self._upload(self._chance.integers(0, 256, shape, np.uint8))

    def same(self, a: FakeArray, b: FakeArray) -> bool:
        self.synchronize()
        return bool(np.array_equal(a.host, b.host))

    def launch(self, tensor: FakeArray) -> None:
        self._fake.library.launch(cuda.LEGACY_STREAM, tensor.nbytes, lambda: None)

    def place(self, tensor: FakeArray) -> tuple[int, int, int]:
        return self._fake.device_of(tensor.address), tensor.address, cuda.LEGACY_STREAM

    def wait_for_own_stream(self) -> None:
        self._fake.mark(self._fake.thread.device, cuda.LEGACY_STREAM)()

    def synchronize(self) -> None:
        self._fake.drain()

    def plain_memory(self, view: memoryview) -> AbstractContextManager[None]:
        return self._fake.plain_memory(view)

    def prepare_for_rdma(self, client: Any) -> None:
        register_as_host(client)

    def clean_up(self) -> None:
        if self._fake.faults:
            raise DeviceError("; ".join(self._fake.faults))
