"""Measures the CPU time of each case, in the client and its servers together, beside Valkey's."""

from __future__ import annotations

import asyncio
import ctypes
import inspect
import os
import random
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, aclosing, contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

from lib.calls import cases
from lib.calls.cases import Case, Data
from lib.calls.clients import HOST
from lib.compare.processes import Servers, StoreFailed
from p2pkv import AsyncClient, Client, NodeConfig
from p2pkv.adapters.mooncake import MooncakeDistributedStore
from p2pkv.config import FLEET_BUCKETS
from p2pkv.testing.cluster import FAST, Cluster

MIB = 1 << 20
SCALES = 1, 10
POOL_BYTES = 16 * MIB
ROUND_BYTES, ROUND_CALLS_MAX = 24 * MIB, 40
"""A round makes as many calls as fit these limits, each on keys of its own."""
QUIET_S = 0.004
SHIM_PREFIX = "mc/default/"
SUBJECTS = {"Client": cases.CLIENT, "AsyncClient": cases.CLIENT, "shim": cases.SHIM}


class Setup(NamedTuple):
    path: str = "tcp"
    copies: int = 1
    has_disk: bool = False


SETUPS = {
    "shm": Setup("auto"),
    "tcp": Setup(),
    "ucx": Setup("ucx"),
    "copies": Setup(copies=2),
    "disk": Setup(has_disk=True),
}
Step = Callable[[], Any]


class Cost(NamedTuple):
    """The microseconds of a call, and the median of their ratio to Valkey's within a round."""

    ours: float
    valkey: float | None
    ratio: float | None


def cpu_seconds(pids: Sequence[int]) -> float:
    """Reads the processes' CPU clocks, since /proc counts only whole ticks."""
    return sum(time.clock_gettime((~pid << 3) | 2) for pid in pids)


def await_quiet(pids: Sequence[int]) -> None:
    """Waits for servers that still poll, or write to their disks."""
    for _ in range(100):
        before = cpu_seconds(pids)
        time.sleep(QUIET_S)
        if cpu_seconds(pids) - before < QUIET_S / 10:
            return


async def run(step: Step) -> Any:
    result = step()
    if type(result) is CoroutineType:
        return await result
    if type(result) is AsyncGeneratorType:
        return [item async for item in result]
    return list(result) if type(result) is GeneratorType else result


async def microseconds(steps: list[Step], pids: Sequence[int], is_checked: bool) -> float:
    await_quiet(pids)
    began = cpu_seconds(pids) + time.process_time()
    for step in steps:
        # Only one result is kept, since a program would reuse the memory of the earlier ones.
        result = await run(step)
    spent = time.process_time()
    await asyncio.sleep(0.001)  # The clock of a thread that still runs lags by up to a tick.
    spent += cpu_seconds(pids) - began
    if is_checked and has_failed(result):
        raise StoreFailed(f"{step}: returned {result!r:.200}")
    return spent * 1e6


def has_failed(result: Any) -> bool:
    """Returns True for a miss or an error code, which would be cheaper than the call's work."""
    if type(result) is list:
        return not result or any(map(has_failed, result))
    if type(result) is int:
        return result < 0
    return result is None or result is False or (type(result) is bytes and not result)


def bound(subject: Any, name: str, case: Case, data: Data) -> Step:
    """Returns the call with its arguments."""
    call, positional, named = getattr(subject, name), [], {}
    for key, parameter in inspect.signature(call).parameters.items():
        if parameter.kind is parameter.VAR_KEYWORD:
            continue
        if name == "setup":
            unknown = "server_address", "device_name", "mem_pool_size", "mount_segment_size"
            positional.append({k: v for k, v in case.options.items() if k not in unknown})
        elif key in case.options:
            named[key] = case.options[key]
        elif parameter.kind is parameter.VAR_POSITIONAL:
            positional = [*named.values(), *getattr(data, key)]
            named = {}
        elif key in case.names or parameter.default is parameter.empty:
            named[key] = getattr(data, case.names.get(key, key))
    return partial(call, *positional, **named)


