"""The counters that an engine keeps for the benchmark. Does no I/O."""

from __future__ import annotations

import ctypes

from ..busy.steps import StepCounters


class Counters(StepCounters):
    _fields_ = (
        ("wrong_pages", ctypes.c_int64),
        ("preemptions", ctypes.c_int64),
    )
