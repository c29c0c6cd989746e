"""The nodes of the p2pkv arm, with default settings."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from lib.compare.processes import StoreFailed
from lib.compare.servers import SHIPPED
from lib.earlier import CURRENT, variables_for
from p2pkv.config import CacheConfig
from p2pkv.testing.cluster import Cluster, NodeProcess
from p2pkv.testing.namespaces import Namespaces

from ..arms import Connection
from .disks import Disks
from .hosts import Host
from .workloads import (
    BLOCK_TOKENS,
    DISK_ARMS,
    KV_HEADS,
    LINK_BYTES_PER_S,
    PAUSE_EVERY_S,
    PAUSE_S,
    SLOW_DISK,
    TOKEN_BYTES,
    Setup,
)

VALUE_BYTES = BLOCK_TOKENS * TOKEN_BYTES // KV_HEADS
"""The connector stores each head of a block as one value."""
BATCH_VALUES = 1024
FRAME_BYTES, FRAME_PAYLOAD_BYTES = 1514, 1448
"""A link's rate includes the headers of Ethernet, IP and TCP."""
BURST_BYTES = 256 << 10
"""With less than 64 KiB, the kernel would spend CPU time on cutting TCP's segments into frames."""
LOG_BYTES_MAX = 16 << 20
OTHER_HOST = "store"


def _end(process: NodeProcess, log: Path) -> None:
    process.end()
    log.write_text(process.log(LOG_BYTES_MAX))


def _slower_transfers(factor: float) -> dict[str, float]:
    """Returns the settings under which transfers may take this many times as long."""
    usual = CacheConfig()
    return {
        "transfer_timeout_s": usual.transfer_timeout_s * factor,
        "transfer_bytes_per_s_min": round(usual.transfer_bytes_per_s_min / factor),
    }


class Nodes:
    """Runs a node on each of the ``hosts``, which divide the memory, or else a single node.

    The single one is on the engines' host, or with a slow link in a network namespace of its own.
    They run the p2pkv in ``package``.
    """

    def __init__(
        self,
        stack: ExitStack,
        setup: Setup,
        logs: Path,
        hosts: Sequence[Host] = (),
        package: Path = CURRENT,
        arm: str = "p2pkv",
    ) -> None:
        self._path = "tcp" if setup.has_slow_link or hosts else "auto"
        self._options: dict[str, Any] = {}
        self._link_bytes_per_s = LINK_BYTES_PER_S / setup.gpu_slowdown
        if setup.gpu_slowdown > 1 and (setup.has_slow_link or arm == SLOW_DISK):
            self._options["cache"] = _slower_transfers(setup.gpu_slowdown)
        etcd_host, place = "127.0.0.1", {}
        if setup.has_slow_link:
            network = self._network = stack.enter_context(Namespaces())
            etcd_host = network.etcd_address
            place = {"bind": network.add(OTHER_HOST), "prefix": network.prefix(OTHER_HOST)}
            place["insecure"] = True  # Only this benchmark can reach that network.
            # The engines share the node's kernel, and would take it for that of their own host.
            self._options["host"] = "engines"
        places = [{"host": host.name, "prefix": host.prefix} for host in hosts] or [place]
        variables = [f"{name}={value}" for name, value in variables_for(package).items()]
        for own in places:
            own["prefix"] = [*own.get("prefix", ()), "env", *variables]
        self._node_bytes = setup.memory_bytes // len(places)
        cluster = Cluster(0, host=etcd_host, memory_limit_bytes=self._node_bytes, **SHIPPED)
        self.disks = Disks(arm, cluster, self._node_bytes, setup) if arm in DISK_ARMS else None
        for own in places if self.disks else ():
            own |= self.disks.settings(stack, own["prefix"])
        self._cluster = stack.enter_context(cluster)
        # A Cluster would give the node a shorter session in etcd than it ships with.
        etcd = {"endpoints": cluster.etcd.endpoints}
        self.processes = [cluster.add_node(wait=False, etcd=etcd, **own) for own in places]
        for process in self.processes:
            stack.callback(_end, process, logs / f"node-{process.name}.log")
        cluster.wait_settled()
        if self.disks:
            self.disks.prepare()

    @property
    def address(self) -> dict[str, str]:
        """Returns the options by which an adapter finds the cluster."""
        endpoints = ",".join(self._cluster.etcd.endpoints)
        return {"etcd_endpoints": endpoints, "cluster": self._cluster.name}

    def connection(self, **options: Any) -> Connection:
        return Connection("P2PKVConnector", self._options | options | self.address)

    def fill(self, value_bytes: int = VALUE_BYTES) -> None:
        """Puts values of the adapter's size until each node evicts.

        An engine without its sleep would be as quick, but its connector would learn that
        computing costs nothing.
        """
        value, memory_bytes = bytes(value_bytes), self._node_bytes * len(self.processes)
        values = range(BATCH_VALUES * VALUE_BYTES // value_bytes)
        with self._cluster.client(path=self._path, timeout=60.0) as kv:
            for batch in range(memory_bytes // (BATCH_VALUES * VALUE_BYTES) + len(self.processes)):
                kv.batch_put({f"filler-{batch}-{n}": value for n in values})
            held_bytes = min(stats.figures["value_bytes"] for stats in kv.stats().values())
        if held_bytes < 0.9 * self._node_bytes:
            raise StoreFailed(f"a node holds only {held_bytes} bytes; see /dev/shm")

    def slow_down(self) -> float:
        """Limits the link, and returns the bytes per second that a get then reaches."""
        values = {f"probe-{n}": bytes(VALUE_BYTES) for n in range(BATCH_VALUES)}
        with self._cluster.client(path=self._path, timeout=60.0) as kv:
            kv.batch_put(values)
            rate = self._link_bytes_per_s * FRAME_BYTES / FRAME_PAYLOAD_BYTES
            self._network.slow(OTHER_HOST, round(8 * rate), BURST_BYTES)
            began = time.monotonic()
            kv.batch_get(list(values))
            return BATCH_VALUES * VALUE_BYTES / (time.monotonic() - began)

    @contextmanager
    def pausing(self) -> Iterator[None]:
        """Stops the node by SIGSTOP in the middle of each period."""
        (process,) = self.processes
        ended, margin_s = threading.Event(), (PAUSE_EVERY_S - PAUSE_S) / 2

        def pause_often() -> None:
            due = time.monotonic() + margin_s
            while not ended.wait(due - time.monotonic()):
                process.pause()
                ended.wait(due + PAUSE_S - time.monotonic())
                process.resume()
                due += PAUSE_EVERY_S

        with ThreadPoolExecutor(1) as thread:
            pauses = thread.submit(pause_often)
            try:
                yield
            finally:
                ended.set()
                pauses.result()
