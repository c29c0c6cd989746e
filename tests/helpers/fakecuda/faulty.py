"""GPUs and checks that go wrong, which the processes of ``p2pkv doctor --gpu`` load by name."""

import ctypes
import os
import signal
import threading
import time
from functools import partial
from pathlib import Path

from fakecuda import FakeCuda
from fakecuda.framework import FakeFramework


class Lazy(FakeFramework):
    """It does not copy to the host."""

    class driver_class(FakeCuda):
        def gather(self, device, runs, stream):
            pass


class Refusing(FakeFramework):
    driver_class = staticmethod(partial(FakeCuda, registers=False))


def _on_gpu_1(fault, rank):
    rank.add("before the fault", 0)
    if rank.device == 1:
        fault()
    rank.together()
    rank.add("after the fault", 0)


raises = partial(_on_gpu_1, lambda: 1 / 0)
crashes = partial(_on_gpu_1, lambda: ctypes.string_at(0))


def hangs(rank):
    threading.Event().wait()


def starts(rank):
    pass


def takes_turns(rank):
    """The slow GPU leaves a file before all meet, which each must see afterwards."""
    note = Path(rank.setup.folder) / "note"
    if rank.device == 1:
        time.sleep(0.2)
        note.touch()
    rank.together()
    rank.add("turns", 0, right=note.exists())


def ends_the_command(rank):
    os.kill(os.getppid(), signal.SIGTERM)
    hangs(rank)