class Valkey:
    """One server, with a replica if there are two copies. Writes then end with WAIT."""

    def __init__(self, servers: Servers, copies: int) -> None:
        import redis.asyncio

        command = ["valkey-server", "--bind", HOST, "--save", "", "--repl-diskless-sync-delay", "0"]
        self.port = servers.start_on_port(lambda port: [*command, "--port", str(port)])
        self.pids, self.wait = [servers.pid], [("WAIT", 1, 0)] * (copies - 1)
        self.kinds = {False: redis.Redis, True: redis.asyncio.Redis}
        self.clients = {key: kind(host=HOST, port=self.port) for key, kind in self.kinds.items()}
        if copies > 1:
            command += ["--replicaof", HOST, str(self.port)]
            servers.start_on_port(lambda port: [*command, "--port", str(port)])
            self.pids.append(servers.pid)
            kv = self.clients[False]
            servers.wait(lambda: kv.set("ready", "") and kv.wait(1, 100), "Valkey's replica")

    def fill(self, case: Case, sets: list[Data]) -> None:
        self.clients[False].flushall()
        for data in sets * (case.keys != "absent"):
            self.clients[False].mset(data.items)

    def steps(self, case: Case, data: Data, is_async: bool) -> list[Step]:
        kv = self.clients[is_async]
        commands = case.rival.commands(data) + self.wait * case.rival.writes
        if case.rival is cases.CONNECT:
            return [partial(self._connect, is_async, commands[0])]
        if len(commands) == 1:
            return [partial(kv.execute_command, *commands[0])]

        def pipelined() -> Any:
            pipeline = kv.pipeline(transaction=False)
            for command in commands:
                pipeline.execute_command(*command)
            return pipeline.execute()

        return [pipelined]

    async def _connect(self, is_async: bool, command: cases.Command) -> None:
        kv = self.kinds[is_async](host=HOST, port=self.port)
        await run(partial(kv.execute_command, *command))
        await run(kv.aclose if is_async else kv.close)


