"""How much more memory this process may take before somebody is ended for it.

Pages of shared memory count against the memory cgroups of who takes them, as everything else that
he has; where a limit is reached the kernel ends a process instead of refusing the page.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path
from typing import Final

KEPT_SHARE: Final = 16
"""Of a limit one part in so many is left to what else the processes need,"""
KEPT_MAX: Final = 256 << 20
"""and no more than that."""

_V1 = ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_")
_V2 = ("memory.max", "memory.current", "")
"""The files of a cgroup, and what is before the names in its ``memory.stat``."""


def headroom(proc: str | Path = "/proc", cgroups: str | Path = "/sys/fs/cgroup") -> float:
    """Bytes that are left by the host and by each cgroup that this process is in.

    What cannot be read limits nothing.
    """
    left = [_left_of_group(group, *names) for group, names in _groups(Path(proc), Path(cgroups))]
    return min([_left_of_host(Path(proc)), *left])


def _groups(proc: Path, root: Path) -> Iterator[tuple[Path, tuple[str, str, str]]]:
    """The memory cgroups of this process, up to the one that is seen as the root here."""
    try:
        lines = (proc / "self/cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if "memory" in controllers.split(","):
            top, names = root / "memory", _V1
        elif not controllers:
            top, names = root, _V2
        else:
            continue
        group = top / path.lstrip("/")
        yield group, names
        while group != top:
            group = group.parent
            yield group, names


def _left_of_group(group: Path, limit_file: str, used_file: str, prefix: str) -> float:
    try:
        limit = int((group / limit_file).read_text())
        used = int((group / used_file).read_text())
        figures = _figures(group / "memory.stat")
    except (OSError, ValueError):  # no such limit: "max", or not seen from here
        return math.inf
    cached = figures.get(f"{prefix}active_file", 0) + figures.get(f"{prefix}inactive_file", 0)
    return _without_kept(limit, limit - used + cached)


def _left_of_host(proc: Path) -> float:
    try:
        figures = _figures(proc / "meminfo")
        left = figures["MemAvailable:"] + figures["SwapFree:"]
        return _without_kept(figures["MemTotal:"] << 10, left << 10)
    except (OSError, ValueError, KeyError):
        return math.inf


def _figures(file: Path) -> dict[str, int]:
    lines = (line.split() for line in file.read_text().splitlines())
    return {name: int(value) for name, value, *_ in lines}


def _without_kept(limit: int, left: int) -> int:
    return max(0, left - min(KEPT_MAX, limit // KEPT_SHARE))
