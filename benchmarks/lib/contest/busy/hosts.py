"""Gives processes of one machine the shared memory of separate hosts. It needs root.

Each emulated host has its own /dev/shm. An engine therefore reaches its host's node by shared
memory, and any other node by TCP.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import tempfile
from contextlib import ExitStack
from typing import NamedTuple

from lib.compare.processes import StoreFailed
from p2pkv.host import SHM_DIRECTORY
from p2pkv.testing import isolation
from p2pkv.testing.isolation import SCRATCH

CLONE_NEWNS = 0x20000
_MOUNTS = f"""
mount --bind {SCRATCH} "$0/{os.path.relpath(SCRATCH, SHM_DIRECTORY)}"
mount --rbind "$0" {SHM_DIRECTORY}
"""
"""This script takes the host's folder. The benchmark's temporary files stay visible on the host."""


class Host(NamedTuple):
    name: str
    folder: str

    @property
    def prefix(self) -> list[str]:
        """A command runs on the host if these words stand before it."""
        return ["unshare", "--mount", "sh", "-ec", f'{_MOUNTS}exec "$@"', self.folder]

    def enter(self) -> None:
        """Moves this process to the host."""
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS):
            raise OSError(ctypes.get_errno(), "no mount namespace could be made")
        subprocess.run(["sh", "-ec", f"mount --make-rprivate /{_MOUNTS}", self.folder], check=True)


def new_host(stack: ExitStack, name: str) -> Host:
    """Makes a host, whose shared memory the stack removes."""
    if not isolation.inside():
        raise StoreFailed(f"separate hosts need isolation: {isolation.why_not()}")
    folder = stack.enter_context(tempfile.TemporaryDirectory(prefix=name, dir=SHM_DIRECTORY))
    os.mkdir(os.path.join(folder, os.path.relpath(SCRATCH, SHM_DIRECTORY)))
    return Host(name, folder)
