"""Counts the CPU time, the GIL time and the calls of an engine's process."""

from __future__ import annotations

import ctypes
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

FOLDER = str(Path(__file__).parent)
KEY_BUILDERS = "of_run", "entry_keys"
"""The functions of p2pkv with these names return a list of new keys."""
COMPILER_TIMEOUT_S = 120.0


def build(folder: Path) -> Path:
    """Builds the library that a measured process needs in LD_PRELOAD. Raises OSError."""
    source, library = Path(FOLDER, "gil_meter.c"), folder / "gil_meter.so"
    command = ["cc", "-O2", "-shared", "-fPIC", "-o", str(library), str(source), "-ldl"]
    try:
        subprocess.run(command, check=True, timeout=COMPILER_TIMEOUT_S)
    except subprocess.SubprocessError as e:
        raise OSError(f"the C compiler could not build {source.name}: {e}") from None
    return library


def _function(name: str) -> Callable[[], int]:
    """Returns a function of the library, whose calls keep the GIL."""
    function = ctypes.PyDLL(None)[f"gil_meter_{name}"]
    function.restype = ctypes.c_long
    return function


class Meter:
    """Other threads count all the time, but the engine's thread only within ``with meter:``.

    The rest of that thread's time is the benchmark's own work.
    """

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.profile: Callable[[FrameType, str, Any], None] | None = None
        """A thread passes this to ``sys.setprofile`` while its calls are to count."""
        self.held_ns = _function("held_ns")
        """Returns the time for which the calling thread has held the GIL."""
        self._takes = _function("takes")
        self._others_held_ns = _function("others_held_ns")
        self._others_takes = _function("others_takes")
        self._entered = 0, 0, 0
        self._before: Counter[str] = Counter()
        after_take = _function("after_take")
        ctypes.CDLL(None).gil_meter_after_drop()  # CDLL drops the GIL for the call.
        after_take()
        time.sleep(0.001)  # This thread takes the GIL again, now in view of the library.
        if not _function("works")():
            raise RuntimeError("the meter cannot observe the GIL of this Python")

    def __enter__(self) -> None:
        sys.setprofile(self.profile)
        self._entered = self._takes(), self.held_ns(), time.thread_time_ns()

    def __exit__(self, *error: object) -> None:
        held_ns, cpu_ns, takes = self.held_ns(), time.thread_time_ns(), self._takes()
        sys.setprofile(None)
        takes_before, held_before_ns, cpu_before_ns = self._entered
        self.counts["step_ns"] += held_ns - held_before_ns
        self.counts["cpu_ns"] += cpu_ns - cpu_before_ns
        self.counts["takes"] += takes - takes_before

    @property
    def gil_ns(self) -> int:
        """The difference between two readings is the GIL time of all threads."""
        return self.counts["step_ns"] + self._others_held_ns()

    def start(self, counts_calls: bool) -> None:
        """Discards the counts so far."""
        self.counts.clear()
        self._before = self._of_other_threads()
        self.profile = self._count_call if counts_calls else None

    def stop(self) -> Counter[str]:
        """Returns the counts since ``start``."""
        self.profile = None
        return self.counts.copy() + (self._of_other_threads() - self._before)

    def _of_other_threads(self) -> Counter[str]:
        cpu_ns = time.process_time_ns() - time.thread_time_ns()
        return Counter(threads_ns=self._others_held_ns(), takes=self._others_takes(), cpu_ns=cpu_ns)

    def _count_call(self, frame: FrameType, event: str, argument: Any) -> None:
        if event == "return":
            if frame.f_code.co_name in KEY_BUILDERS and type(argument) is list:
                self.counts["keys"] += len(argument)
        elif event in ("call", "c_call") and not frame.f_code.co_filename.startswith(FOLDER):
            self.counts["calls"] += 1