class Bench:
    """The clients of one setup."""

    def __init__(self, cluster: Cluster, path: str, valkey: Valkey | None) -> None:
        self.config = cluster.client_config(path=path, timeout_s=60)
        self.pids, self.valkey = [node.pid for node in cluster], valkey
        self.kv, self.pool = Client.from_config(self.config), bytearray(POOL_BYTES)
        shim = MooncakeDistributedStore()
        address = ctypes.addressof(ctypes.c_char.from_buffer(self.pool))
        if shim.setup("localhost", "P2PHANDSHAKE", 0, 0, "tcp", "", ""):
            raise StoreFailed("the shim did not connect")
        shim.register_buffer(address, POOL_BYTES)
        asynchronous = AsyncClient.from_config(self.config)
        self.subjects = {"Client": self.kv, "AsyncClient": asynchronous, "shim": shim}
        self._stored: list[str] = []

    async def aclose(self) -> None:
        for subject in self.subjects.values():
            await run(subject.close)
        if self.valkey:
            await self.valkey.clients[True].aclose()

    def _sets(self, case: Case, scale: int) -> list[Data]:
        if case.rival.is_batch:
            count, size = case.count_of_keys * scale, case.value_bytes or cases.BATCH_VALUE_BYTES
        else:
            count, size = 1, (case.value_bytes or cases.VALUE_BYTES) * scale
        tensor = np.arange(size // 4, dtype=np.float32)
        self.kv.put_tensor("sample", tensor)
        value = self.kv["sample"]
        calls = min(ROUND_CALLS_MAX, ROUND_BYTES // (count * max(size, cases.BATCH_VALUE_BYTES)))
        return [
            Data(f"set{i}", count, tensor, value, self.pool)
            for i in range(1 if case.is_once else calls)
        ]

    def _fill(self, case: Case, sets: list[Data], prefix: str) -> None:
        self.kv.batch_delete(self._stored)
        self._stored = [prefix + key for data in sets for key in data.keys]
        if case.keys != "absent":
            self.kv.batch_put(dict.fromkeys(self._stored, sets[0].value))

    def _steps(self, subject: Any, case: Case, data: Data) -> list[Step]:
        names = case.calls.split()
        if names[0] == "from_config":

            async def connect() -> None:
                kv = subject.from_config(self.config)
                await run(partial(kv.get, data.key))
                await run(kv.close)

            return [connect]
        subject = type(subject)() if case.rival is cases.CONNECT else subject
        return [bound(subject, name, case, data) for name in names]

    async def measure(self, name: str, case: Case, scale: int, rounds: int) -> Cost:
        sets, subject, valkey = self._sets(case, scale), self.subjects[name], self.valkey

        async def ours(is_first: bool) -> float:
            if is_first or case.keys != "kept":
                self._fill(case, sets, SHIM_PREFIX * (name == "shim"))
            steps = [step for data in sets for step in self._steps(subject, case, data)]
            return await microseconds(steps, self.pids, case.is_checked) / len(sets)

        async def theirs(is_first: bool) -> float:
            if valkey is None:
                return 0
            if is_first or case.keys != "kept":
                valkey.fill(case, sets)
            steps = [s for data in sets for s in valkey.steps(case, data, name == "AsyncClient")]
            return await microseconds(steps, valkey.pids, False) / len(sets)

        # The first round warms up.
        results = [
            {side: await side(not i) for side in random.sample([ours, theirs], 2)}
            for i in range(1 + rounds)
        ][1:]
        cost = median(each[ours] for each in results)
        if valkey is None:
            return Cost(cost, None, None)
        ratio = median(each[ours] / each[theirs] for each in results)
        return Cost(cost, median(each[theirs] for each in results), ratio)


@contextmanager
def started(setup: Setup, buckets: int) -> Iterator[tuple[Cluster, Valkey | None]]:
    """Starts two nodes with the default timers, and Valkey if it is installed."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        defaults = NodeConfig(node_id="default")
        config = {name: getattr(defaults, name) for name in FAST if name != "swim"}
        config |= {"bucket_count": buckets, "memory_limit_bytes": 256 * MIB, "swim": {}}
        config |= {"replication_factor": setup.copies, "prefault": True}
        config |= {"ucx": "on"} if setup.path == "ucx" else {}
        cluster = stack.enter_context(Cluster(0, **config))
        for name in "n0", "n1":
            disk = {"disk_path": [str(folder / name)], "disk_limit": 512 * MIB}
            disk |= {"disk_writes_per_day": 0}
            cluster.add_node(name, wait=False, **(disk if setup.has_disk else {}))
        cluster.wait_settled(timeout_s=300)
        cluster.wait_copied(300)
        variables = {"P2PKV_CLUSTER": cluster.name, "P2PKV_PATH": setup.path}
        variables["P2PKV_ETCD__ENDPOINTS"] = cluster.etcd.endpoints[0]
        stack.enter_context(mock.patch.dict(os.environ, variables))  # The shim reads these.
        valkey = None
        if shutil.which("valkey-server") and find_spec("redis") and find_spec("hiredis"):
            valkey = Valkey(stack.enter_context(Servers(folder)), setup.copies)
        yield cluster, valkey


def rows(text: str = "") -> Iterator[tuple[str, str, Case]]:
    """Yields the label, subject and case of each row whose label contains ``text``."""
    for name, of_subject in SUBJECTS.items():
        for case in of_subject:
            calls = ", ".join(f"`{call}`" for call in case.calls.split())
            if text in (label := f"{name} {calls}{f' ({case.note})' * bool(case.note)}"):
                yield label, name, case


def cell(cost: Cost) -> str:
    return f"{cost.ours:,.0f}" + ("" if cost.ratio is None else f" ({cost.ratio:.1f})")


def main(
    setups: Sequence[str], text: str, rounds: int, buckets: int = FLEET_BUCKETS
) -> dict[str, dict[str, list[Cost]]]:
    """Prints one table, and returns each row's costs by setup."""
    results: dict[str, dict[str, list[Cost]]] = {label: {} for label, _, _ in rows(text)}

    async def measure(setup: str, cluster: Cluster, valkey: Valkey | None) -> None:
        async with aclosing(Bench(cluster, SETUPS[setup].path, valkey)) as bench:
            for label, name, case in rows(text):
                costs = [await bench.measure(name, case, scale, rounds) for scale in SCALES]
                results[label][setup] = costs

    for setup in setups:
        with started(SETUPS[setup], buckets) as servers:
            asyncio.run(measure(setup, *servers))
    print("\n| call | Valkey |", " | ".join(setups), "|")
    print("|---" * (2 + len(setups)) + "|")
    for label, _, case in rows(text):
        cells = [" / ".join(map(cell, costs)) for costs in results[label].values()]
        print(f"| {label} | {case.rival.name} |", " | ".join(cells), "|")
    return results
