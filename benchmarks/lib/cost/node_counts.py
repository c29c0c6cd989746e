"""Reads the CPU time of a run's nodes, and the number of requests that they have received."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from lib.cost.report import MESSAGE
from p2pkv import Client

HOST = "here"
"""The engine finds its node by this label."""
TIMEOUT_S = 60.0
REQUESTS = re.compile(
    "requests_(get|exists|match|put|alloc|commit|filled|delete|touch|stats)_total"
)


class Address(NamedTuple):
    """How an engine's process finds the nodes."""

    cluster: str
    etcd_endpoints: list[str]
    pids: list[int]


def counts_of(nodes: Address) -> Counter[str]:
    threads = (file for pid in nodes.pids for file in Path(f"/proc/{pid}").glob("task/*/schedstat"))
    counts = Counter(node_ns=sum(int(file.read_text().split()[0]) for file in threads))
    with Client(nodes.etcd_endpoints, cluster=nodes.cluster, path="tcp", timeout=TIMEOUT_S) as kv:
        for stats in kv.stats().values():
            for name, count in stats.figures.items():
                if found := REQUESTS.fullmatch(name):
                    counts[MESSAGE + found[1]] += count
    return counts
