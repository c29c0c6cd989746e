"""Formats numbers and lists for display. Does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

LISTED_MAX = 6
ROWS_MAX = 32
"""The maximum number of nodes shown in a human-readable table."""
OTHER_KEY = "is running with a different cluster key"


def size(number: float) -> str:
    """Formats a number of bytes, such as ``3.2 MiB``."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if abs(number) < 1024:
            return f"{number:.0f} B" if unit == "B" else f"{number:.1f} {unit}"
        number /= 1024
    return f"{number:.1f} TiB"


def duration(seconds: float) -> str:
    """Formats a number of seconds, such as ``0.4 s``, ``12 s`` or ``3 min``."""
    for unit, length in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{round(seconds, 1 if seconds < 10 else 0):g} s"


def savings_in_words(counts: Mapping[str, int]) -> str:
    """Describes the tokens and prefill time that cache hits saved, given engine usage counters."""
    tokens = f"{counts['loaded_tokens']:,} prompt tokens were loaded instead of computed"
    avoided = counts["avoided_microseconds"] / 1e6
    if not avoided:
        return f"{tokens} (no estimate of the time saved)"
    time = duration(avoided) if avoided >= 1 else f"{avoided:.2g} s"
    return f"{tokens}, which saved about {time} of prefill"


def local_fraction_in_words(fraction: float) -> str:
    return f"{fraction:.1%} of the bytes that engines loaded came from their own host"


def transport_in_words(node: Mapping[str, Any]) -> str:
    """Formats the transport of a node in the overview, such as ``rdma`` or ``tcp fallback``."""
    return "tcp fallback" if node["tcp_fallback"] else str(node["transport"])


def listed(things: Iterable[object]) -> str:
    """Formats a sorted list, such as ``a, b and c``. Items beyond LISTED_MAX are only counted."""
    names = sorted(map(str, things))
    if len(names) > LISTED_MAX:
        names[LISTED_MAX:] = [f"{len(names) - LISTED_MAX} more"]
    return " and ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def counted(number: float, one: str, many: str) -> str:
    """Formats a number with the singular or plural words: ``1 bucket has``, ``2 buckets have``."""
    return f"{number:.0f} {one if number == 1 else many}"


def by_state(states: Iterable[object]) -> str:
    """Counts equal states: ``950 serving, 50 restarting``."""
    return ", ".join(f"{count} {state}" for state, count in Counter(states).most_common())


def printable(text: str) -> str:
    """Escapes control and other unprintable characters, such as ``\\n``, for terminal output.

    Keys, host names and model names are user input, and may contain such characters.
    """
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
