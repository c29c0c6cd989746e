"""Merges health check messages (findings) when many nodes have the same problem. Does no I/O."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Set

from msgspec.structs import replace

from p2pkv.server.monitoring.findings import Finding
from p2pkv.server.monitoring.formatting import listed
from p2pkv.server.monitoring.observation import Observation, node_of

ALIKE_MAX = 4
"""If there are more similar findings than this, they are merged into one."""
_WORD = re.compile(r"[^\s,`]+")
_HAS_DIGIT = re.compile(r"\d").search
_UNITS = {"B", "KiB", "MiB", "GiB", "TiB", "s", "min", "h", "days"}


def grouped(found: Iterable[Finding], seen: Observation) -> list[Finding]:
    """Merges findings that differ only in node names, host names and numbers.

    A group of more than ALIKE_MAX is replaced by its first finding, with the other affected nodes
    appended to the message.
    """
    nodes = set(map(node_of, (*seen.nodes, *seen.restarting, *seen.shut_out, *map(str, seen.dead))))
    ignored = nodes | _UNITS | {response.label("host") for response in seen.answering.values()}
    kinds: dict[tuple[str, ...], list[Finding]] = defaultdict(list)
    for finding in found:
        words = _WORD.findall(f"{finding.level} {finding.message} {finding.remedy}")
        kind = tuple(w for w in words if w.rstrip(";") not in ignored and not _HAS_DIGIT(w))
        kinds[kind].append(finding)
    return [finding for alike in kinds.values() for finding in _shortened(alike, nodes)]


def _shortened(alike: list[Finding], nodes: Set[str]) -> list[Finding]:
    first, *rest = ({w for w in _WORD.findall(f.message) if w in nodes} for f in alike)
    others = set[str]().union(*rest) - first
    if len(alike) <= ALIKE_MAX or not others:
        return alike
    return [replace(alike[0], message=f"{alike[0].message} (also {listed(others)})")]
