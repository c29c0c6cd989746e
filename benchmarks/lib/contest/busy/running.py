"""Executes the runs of the round. Each has new engines and a new store, which is filled first."""

from __future__ import annotations

import json
import operator
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import Any, NamedTuple

from lib.compare.processes import StoreFailed, cpu_seconds
from lib.earlier import CURRENT, package_of
from p2pkv.errors import P2PKVError

from ..arms import Connection
from ..report import EARLIER, Row
from ..running import Say
from . import cores, report, rivals, router, turns, workloads
from .chat import Chat, result_of
from .hosts import Host, new_host
from .node import Nodes
from .servers import Engine, ForkServer, Server
from .workloads import (
    FAIR,
    OUR_ARMS,
    PREFIX_TOKENS,
    SHARING_RIVALS,
    TOKEN_BYTES,
    Request,
    Run,
    Setup,
    random_tokens,
)

RUN_TIMEOUT_S = 900.0
PREPARE_TIMEOUT_S = 120.0
WARM_UP_TOKENS = 2048
PATIENT = {"lookup_timeout_s": 30, "transfer_timeout_s": 30, "compute_bytes_per_s": 1024}
"""These settings are only for the engine that stores the prefixes, which is not measured."""
Sent = tuple[list[list[Request]], list[dict[str, Any]]]
"""These are the requests of each load generator, and its result."""


class Measure(NamedTuple):
    """How a round with busy engines makes the figures of a run."""

    layout: report.Layout
    start_forks: Callable[[ExitStack, Path, Path], ForkServer]
    figures_of: Callable[[Run, ForkServer, int, Path], Row]
    """This takes the run's seed and the folder for its logs."""


def rows_of(
    runs: Iterable[Run], against: str | None, seed: int, folder: Path, say: Say
) -> Iterator[Row]:
    return measured(runs, Measure(report.BUSY, ForkServer, _figures_of), against, seed, folder, say)


def measured(
    runs: Iterable[Run], measure: Measure, against: str | None, seed: int, folder: Path, say: Say
) -> Iterator[Row]:
    with ExitStack() as stack:
        current = earlier = measure.start_forks(stack, folder / "forks", CURRENT)
        if against:
            package = stack.enter_context(package_of(against))
            earlier = measure.start_forks(stack, folder / "forks-before", package)
        for run in runs:
            logs = folder / f"{run.workloads[0]}-{run.arm}-{run.pair}"
            logs.mkdir()
            forks = earlier if run.arm == EARLIER else current
            try:
                figures = measure.figures_of(run, forks, seed + run.pair, logs)
            except (StoreFailed, P2PKVError, OSError) as e:
                figures = {"reason": str(e)}
            for row in report.rows_of(run, figures, measure.layout):
                say(report.line(row, measure.layout))
                with (folder / "rows.jsonl").open("a") as file:
                    print(json.dumps(row), file=file)
                yield row


