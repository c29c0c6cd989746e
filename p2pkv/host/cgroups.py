"""Finds the cgroups whose limits apply to this process."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path


def groups_of(controller: str, proc: Path, root: Path) -> Iterator[tuple[Path, int]]:
    """Yields each cgroup with its version, from the process's own up to the root that it sees."""
    try:
        lines = (proc / "self/cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controller in controllers.split(","):
            top, version = root / controller, 1
        elif not controllers:
            top, version = root, 2
        else:
            continue
        group = top / path.lstrip("/")
        yield group, version
        while group != top:
            group = group.parent
            yield group, version
