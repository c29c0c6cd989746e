"""A client process that generates load for ``p2pkv failover``, the fault injection harness.

It runs as ``python -m p2pkv.testing.workload``. The first line of standard input is a WorkloadJob
as JSON. The client threads run until standard input is closed, and each writes its own history
file. Progress is printed to standard output every half second, as a line of JSON.

The workload uses two kinds of keys:

- *Registers* are a few keys that all clients overwrite, so that writes conflict. The clients switch
  to a new set of keys (a *generation*) every ``generation_s``, which keeps each key's history short
  enough for the linearizability checker.
- *Blocks* are written once by one thread and read by all threads of the process, as in an inference
  engine. Each thread keeps a bounded number of blocks, and deletes its oldest.
"""

from __future__ import annotations

import json
import random
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from p2pkv import clock
from p2pkv.async_client import AsyncClient
from p2pkv.client import Client
from p2pkv.config import ClientConfig
from p2pkv.testing.history import Recorder
from p2pkv.testing.recording import Blocking, RecordedClient

REPORT_S = 0.5
JOIN_S = 30.0
REGISTER, BLOCK = "r/", "w/"


class WorkloadJob(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of one workload process."""

    name: str
    """The process's name, which is part of the names of its threads, blocks and files."""
    directory: str
    """Where the history files go."""
    client: ClientConfig
    asynchronous: bool
    """Use AsyncClient."""
    threads: int
    seed: int
    epoch_ns: int
    """The monotonic start time, from which all clients switch registers every ``generation_s``."""
    registers: int = 24
    generation_s: float = 8.0
    blocks: int = 100
    """The number of write-once blocks that a thread stores before it deletes its oldest."""
    value_bytes_max: int = 64 << 10
    operations_per_s: float = 100.0
    """The maximum rate of each thread."""
    keys: tuple[str, ...] = ()
    """If set, the only keys used: the first thread writes these registers, and others read them."""


class ClientThread:
    """A thread that issues and records random operations until ``stopped`` is set."""

    def __init__(
        self, job: WorkloadJob, index: int, kv: Any, blocks: deque[str], stopped: threading.Event
    ) -> None:
        name = f"{job.name}.{index}"
        self.name = name
        self.thread = threading.Thread(target=self._run, name=name, daemon=True)
        self.recorder = Recorder(Path(job.directory), name)
        self.failure = ""
        self._job = job
        self._kv = RecordedClient(kv, self.recorder, job.client.timeout_s)
        self._random = random.Random(f"{job.seed}/{name}")
        self._blocks = blocks
        """The keys of the blocks available for reading, shared by all threads of the process.

        A key is added after its put is acknowledged, and removed before its delete is sent.
        """
        self._own: deque[str] = deque()
        self._stopped = stopped
        self._number = 0
        self._index = index

    def _acts(self) -> list[tuple[Callable[[], object], int]]:
        """Returns this thread's operations, each with its relative frequency."""
        if self._job.keys:
            return [(self._get if self._index else self._put, 1)]
        return [
            (self._get, 30),
            (self._put, 20),
            (self._put_if_absent, 8),
            (self._delete, 6),
            (self._batch_get, 4),
            (self._batch_put, 4),
            (self._write_block, 10),
            (self._read_block, 20),
            (self._read_blocks, 6),
        ]

    def _run(self) -> None:
        acts = self._acts()
        weights = [weight for _, weight in acts]
        pause = 1 / self._job.operations_per_s
        due = time.monotonic()
        try:
            while not self._stopped.wait(max(0.0, due - time.monotonic())):
                due = max(due, time.monotonic() - 1.0) + pause * self._random.uniform(0.5, 1.5)
                self._random.choices(acts, weights)[0][0]()
        except Exception as e:
            self.failure = f"{self.name}: {type(e).__name__}: {e}"
        finally:
            self.recorder.close()

    # -- registers

    def _register(self) -> str:
        return self._random.choice(self._job.keys or self._some_registers(1))

    def _some_registers(self, count: int) -> list[str]:
        job = self._job
        generation = (clock.monotonic() - job.epoch_ns) // int(job.generation_s * 1e9)
        chosen = self._random.sample(range(job.registers), min(count, job.registers))
        return [f"{REGISTER}{generation}/{i}" for i in chosen]

    def _tag(self) -> str:
        self._number += 1
        return f"{self.name}-{self._number}"

    def _size(self) -> int:
        """Returns a log-uniform random value size, from 64 bytes up to ``value_bytes_max``."""
        return int(2 ** self._random.uniform(6, self._job.value_bytes_max.bit_length() - 1))

    def _get(self) -> None:
        self._kv.get(self._register())

    def _put(self) -> None:
        self._kv.put(self._register(), self._tag(), self._size())

    def _put_if_absent(self) -> None:
        self._kv.put(self._register(), self._tag(), self._size(), if_absent=True)

    def _delete(self) -> None:
        self._kv.delete(self._register())

    def _batch_get(self) -> None:
        self._kv.batch_get(self._some_registers(6))

    def _batch_put(self) -> None:
        self._kv.batch_put({key: self._tag() for key in self._some_registers(3)}, self._size())

    # -- blocks

    def _write_block(self) -> None:
        if len(self._own) >= self._job.blocks:
            self._delete_block(self._own.popleft())
        key = f"{BLOCK}{self.name}/{self._number}"
        if self._kv.put(key, self._tag(), self._size(), write_once=True).acknowledged:
            self._own.append(key)
            self._blocks.append(key)

    def _delete_block(self, key: str) -> None:
        self._blocks.remove(key)
        self._kv.delete(key)

    def _some_blocks(self, count: int) -> list[str]:
        known = list(self._blocks.copy())
        return self._random.sample(known, min(count, len(known)))

    def _read_block(self) -> None:
        for key in self._some_blocks(1):
            self._kv.get(key)

    def _read_blocks(self) -> None:
        if keys := self._some_blocks(16):
            self._kv.batch_get(keys)


def make_client(config: ClientConfig, asynchronous: bool) -> Any:
    """Returns a client with blocking calls, which may wrap an AsyncClient."""
    if asynchronous:
        return Blocking(lambda: AsyncClient.from_config(config))
    return Client.from_config(config)


def work(
    job: WorkloadJob, ended: Callable[[float], bool], notify: Callable[[dict[str, Any]], None]
) -> bool:
    """Runs the job's client threads. Returns True if none of them crashed or hung.

    ``ended(timeout_s)`` waits for the stop signal, and returns True once it has arrived. ``notify``
    receives the progress reports.
    """
    stopped = threading.Event()
    kv = make_client(job.client, job.asynchronous)
    blocks: deque[str] = deque()
    callers = [ClientThread(job, i, kv, blocks, stopped) for i in range(job.threads)]
    for caller in callers:
        caller.thread.start()
    while not ended(REPORT_S):
        notify(progress(callers))
    stopped.set()
    deadline = time.monotonic() + JOIN_S
    for caller in callers:
        caller.thread.join(max(0.0, deadline - time.monotonic()))
    stuck = [f"{c.name}: a call has not ended" for c in callers if c.thread.is_alive()]
    failures = stuck + [c.failure for c in callers if c.failure]
    notify({**progress(callers), "failures": failures})
    if not stuck:
        kv.close()
    return not failures


def progress(callers: list[ClientThread]) -> dict[str, Any]:
    return {
        "operations": sum(c.recorder.operations for c in callers),
        "errors": sum(c.recorder.errors for c in callers),
    }


def main() -> None:
    job = msgspec.json.decode(sys.stdin.buffer.readline(), type=WorkloadJob)
    ended = threading.Event()

    def listen() -> None:
        sys.stdin.buffer.read()
        ended.set()

    threading.Thread(target=listen, daemon=True).start()
    good = work(job, ended.wait, lambda line: print(json.dumps(line), flush=True))
    sys.exit(0 if good else 1)


if __name__ == "__main__":
    main()
