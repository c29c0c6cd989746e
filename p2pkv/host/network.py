"""Detects this host's network bandwidth, and recognizes its loopback addresses."""

from __future__ import annotations

import ipaddress
from contextlib import suppress
from pathlib import Path

ASSUMED_MBIT = 10_000


def link_bytes_per_s(links: Path = Path("/sys/class/net")) -> int:
    """Returns the bytes per second of the fastest link that is up.

    Many virtual links report no speed. If no link does, ASSUMED_MBIT is used.
    """
    fastest = 0
    for speed in links.glob("*/speed"):
        with suppress(OSError, ValueError):
            fastest = max(fastest, int(speed.read_text()))
    return (fastest or ASSUMED_MBIT) * 125_000


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
