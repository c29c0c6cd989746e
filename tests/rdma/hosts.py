"""Nodes and clients that count as different hosts, as forks of the process that runs the tests.

An emulated guest takes many seconds to import p2pkv, and a fork has it imported already. A process
with a /dev/shm of its own cannot map another's arena, so its default path is RDMA.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import mmap
import os
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import fabric

from p2pkv import AsyncClient, Client
from p2pkv.cluster.metadata.records import View
from p2pkv.commands import serving
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing import selfdescribing
from p2pkv.testing.cluster import Cluster, NodeProcess, wait_for
from p2pkv.transport.cluster_key import Key, render
from p2pkv.transport.rdma import ucx_library
from p2pkv.transport.rdma.routes import rdma_of

KiB, MiB = 1 << 10, 1 << 20
CLONE_NEWNS = 0x20000
TIMEOUT_S = 60
"""The timeout of calls that must succeed."""
NODE = {
    "bind": fabric.NODES_ADDRESS,
    "insecure": True,
    "bucket_count": 4,
    "memory_limit_bytes": 16 * MiB,
    "http_address": "off",
    # One emulated processor runs all nodes, so a node may be silent for a while and yet be alive.
    "swim": {"preset": "lan"},
    "beacon_s": 0.5,
    "lease_s": 2.0,
    "slow_s": 20.0,
    "heartbeat_s": 0.5,
    "peer_contact_s": 5.0,
    "fence_after_s": 30.0,
    "reset_after_s": 60.0,
}

totals: Counter[str] = Counter()
"""The figures that this test adds to the last line of scripts/test-rdma."""


class Fork:
    """Runs a function in a child process, with those methods of Popen that NodeProcess uses."""

    def __init__(self, function: Callable[[], object]) -> None:
        sys.stdout.flush()
        sys.stderr.flush()
        self.returncode: int | None = None
        self.pid = os.fork()
        if self.pid:
            return
        code = 1
        try:
            function()
            code = 0
        except SystemExit as end:
            code = int(end.code or 0)
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(code)

    def poll(self) -> int | None:
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            self.returncode = os.waitstatus_to_exitcode(status) if pid else None
        return self.returncode

    def wait(self, timeout: float = TIMEOUT_S) -> int | None:
        wait_for(lambda: self.poll() is not None, f"process {self.pid} ends", timeout)
        return self.returncode

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        self.wait()


class ForkedNode(NodeProcess):
    """A node with a /dev/shm of its own. It joins ``cgroup`` before it starts."""

    cgroup: Path | None = None

    def start(self) -> None:
        self._log.touch()
        self._process = Fork(self._serve)

    def _serve(self) -> None:
        sys.stdout = sys.stderr = self._log.open("a", buffering=1)
        for descriptor in (1, 2):
            os.dup2(sys.stdout.fileno(), descriptor)
        if self.cgroup:
            (self.cgroup / "cgroup.procs").write_text("0")
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.unshare(CLONE_NEWNS) or libc.mount(b"tmpfs", b"/dev/shm", b"tmpfs", 0, b"size=1g"):
            raise OSError(ctypes.get_errno(), "the node has no /dev/shm of its own")
        serving.run(self.config, as_json=True)

    def arena(self) -> bytes:
        """Returns a copy of the node's memory."""
        files = Path(f"/proc/{self.pid}/root/dev/shm").iterdir()
        return max(files, key=lambda file: file.stat().st_size).read_bytes()


