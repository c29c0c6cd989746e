"""Starts p2pkv's own child processes, and finds out whether a process still runs."""

from __future__ import annotations

import sys
from pathlib import Path


def python_command(module: str) -> list[str]:
    """Returns the command that runs one of our modules from the same installation as this process.

    ``-m`` alone looks into the working directory first, which may be another checkout, or hold a
    user's ``random.py``.
    """
    found_here = Path(__file__).resolve().parents[2] == Path(".").resolve()
    if found_here:
        return [sys.executable, "-m", module]
    return [sys.executable, "-P", "-m", module]


def start_time(pid: int) -> int | None:
    """Returns when a process started, in clock ticks since boot, or None if it has ended.

    A zombie counts as ended: it holds nothing, and its parent may not reap it for a long time. The
    kernel reuses process ids, so only the id and the start time together identify a process.
    """
    try:
        stat = Path(f"/proc/{pid}/stat").read_bytes()
    except (FileNotFoundError, ProcessLookupError):
        return None
    fields = stat.rpartition(b")")[2].split()
    return None if fields[0] == b"Z" else int(fields[19])
