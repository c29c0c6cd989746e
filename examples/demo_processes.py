"""The demo's processes: a cluster on this machine, and the workers that use it."""

from __future__ import annotations

import json
import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing import resource_tracker
from multiprocessing.connection import Connection
from typing import Any

import p2pkv

CLUSTER = "demo"
NODES = 3
BUCKETS = 128
MiB = 1 << 20
MEMORY_BYTES = 256 * MiB
STEP_TIMEOUT_S = 300.0
"""The longest that any one step may take."""


def node_memory_bytes() -> int:
    """Returns the memory of each node, which is less than usual if /dev/shm is small."""
    return min(MEMORY_BYTES, int(shutil.disk_usage("/dev/shm").free * 0.8) // NODES)


@contextmanager
def cluster(memory_bytes: int) -> Iterator[dict[str, Any]]:
    """Runs ``p2pkv up`` until the context ends, and yields what it says when it is ready."""
    with tempfile.TemporaryDirectory(prefix="p2pkv-demo-") as state:
        up = subprocess.Popen(
            [
                sys.executable,
                "-m",
                "p2pkv.cli",
                "up",
                "--json",
                f"--cluster={CLUSTER}",
                f"--nodes={NODES}",
                f"--memory={memory_bytes}",
                f"--bucket-count={BUCKETS}",
            ],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env={**os.environ, "XDG_STATE_HOME": state},
            text=True,
        )
        try:
            assert up.stdout is not None
            said = json.loads(up.stdout.readline() or "{}")
            if said.get("event") != "ready":
                raise SystemExit(f"the cluster did not start: {said.get('message', 'no reason')}")
            yield said
        finally:
            up.terminate()
            up.wait(30)


def pid_of(up: dict[str, Any], node: str) -> int:
    return next(process["pid"] for process in up["processes"] if process["name"] == node)


class Worker:
    """A process that builds ``make(client, *arguments)`` and calls its methods on request."""

    def __init__(self, up: dict[str, Any], make: Callable[..., Any], *arguments: Any) -> None:
        context = multiprocessing.get_context("spawn")
        self._connection, theirs = context.Pipe()
        self._process = context.Process(
            target=_serve, args=(theirs, up["etcd_endpoints"], make, arguments), daemon=True
        )
        # The worker inherits the blocked signal, and so prints no traceback at Ctrl-C. The tracker
        # comes first, since its start unblocks the signal.
        resource_tracker.ensure_running()
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
        self._process.start()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
        theirs.close()

    def call(self, method: str, *arguments: Any) -> Any:
        try:
            self._connection.send((method, arguments))
            if not self._connection.poll(STEP_TIMEOUT_S):
                raise SystemExit(f"FAILED: a worker has not answered for {STEP_TIMEOUT_S:.0f} s")
            return self._connection.recv()
        except (EOFError, ConnectionError):
            self._process.join(10)  # It may still be printing its reason.
            raise SystemExit(f"FAILED: a worker has ended during {method}()") from None

    def __enter__(self) -> Worker:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.join(10)
        self._connection.close()


def _serve(
    connection: Connection, etcd: list[str], make: Callable[..., Any], arguments: tuple[Any, ...]
) -> None:
    with p2pkv.Client(etcd, cluster=CLUSTER) as kv, suppress(EOFError):
        kv.stats()  # This connects to all nodes, so that no step is charged for it.
        work = make(kv, *arguments)
        while True:
            method, given = connection.recv()
            connection.send(getattr(work, method)(*given))
