"""Detects whether any client of a node's earlier process still has the node's memory mapped.

A node that restarts with its shared memory must not reuse regions that such a client may still
access (``store/stale_mappings.py``). So each client locks one byte of the shared-memory file. The
offset is the node's *boot number*, which increases with each start and is sent in the handshake
(WELCOME). The lock belongs to the open file description, which a mapping keeps open. So the kernel
releases the lock exactly when the client can no longer access the memory, regardless of the
client's container.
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
    """Takes a shared lock for this boot. Raises OSError, unless the kernel lacks OFD locks."""
    try:
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, boot, 1, 0))
    except OSError as e:
        if e.errno not in _UNSUPPORTED:
            raise


def is_held(fd: int, boot: int) -> bool:
    """Returns True if any client holds this boot's lock, or if that cannot be determined."""
    query = FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, boot, 1, 0)
    try:
        return bool(FLOCK.unpack(fcntl.fcntl(fd, fcntl.F_OFD_GETLK, query))[0] != fcntl.F_UNLCK)
    except OSError:
        return True
