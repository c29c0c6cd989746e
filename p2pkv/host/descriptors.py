"""How many more files this process may open.

Libraries that we use (libzmq, gRPC) end the process when a descriptor that they need is refused; so
whoever is about to start one asks here first.
"""

from __future__ import annotations

import errno
import os
import resource
from enum import Enum

from p2pkv.errors import TooManyOpenFiles
from p2pkv.host.interrupts import raise_if_interrupt

RESERVE_MAX = 128
"""Of a node's descriptors so many are kept from clients, or a fourth if that is less."""

PROGRAM_RESERVE_MAX = 1024
"""A client opens connections for a further thread only if that leaves its program this many
descriptors, or a fourth of the limit if that is less."""

NUMBERS_MAX = (1 << 31) - 1
"""No descriptor has a higher number."""

_OPEN = "/proc/self/fd"


class DescriptorUse(Enum):
    """Whom a node's new descriptor is for."""

    FREE = "anybody"
    NODES = "other nodes"
    OWN = "the node itself"


def free() -> int:
    """How many more descriptors this process may open."""
    limit, used = _limit_and_used()
    return limit - used


def require(count: int, what: str) -> None:
    """Raise TooManyOpenFiles unless ``count`` more descriptors are free for ``what``."""
    if not _are_free(count):
        limit, used = _limit_and_used()
        raise TooManyOpenFiles(
            f"too many open files: {what} takes up to {count} more, and this process has {used} of "
            f"{limit} open: {way_out()}"
        )


def can_spare(count: int) -> bool:
    """Returns whether a client may take ``count`` more, and still leave its program enough."""
    return _are_free(count + min(PROGRAM_RESERVE_MAX, _limit_and_reserve()[0] // 4))


def _are_free(count: int) -> bool:
    try:  # since Linux 6.2 they need not be listed to be counted
        if 0 < os.stat(_OPEN).st_size <= _limit_and_reserve()[0] - count:
            return True
    except OSError as e:
        raise_if_interrupt(e)
    return free() >= count


def used() -> str:
    """How many are open, of how many, for people."""
    limit, taken = _limit_and_used()
    return f"{taken} of {limit}"


def place(descriptor: int) -> DescriptorUse:
    """Whom a descriptor is for that was opened just now: the kernel gives the lowest free one."""
    limit, reserve = _limit_and_reserve()
    if descriptor < limit - reserve:
        return DescriptorUse.FREE
    return DescriptorUse.NODES if descriptor < limit - reserve // 2 else DescriptorUse.OWN


def _limit_and_reserve() -> tuple[int, int]:
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit == resource.RLIM_INFINITY:
        limit = NUMBERS_MAX
    return limit, min(RESERVE_MAX, limit // 4)


def way_out() -> str:
    """How to allow more; for whoever reads that there are too few."""
    return "close some, or raise the limit (`ulimit -n`; LimitNOFILE= of systemd)"


def _limit_and_used() -> tuple[int, int]:
    """The limit, and how many descriptors below it are taken."""
    limit, _ = _limit_and_reserve()
    try:
        names = os.listdir(_OPEN)
    except OSError as e:
        raise_if_interrupt(e)
        # The listing takes a descriptor itself. Without /proc nothing can be told.
        return limit, limit if e.errno in (errno.EMFILE, errno.ENFILE) else 0
    # One of them was the listing's. Those above a limit that was lowered later take no place.
    return limit, sum(int(name) < limit for name in names) - 1
