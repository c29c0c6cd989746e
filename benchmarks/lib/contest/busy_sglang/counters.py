"""The counters that an engine keeps for the benchmark. Does no I/O."""

from __future__ import annotations

import ctypes

from ..busy.steps import StepCounters


class Counters(StepCounters):
    _fields_ = (
        ("wrong_pages", ctypes.c_int64),
        ("preemptions", ctypes.c_int64),
        ("host_pool_bytes", ctypes.c_int64),
        ("scheduler_cpu_s", ctypes.c_double),  # This is up to date while the engine is idle.
    )