class Lab(Cluster):
    """The cluster of one test. Its processes are killed when the test has ended."""

    def __init__(self, etcd: EtcdCluster) -> None:
        super().__init__(0, etcd=etcd, **NODE)
        self.seeds: list[str] = []

    def use_a_key(self) -> None:
        """Gives a new key to the nodes and clients that start from now on."""
        file = self._directory / "cluster.key"
        file.touch(0o600)
        file.write_text(render((Key(os.urandom(32)),)))
        self._key = {"key_file": str(file)}
        self._config |= self._key

    def start_node(
        self, devices: tuple[str, ...], cgroup: Path | None = None, **changes: Any
    ) -> ForkedNode:
        """Starts a node on these adapters, and does not wait for it."""
        name = f"n{len(self._nodes)}"
        etcd = {"endpoints": self.etcd.endpoints, "session_ttl_s": 10, "attempt_timeout_s": 10}
        config = self.node_config(name, host=name, rdma_devices=devices, etcd=etcd, **changes)
        node = self._nodes[name] = ForkedNode(config, self._directory / f"{name}.log")
        node.cgroup = cgroup
        node.start()
        return node

    def start_nodes(self, *adapters: tuple[str, ...], **changes: Any) -> None:
        """Starts a node for each tuple of adapters, by default one node on ``node0``."""
        for devices in adapters or [("node0",)]:
            self.start_node(devices, **changes)
        view = self.wait_settled()
        self.seeds = [record.control[0] for record in view.nodes.values()]
        self.wait_copied()

    def view(self) -> View:
        time.sleep(0.2)  # A wait that polls etcd without a pause would starve the nodes.
        return super().view()

    def client(self, **changes: Any) -> Client:
        return Client(**self._arguments() | changes)

    def async_client(self, **changes: Any) -> AsyncClient:
        return AsyncClient(**self._arguments() | changes)

    def _arguments(self) -> dict[str, Any]:
        where = {"seeds": self.seeds, "cluster": self.name}
        return where | self._key | {"timeout": TIMEOUT_S, "rdma_devices": ("client0",)}


def metric(kv: Client, name: str) -> float:
    """Returns the sum of a metric over all nodes."""
    return sum(stats.figures[name] for stats in kv.stats().values())


def rdma_metrics(devices: tuple[str, ...] = ("client0",)) -> dict[str, int]:
    """Returns what this process has counted for the clients on these adapters."""
    return rdma_of(ucx_library.options_for("auto", devices)).metrics()


def value_of(key: str, size: int, version: object = 0) -> bytes:
    return selfdescribing.make(key, str(version), size)


class Engine:
    """A client with a registered buffer, through which all its puts and gets go."""

    def __init__(
        self, lab: Lab, devices: tuple[str, ...] = ("client0",), size: int = 2 * MiB, **changes: Any
    ) -> None:
        self.lab = lab
        self.kv = lab.client(rdma_devices=devices, **changes)
        self.metrics = partial(rdma_metrics, devices)
        self.buffer = memoryview(mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE))
        self.kv.register_buffer(self.buffer)

    def put(self, key: str, value: bytes, **options: Any) -> int:
        self.buffer[: len(value)] = value
        return self.kv.put_from(key, self.buffer[: len(value)], **options)

    def get(self, key: str, **options: Any) -> bytes | None:
        size = self.kv.get_into(key, self.buffer, **options)
        return None if size is None else bytes(self.buffer[:size])

    def wait_for_rdma(self, *keys: str) -> Engine:
        """Waits until gets of these keys go straight into the buffer. It overwrites the keys."""
        for key in keys or ["probe"]:
            value = value_of(key, 32 * KiB)
            self.put(key, value)
            self.lab.wait(partial(self._comes_directly, key, value), f"{key} comes by RDMA")
        return self

    def _comes_directly(self, key: str, value: bytes) -> bool:
        before = self.metrics()["direct_bytes"]
        assert self.get(key) == value
        return self.metrics()["direct_bytes"] - before >= len(value)

    @contextlib.contextmanager
    def without_copies(self) -> Iterator[None]:
        """Checks that the client copies no byte meanwhile, and never goes back to TCP."""
        before = self.metrics()
        yield
        after = self.metrics()
        copied = after["copied_bytes"] - before["copied_bytes"]
        totals["client_copied_bytes"] += copied
        assert copied == 0
        assert after["direct_bytes"] > before["direct_bytes"]
        assert after["fallbacks"] == before["fallbacks"]


class Warnings(logging.Handler):
    """Collects the warnings that p2pkv logs in this process from now on."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.lines: list[str] = []
        logging.getLogger("p2pkv").addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        line = record.getMessage()
        print(line, file=sys.stderr)
        if "slower path than shm" not in line:  # The client sees that the nodes share its kernel.
            self.lines.append(line)
