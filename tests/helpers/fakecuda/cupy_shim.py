"""Runs the real cupy on the mock CUDA driver, without a GPU or CUDA's libraries.

Since version 14.3, cupy reads the addresses of CUDA's runtime functions from ``cuda.bindings`` at
import time. This module points those addresses at a ``FakeRuntime`` before it imports cupy, so
cupy's own code for arrays, memory pools and streams runs unmodified. Kernels cannot run, so numpy
emulates the only kernel that p2pkv's client launches through cupy, the strided copy.
"""

from __future__ import annotations

import ctypes
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from ctypes import c_char_p, c_int, c_uint64, c_void_p, py_object
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import numpy as np

from fakecuda.driver import FakeCuda
from fakecuda.library import UNKNOWN
from fakecuda.runtime import FakeRuntime
from p2pkv.calls.tensors import cuda

_COPYING_MODULES = "cupy._core.core", "cupy._core._routines_indexing"
_signature_of = ctypes.PYFUNCTYPE(c_char_p, py_object)(("PyCapsule_GetName", ctypes.pythonapi))
_redirect = ctypes.PYFUNCTYPE(c_int, py_object, c_void_p)(
    ("PyCapsule_SetPointer", ctypes.pythonapi)
)


class _Redirected:
    """Imports cupy once per process, and routes its CUDA calls to the replaceable ``runtime``."""

    def __init__(self, runtime: FakeRuntime) -> None:
        if "cupy" in sys.modules:
            raise RuntimeError("cupy was imported before the mock, and is bound to the real CUDA")
        self.runtime = runtime
        capsules = import_module("cuda.bindings.cyruntime").__pyx_capi__
        for name in runtime.functions:
            parameters = re.findall(r"[(,] ?([^,)]+)", _signature_of(capsules[name]).decode())
            kinds = [
                c_uint64 if each.endswith(("*", "_t")) else c_int
                for each in parameters
                if each != "void"
            ]
            function = ctypes.CFUNCTYPE(c_int, *kinds)(partial(self._call, name))
            # Leak the callback on purpose: cupy still frees memory during interpreter shutdown.
            ctypes.pythonapi.Py_IncRef(py_object(function))
            _redirect(capsules[name], ctypes.cast(function, c_void_p))
        self.cupy = import_module("cupy")

    def _call(self, name: str, *arguments: int) -> int:
        try:
            return self.runtime.functions[name](*arguments) or 0
        except Exception as error:  # ctypes would print and then ignore a callback's exception.
            self.runtime.gpu.faults.append(f"{name} has raised {error!r}")
            return UNKNOWN

    def copy(self, source: Any, target: Any) -> None:
        work = partial(np.copyto, contents(target), contents(source))
        self.runtime.enqueue(self.cupy.cuda.get_current_stream().ptr, work)


_redirected: _Redirected | None = None


def contents(array: Any) -> Any:
    """Returns a numpy view of a cupy array's memory. It does not wait for any stream."""
    assert _redirected is not None
    interface = {
        "data": (_redirected.runtime.host_address(array.data.ptr), False),
        "typestr": f"|V{array.itemsize}",
        "shape": array.shape,
        "strides": array.strides,
    }
    return np.asarray(SimpleNamespace(__array_interface__=interface)).view(array.dtype)


@contextmanager
def installed(gpu: FakeCuda) -> Iterator[Any]:
    """Yields cupy, and lets it and p2pkv use this mock."""
    global _redirected
    runtime = FakeRuntime(gpu)
    _redirected = _redirected or _Redirected(runtime)
    _redirected.runtime = runtime
    cupy = sys.modules["cupy"] = _redirected.cupy
    # Start with new memory pools: the old ones cache addresses that belong to an earlier mock.
    cupy.cuda.set_allocator(cupy.cuda.MemoryPool().malloc)
    cupy.cuda.set_pinned_memory_allocator(cupy.cuda.PinnedMemoryPool().malloc)
    with cuda.using(gpu), ExitStack() as stack:
        # Remove cupy from sys.modules on exit. While it is imported, p2pkv calls it for every GPU
        # array, which later tests do not expect.
        stack.callback(sys.modules.pop, "cupy")
        for name in _COPYING_MODULES:
            stack.enter_context(
                patch.object(sys.modules[name], "elementwise_copy", _redirected.copy)
            )
        yield cupy
