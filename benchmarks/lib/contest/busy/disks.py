"""The disks of the nodes in ``DISK_ARMS``, and the checks that each is in its arm's state."""

from __future__ import annotations

import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from typing import Any

from lib.compare.processes import StoreFailed
from lib.slow_drives import slow_drives
from p2pkv.testing.cluster import Cluster
from p2pkv.testing.waiting import wait_for

from .workloads import DRIVE_BYTES_PER_DAY, SLOW_DISK, WORN_DISK, Setup

MEMORIES = 8
"""A disk is this many times as large as its node's memory, like 4 TB beside 512 GiB."""
PROBES = [f"{{probe}}{number}" for number in range(16)]
PROBE_BYTES = 1 << 20


class Disks:
    def __init__(self, arm: str, cluster: Cluster, node_bytes: int, setup: Setup) -> None:
        self._arm, self._cluster, self._bytes = arm, cluster, MEMORIES * node_bytes
        self._bytes_per_s = setup.drive_bytes_per_s
        self._bytes_per_day = DRIVE_BYTES_PER_DAY / setup.gpu_slowdown

    def settings(self, stack: ExitStack, prefix: list[str]) -> dict[str, Any]:
        """Returns a node's further settings. Its ``prefix`` must end in the command ``env``."""
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="disk-"))
        fields = {"disk_path": [f"{folder}/drive"], "disk_limit": self._bytes}
        if self._arm == WORN_DISK:
            return fields | {"disk_writes_per_day": 4096 / self._bytes, "on_stop": "keep"}
        variables = slow_drives(folder, reads=self._bytes_per_s) if self._arm == SLOW_DISK else {}
        return fields | {"prefix": [*prefix, *map("=".join, variables.items())]}

    def prepare(self) -> None:
        """Call this before the nodes are filled."""
        with self._cluster.client(path="tcp", timeout=60.0) as kv:
            if self._arm != WORN_DISK:
                kv.batch_put(dict.fromkeys(PROBES, bytes(PROBE_BYTES)))
                return
            kv.batch_put({f"wear-{number}": bytes(8192) for number in range(64)})
        nodes = list(self._cluster)
        wait_for(lambda: self.figures()["disk_over_budget"] == len(nodes), "the budgets are spent")
        # A disk records for how long its budget is spent, so that outlasts a change of the budget.
        for node in nodes:
            node.terminate(60)
            node.start(disk_writes_per_day=self._bytes_per_day / self._bytes)
            self._cluster.wait_settled()

    def figures(self) -> Counter[str]:
        """Returns the sums of the nodes' disk metrics."""
        sums: Counter[str] = Counter()
        with self._cluster.client(path="tcp", timeout=60.0) as kv:
            for stats in kv.stats().values():
                sums.update({name: n for name, n in stats.figures.items() if "disk_" in name})
        return sums

    def checked_counts(self, before: Counter[str]) -> Counter[str]:
        """Returns the growth of the disks' counters. Raises StoreFailed for a wrong state."""
        now, is_worn = self.figures(), self._arm == WORN_DISK
        if now["disk_errno"] or now["disk_full"] or not now["disk_blocks"]:
            raise StoreFailed(f"a disk is off, full or empty: {dict(now)}")
        if {before["disk_behind"], now["disk_behind"]} != {is_worn * len(list(self._cluster))}:
            raise StoreFailed(f"a disk has {'no' if is_worn else 'a'} write backlog")
        if not is_worn:
            self._check_read_rate(now["disk_loaded_total"])
        return Counter({name: n for name, n in (now - before).items() if name.endswith("_total")})

    def _check_read_rate(self, loaded: int) -> None:
        with self._cluster.client(path="tcp", timeout=60.0) as kv:
            kv.exists(PROBES[0])  # This connects.
            began = time.monotonic()
            kv.batch_get(PROBES)
            rate = len(PROBES) * PROBE_BYTES / (time.monotonic() - began)
        if self.figures()["disk_loaded_total"] < loaded + len(PROBES):
            raise StoreFailed("the values that time a disk were not read from it")
        if (rate <= self._bytes_per_s) != (self._arm == SLOW_DISK):
            raise StoreFailed(
                f"a disk reads {rate:,.0f} bytes/s, and a drive {self._bytes_per_s:,}"
            )
