"""Makes the runs of the round. Each has new engines and a new store, which is filled first."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from compare.processes import StoreFailed
from earlier import package_of, variables_for

from p2pkv.errors import P2PKVError

from ..arms import Connection, offloading_connection
from ..report import EARLIER, Row
from ..running import Say
from . import report, workloads
from .node import Node
from .servers import Engine, ForkServer, cpu_s
from .workloads import OFFLOADING, OUR_ARMS, PREFIX_TOKENS, TOKEN_BYTES, Run, Setup, random_tokens

RUN_TIMEOUT_S = 900.0
PREPARE_TIMEOUT_S = 120.0
WARM_UP_TOKENS = 2048
PATIENT = {"lookup_timeout_s": 30, "transfer_timeout_s": 30, "compute_bytes_per_s": 0}
"""These settings are only for the engine that stores the prefixes, which is not measured."""


def rows_of(
    runs: Iterable[Run], against: str | None, seed: int, folder: Path, say: Say
) -> Iterator[Row]:
    with ExitStack() as stack:
        current = earlier = ForkServer(stack, folder / "vllm", {})
        if against:
            variables = variables_for(stack.enter_context(package_of(against)))
            earlier = ForkServer(stack, folder / "vllm-before", variables)
        for run in runs:
            logs = folder / f"{run.workloads[0]}-{run.arm}-{run.pair}"
            logs.mkdir()
            forks = earlier if run.arm == EARLIER else current
            try:
                figures = _figures_of(run, forks, seed + run.pair, logs)
            except (StoreFailed, P2PKVError, OSError) as e:
                figures = {"reason": str(e)}
            for row in report.rows_of(run, figures):
                say(report.line(row))
                with (folder / "rows.jsonl").open("a") as file:
                    print(json.dumps(row), file=file)
                yield row


def _figures_of(run: Run, forks: ForkServer, seed: int, logs: Path) -> Row:
    setup, figures = run.setup, {}
    own_memory_bytes = setup.memory_bytes // setup.engines
    with ExitStack() as stack:
        node, connection = None, Connection()
        if run.arm in OUR_ARMS:
            node = Node(stack, setup, logs / "node.log")
            connection = node.connection()
        elif run.arm == OFFLOADING:
            connection = offloading_connection(own_memory_bytes, "BackgroundCopiesSpec")
        engines = [
            Engine(stack, forks, connection, setup.cache_tokens, logs / f"vllm-{number}.log")
            for number in range(setup.engines)
        ]
        if node:
            node.fill()
        if setup.has_slow_link:
            _store_prefixes(node, forks, setup, seed, logs)
            figures["link_bytes_per_s"] = node.slow_down()
        for engine in engines:
            engine.wait_until_up()
            if run.arm == OFFLOADING:
                _fill_offloading(engine, own_memory_bytes)
            _warm_up(engine, until_it_saves=node is not None)
        if setup.has_pauses:
            stack.enter_context(node.pausing())
        return figures | _measure(engines, node, forks, setup, seed, logs)


def _fill_offloading(engine: Engine, memory_bytes: int) -> None:
    with engine.without_sleep():
        for number in range(memory_bytes // (PREFIX_TOKENS * TOKEN_BYTES) + 1):
            engine.ask(random_tokens(f"filler {number}", PREFIX_TOKENS))


def _store_prefixes(node: Node, forks: ForkServer, setup: Setup, seed: int, logs: Path) -> None:
    """Has another engine compute the prefixes, until it finds them all in the store."""
    with ExitStack() as stack:
        connection = node.connection(cache=PATIENT)
        engine = Engine(stack, forks, connection, setup.cache_tokens, logs / "vllm-storing.log")
        engine.wait_until_up()
        _warm_up(engine, until_it_saves=True)
        stack.enter_context(engine.without_sleep())
        deadline = time.monotonic() + PREPARE_TIMEOUT_S
        while engine.counters.prefill_tokens:
            if time.monotonic() > deadline:
                raise StoreFailed("the prefixes could not be stored")
            engine.counters.reset()
            for prefix in workloads.prefixes_of(seed):
                engine.ask([*prefix, 0])


def _warm_up(engine: Engine, until_it_saves: bool) -> None:
    """Sends a first request. The connector saves only once it has read the model's weights."""
    deadline = time.monotonic() + PREPARE_TIMEOUT_S
    while (now := time.monotonic()) < deadline:
        engine.ask(random_tokens(f"warm-up {now}", WARM_UP_TOKENS), answer_tokens=16)
        if not until_it_saves or engine.metrics().get("p2pkv_saved_blocks"):
            return
    raise StoreFailed("the engine saves nothing")


def _measure(
    engines: Sequence[Engine],
    node: Node | None,
    forks: ForkServer,
    setup: Setup,
    seed: int,
    logs: Path,
) -> Row:
    def totals() -> Counter[str]:
        counts = Counter(node_cpu_s=cpu_s(node.process.pid) if node else 0)
        for engine in engines:
            counts.update(engine.metrics(), engine_cpu_s=cpu_s(engine.counters.pid))
        return counts

    for engine in engines:
        engine.counters.reset()
    before, result, urls = totals(), logs / "bench.json", [engine.url for engine in engines]
    with ExitStack() as stack:
        load = forks.fork(stack, "bench", logs / "bench.log", str(result), urls, setup, seed)
        failure = "the load generator did not finish"
        load.wait_for(lambda: load.has_ended and result.exists(), failure, RUN_TIMEOUT_S)
    return report.figures_of(
        workloads.requests_of(setup, seed),
        json.loads(result.read_text()),
        [engine.counters for engine in engines],
        totals() - before,
    )
