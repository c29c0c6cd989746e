"""The one node of the arm p2pkv, with the settings that it ships with."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from compare.processes import StoreFailed
from compare.servers import SHIPPED

from p2pkv.testing.cluster import Cluster
from p2pkv.testing.namespaces import Namespaces

from ..arms import Connection
from .workloads import (
    BLOCK_TOKENS,
    KV_HEADS,
    LINK_BYTES_PER_S,
    PAUSE_EVERY_S,
    PAUSE_S,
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


class Node:
    """Runs on the engines' host, or with a slow link in a network namespace of its own."""

    def __init__(self, stack: ExitStack, setup: Setup, log: Path) -> None:
        self._memory_bytes = setup.memory_bytes
        self._path = "tcp" if setup.has_slow_link else "auto"
        self._options: dict[str, Any] = {}
        etcd_host, place = "127.0.0.1", {}
        if setup.has_slow_link:
            network = self._network = stack.enter_context(Namespaces())
            etcd_host = network.etcd_address
            place = {"bind": network.add(OTHER_HOST), "prefix": network.prefix(OTHER_HOST)}
            place["insecure"] = True  # Only this benchmark can reach that network.
            # The engines share the node's kernel, and would take it for that of their own host.
            self._options["host"] = "engines"
        cluster = Cluster(0, host=etcd_host, memory_limit_bytes=setup.memory_bytes, **SHIPPED)
        self._cluster = stack.enter_context(cluster)
        # A Cluster would give the node a shorter session in etcd than it ships with.
        self.process = cluster.add_node(etcd={"endpoints": cluster.etcd.endpoints}, **place)
        stack.callback(lambda: log.write_text(self.process.log(LOG_BYTES_MAX)))
        stack.callback(self.process.end)

    def connection(self, **options: Any) -> Connection:
        endpoints = ",".join(self._cluster.etcd.endpoints)
        options |= {"etcd_endpoints": endpoints, "cluster": self._cluster.name}
        return Connection("P2PKVConnector", self._options | options)

    def fill(self) -> None:
        """Puts values of the connector's size until the node evicts.

        An engine without its sleep would be as quick, but its connector would learn that
        computing costs nothing.
        """
        value = bytes(VALUE_BYTES)
        with self._cluster.client(path=self._path, timeout=60.0) as kv:
            for batch in range(self._memory_bytes // (BATCH_VALUES * VALUE_BYTES) + 1):
                kv.batch_put({f"filler-{batch}-{n}": value for n in range(BATCH_VALUES)})
            (figures,) = (stats.figures for stats in kv.stats().values())
        if figures["value_bytes"] < 0.9 * self._memory_bytes:
            raise StoreFailed(f"the node holds only {figures['value_bytes']} bytes; see /dev/shm")

    def slow_down(self) -> float:
        """Limits the link, and returns the bytes per second that a get then reaches."""
        values = {f"probe-{n}": bytes(VALUE_BYTES) for n in range(BATCH_VALUES)}
        with self._cluster.client(path=self._path, timeout=60.0) as kv:
            kv.batch_put(values)
            rate = LINK_BYTES_PER_S * FRAME_BYTES / FRAME_PAYLOAD_BYTES
            self._network.slow(OTHER_HOST, round(8 * rate), BURST_BYTES)
            began = time.monotonic()
            kv.batch_get(list(values))
            return BATCH_VALUES * VALUE_BYTES / (time.monotonic() - began)

    @contextmanager
    def pausing(self) -> Iterator[None]:
        """Stops the node by SIGSTOP in the middle of each period."""
        ended, margin_s = threading.Event(), (PAUSE_EVERY_S - PAUSE_S) / 2

        def pause_often() -> None:
            due = time.monotonic() + margin_s
            while not ended.wait(due - time.monotonic()):
                self.process.pause()
                ended.wait(due + PAUSE_S - time.monotonic())
                self.process.resume()
                due += PAUSE_EVERY_S

        with ThreadPoolExecutor(1) as thread:
            pauses = thread.submit(pause_often)
            try:
                yield
            finally:
                ended.set()
                pauses.result()