def _figures_of(run: Run, forks: ForkServer, seed: int, logs: Path) -> Row:
    setup, figures = run.setup, {}
    with ExitStack() as stack:
        hosts = []
        if setup.has_router:
            router.check_needs()
        if setup.has_hosts:
            hosts = [new_host(stack, f"host-{number}") for number in range(setup.engines)]
        nodes = (
            Nodes(stack, setup, logs, hosts, forks.package, run.arm)
            if run.arm in OUR_ARMS
            else None
        )
        rival, servers = rivals.start(stack, run.arm, setup, logs), []
        for number in range(setup.engines // setup.ranks):
            host, port = (hosts[number], router.FIRST_ENGINE_PORT + number) if hosts else (None, 0)
            connection, log = _connection(rival, nodes, host), logs / f"vllm-{number}.log"
            cache_tokens = setup.cache_tokens_of(run.arm)
            servers.append(Server(stack, forks, connection, setup, cache_tokens, log, host, port))
        engines = [engine for server in servers for engine in server.engines]
        if nodes:
            nodes.fill()
        if setup.has_slow_link:
            _store_prefixes(nodes, forks, setup, seed, logs)
            figures["link_bytes_per_s"] = nodes.slow_down()
        for server in servers:
            server.wait_until_up()
        if run.arm in (*SHARING_RIVALS, FAIR):
            for saver, loader in permutations(engines, 2):
                _check_sharing(saver, loader)
        with ThreadPoolExecutor(len(engines)) as threads:
            list(threads.map(partial(_prepare, run, rival), engines))
        other_file_bytes = rival.file_bytes()
        if setup.has_pauses:
            stack.enter_context(nodes.pausing())
        if setup.has_turns:
            load = _begin_conversations(stack, engines, setup, seed, logs)
        else:
            load = partial(_send_at_once, engines, forks, setup, seed, logs)
        pids = [node.pid for node in nodes.processes] if nodes else rival.pids
        disks = nodes and nodes.disks
        before = disks and disks.figures()
        figures |= _measure(engines[1:] if setup.moves_last_turns else engines, pids, load)
        figures["disk"] = disks.checked_counts(before) if disks else None
        rival.check()
        return figures | {"file_bytes": rival.file_bytes() - other_file_bytes or None}


def _connection(rival: rivals.Rival, nodes: Nodes | None, host: Host | None) -> Connection:
    if nodes:
        return nodes.connection(host=host.name) if host else nodes.connection()
    return rival.connection()


def _check_sharing(saver: Engine, loader: Engine) -> None:
    """A store that is set up wrongly would otherwise pass for one that finds little."""
    deadline = time.monotonic() + PREPARE_TIMEOUT_S * saver.counters.slowdown
    while (now := time.monotonic()) < deadline:
        prompt = random_tokens(f"shared {now}", WARM_UP_TOKENS + 1)
        saver.ask(prompt, answer_tokens=16)  # The store saves the prompt during the answer.
        loader.counters.reset()
        loader.ask(prompt)
        if not loader.counters.prefill_tokens:
            return
    raise StoreFailed("an engine does not find the prompts that another has computed")


def _prepare(run: Run, rival: rivals.Rival, engine: Engine) -> None:
    if rival.filler_bytes:
        with engine.without_sleep():
            for number in range(rival.filler_bytes // (PREFIX_TOKENS * TOKEN_BYTES) + 1):
                seed = f"filler {engine.url} {engine.rank} {number}"
                engine.ask(random_tokens(seed, PREFIX_TOKENS))
    _warm_up(engine, until_it_saves=run.arm in OUR_ARMS)
    if not engine.counters.overlaps:
        raise StoreFailed("vLLM has turned asynchronous scheduling off; see its log with --logs")


def _store_prefixes(nodes: Nodes, forks: ForkServer, setup: Setup, seed: int, logs: Path) -> None:
    """Has another engine compute the prefixes, until it finds them all in the store."""
    with ExitStack() as stack:
        connection, log = nodes.connection(cache=PATIENT), logs / "vllm-storing.log"
        server = Server(stack, forks, connection, setup, setup.cache_tokens, log)
        server.wait_until_up()
        (engine,) = server.engines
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
    deadline = time.monotonic() + PREPARE_TIMEOUT_S * engine.counters.slowdown
    while (now := time.monotonic()) < deadline:
        engine.ask(random_tokens(f"warm-up {now}", WARM_UP_TOKENS), answer_tokens=16)
        if not until_it_saves or engine.metrics().get("p2pkv_saved_blocks"):
            return
    raise StoreFailed("the engine saves nothing")


def _send_at_once(
    engines: Sequence[Engine], forks: ForkServer, setup: Setup, seed: int, logs: Path
) -> Sent:
    result, urls = logs / "bench.json", [engine.url for engine in engines]
    with ExitStack() as stack:
        load = forks.fork(stack, "bench", logs / "bench.log", str(result), urls, setup, seed)
        failure, timeout_s = "the load generator did not finish", RUN_TIMEOUT_S * setup.gpu_slowdown
        load.wait_for(lambda: load.has_ended and result.exists(), failure, timeout_s)
    return workloads.requests_of(setup, seed), json.loads(result.read_text())


def _begin_conversations(
    stack: ExitStack, engines: Sequence[Engine], setup: Setup, seed: int, logs: Path
) -> Callable[[], Sent]:
    """Plays the turns that are not measured. Returns the function that plays the others."""
    urls = [engine.url for engine in engines]
    url = router.start_router(stack, urls, setup.is_sticky, logs) if setup.has_router else urls[0]
    chat, plan = Chat(url, turns.system_prompt(setup, seed), setup), turns.plan_of(setup, seed)
    for exchange in chat.play([*plan.opening, *plan.settling]):
        if exchange.error:
            raise StoreFailed(f"a turn failed before the measurement: {exchange.error}")

    def play_measured_turns() -> Sent:
        exchanges = chat.play(plan.measured)
        if setup.moves_last_turns:
            exchanges = [exchange for exchange in exchanges if exchange.is_moved]
        return [[exchange.request for exchange in exchanges]], [result_of(exchanges)]

    return play_measured_turns


def _measure(engines: Sequence[Engine], store_pids: Sequence[int], load: Callable[[], Sent]) -> Row:
    def totals() -> Counter[str]:
        counts = Counter(node_cpu_s=cpu_seconds(store_pids))
        for engine in engines:
            counts.update(engine.metrics(), engine_cpu_s=cpu_seconds([engine.counters.pid]))
        return counts

    def answered() -> list[int]:
        return [round(engine.metrics()["request_success"]) for engine in engines]

    for engine in engines:
        engine.counters.reset()
    answered_before, before = answered(), totals()
    with cores.sampled() as core_times:
        requests, results = load()
    counters = [engine.counters for engine in engines]
    figures = report.figures_of(requests, results, counters, totals() - before, core_times)
    return figures | {"requests_by_engine": list(map(operator.sub, answered(), answered_before))}
