"""The context of each ``p2pkv doctor --gpu`` check: its GPU, clients, timing and reporting."""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any

from msgspec.structs import replace

from p2pkv.calls.tensors import gpu_arena, staging
from p2pkv.client import Client
from p2pkv.client_access import ClientAccess
from p2pkv.commands.connection import client_config
from p2pkv.commands.gpu.checks import frameworks
from p2pkv.commands.gpu.plan import CLUSTER, LIMITS, GpuSetup
from p2pkv.config import ClientConfig
from p2pkv.errors import DeadlineExceeded

TIMES = 5
TIMEOUT_S = 60.0
PATIENCE_S = 20.0
"""A check waits this long for a transfer path to become available."""


class GpuRank:
    """One GPU's check context. ``send`` and ``receive`` communicate with the parent process."""

    def __init__(
        self,
        setup: GpuSetup,
        device: int,
        send: Callable[[dict[str, Any]], None],
        receive: Callable[[], str],
    ) -> None:
        self.setup, self.device = setup, device
        self.prefix = f"check-gpu-{os.urandom(8).hex()}/"
        """The keys of this process begin with it."""
        self._send, self._receive = send, receive

    @cached_property
    def gpu(self) -> frameworks.GpuFramework:
        """Created lazily, because vLLM must be the first to initialize a GPU."""
        return frameworks.chosen(self.device, self.setup.framework)

    def run(self, check: Callable[[GpuRank], None]) -> None:
        """Runs a check, and then releases its registered memory and tensors."""
        check(self)
        staging.forget_stages()
        gpu_arena.forget()
        if "gpu" in vars(self):
            self.gpu.clean_up()

    def add(self, check: str, size: int, **figures: Any) -> None:
        """Reports a row; see ``commands/gpu/rows.py``."""
        self._send({"row": {"check": check, "bytes": size, **figures}})

    def together(self) -> None:
        """A barrier: waits until all other GPUs' processes have reached it or finished the
        check."""
        self._send({"waits": True})
        self._receive()

    def rate(
        self, size: int, call: Callable[[], object], before: Callable[[], object] = lambda: None
    ) -> float:
        """Returns the median GB/s of a call that waits for its copies. All GPUs start together.

        The fastest run would overstate the rate, since other GPUs may have left the bus idle.
        """
        seconds = []
        for _ in range(TIMES):
            before()
            self.gpu.wait_for_own_stream()
            self.together()
            start = time.perf_counter()
            call()
            self.gpu.wait_for_own_stream()
            seconds.append(time.perf_counter() - start)
        return size / statistics.median(seconds) / 1e9

    def config(self, way: str) -> ClientConfig:
        """Returns the settings of a client. For the path "staged", it maps no node's memory."""
        if self.setup.connection:
            return replace(client_config(self.setup.connection), path="ucx", timeout_s=TIMEOUT_S)
        return ClientConfig(
            cluster=CLUSTER,
            seeds=(self.setup.endpoint,),
            timeout_s=TIMEOUT_S,
            limits=LIMITS,
            path="tcp" if way == "staged" else "auto",
        )

    @contextmanager
    def client(self, way: str = "direct") -> Iterator[Client]:
        """Yields a connected client. On the direct path, it has mapped the node's memory."""
        gpu, config = self.gpu, self.config(way)
        with Client.from_config(config) as kv:
            if self.setup.connection:
                gpu.prepare_for_rdma(kv)
            else:
                for _ in range(3):  # The first responses arrive before there is a data connection.
                    kv.put("warm", b"up")
            if config.path == "auto" and not comes_true(lambda: _has_mapped(kv)):
                raise DeadlineExceeded("the client has not mapped the node's memory")
            yield kv


def describe(rank: GpuRank) -> None:
    rank.add("GPUs", 0, facts={**rank.gpu.facts(), "gpus": rank.gpu.count})


def _has_mapped(kv: Client) -> bool:
    kv.put("warm", b"up")
    kv.get("warm")
    return ClientAccess(kv).has_mapped("any")


def comes_true(condition: Callable[[], object]) -> bool:
    end = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > end:
            return False
        time.sleep(0.01)
    return True
