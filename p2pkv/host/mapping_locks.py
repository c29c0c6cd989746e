"""Tells whether any process still has a node's memory mapped from an earlier boot of that node.

A client locks one byte of the file, at the offset of the boot that it was welcomed by. The lock
belongs to the open file, which a mapping keeps open. So the kernel ends it exactly when the client
can access the memory no more, in whichever container it runs.
"""

from __future__ import annotations

import errno
import fcntl
import os
from struct import Struct
from typing import Final

FLOCK: Final = Struct("@hhqqi0q")
_UNSUPPORTED: Final = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP)


def hold(fd: int, boot: int) -> None:
    """Takes the lock. Raises OSError, unless the kernel has no such locks for anybody."""
    try:
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, boot, 1, 0))
    except OSError as e:
        if e.errno not in _UNSUPPORTED:
            raise


def is_held(fd: int, boot: int) -> bool:
    """Returns True if somebody has the lock, or if the kernel does not tell."""
    asked = FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, boot, 1, 0)
    try:
        return bool(FLOCK.unpack(fcntl.fcntl(fd, fcntl.F_OFD_GETLK, asked))[0] != fcntl.F_UNLCK)
    except OSError:
        return True
