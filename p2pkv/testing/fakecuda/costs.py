"""Estimates the time of an H100 on PCIe 5, as if none of its work overlapped. Pure.

The figures of copies fit those of vllm-project/vllm#42212 for batches of 10,000 to the GPU. That of
registering is from vllm-project/vllm#51080. Those of launches and kernels are assumed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

BUS_BYTES_PER_S = 52e9
"""This is the rate of one large DMA."""
SMALL_COPY_BYTES = 28 << 10
"""Copies below this size have the rate of small ones."""
SMALL_BYTES_PER_S = 6.8e9
COPY_S = 0.45e-6
"""Each larger copy takes this long beyond its bytes."""
LAUNCH_S = 5e-6
"""Each call that starts copies or a kernel takes this long."""
KERNEL_BYTES_PER_S = 500e9
"""A kernel reads and writes at this rate, which together is 0.3 of what the memory can do."""
REGISTER_BYTES_PER_S = 10e9


@dataclass
class GpuCosts:
    launches: int = 0
    """The calls that have started copies."""
    copies: int = 0
    copied_bytes: int = 0
    kernels: int = 0
    registered_bytes: int = 0
    """All host memory that was page-locked or registered, whether or not it still is."""
    seconds: float = 0.0

    def add_copies(self, sizes: Sequence[int]) -> None:
        self.launches += 1
        self.copies += len(sizes)
        self.copied_bytes += sum(sizes)
        self.seconds += LAUNCH_S + sum(
            size / SMALL_BYTES_PER_S if size < SMALL_COPY_BYTES else COPY_S + size / BUS_BYTES_PER_S
            for size in sizes
        )

    def add_kernel(self, size: int) -> None:
        self.kernels += 1
        self.seconds += LAUNCH_S + size / KERNEL_BYTES_PER_S

    def add_registration(self, size: int) -> None:
        self.registered_bytes += size
        self.seconds += size / REGISTER_BYTES_PER_S
