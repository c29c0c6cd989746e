"""Tells whether this process has initialized NVIDIA's driver, without initializing it."""

from __future__ import annotations

import ctypes
import os
from typing import Final

DRIVER_LIBRARY: Final = "libcuda.so.1"


def is_cuda_initialized() -> bool:
    """Returns True if anyone in this process has called ``cuInit``. Does not load the driver."""
    try:
        library = ctypes.CDLL(DRIVER_LIBRARY, os.RTLD_NOLOAD)
    except OSError:
        return False
    # Importing a framework may load the library. This call fails until someone has called cuInit.
    return not library.cuDeviceGetCount(ctypes.byref(ctypes.c_int()))
