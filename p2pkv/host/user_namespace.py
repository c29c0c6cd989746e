"""Tells whether a uid that the kernel reports identifies one user."""

from __future__ import annotations

from pathlib import Path

from p2pkv.host.interrupts import raise_if_interrupt

_OVERFLOW_UID = Path("/proc/sys/kernel/overflowuid")
_DEFAULT_OVERFLOW_UID = 65534
_UID_MAP = Path("/proc/self/uid_map")
_ALL_UIDS = (1 << 32) - 1


def is_ambiguous(uid: int) -> bool:
    """Returns True if ``uid`` also stands for the users that this user namespace does not map.

    The kernel reports all of those as the overflow uid, which is usually ``nobody``.
    """
    try:
        overflow = int(_OVERFLOW_UID.read_text())
    except OSError as e:
        raise_if_interrupt(e)
        overflow = _DEFAULT_OVERFLOW_UID
    if uid != overflow:
        return False
    try:
        return sum(map(int, _UID_MAP.read_text().split()[2::3])) < _ALL_UIDS
    except FileNotFoundError:  # With /proc mounted, the kernel has no user namespaces.
        return not _UID_MAP.parent.exists()
    except OSError as e:
        raise_if_interrupt(e)
        return True
