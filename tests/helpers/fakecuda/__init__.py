"""A strict mock of NVIDIA's GPUs, underneath the real ``CudaDriver``.

It lets tests run p2pkv's GPU code without a GPU. The module ``library`` implements the driver's C
functions, and rejects calls that CUDA would reject or serve by a slow path. ``streams`` queues the
work of those calls, ``memory`` tracks address ranges, and ``costs`` counts copies and kernels.
``driver`` is the entry point for tests, and ``torch_shim`` runs torch on top of it. ``framework``
replaces the driver and torch with mocks in the tests of ``doctor --gpu``. ``cupy_shim`` runs
the real cupy on the mock, through the functions of ``runtime``.
"""

from fakecuda.driver import FakeArray, FakeCuda, register_as_host, synchronize

__all__ = ["FakeArray", "FakeCuda", "register_as_host", "synchronize"]
