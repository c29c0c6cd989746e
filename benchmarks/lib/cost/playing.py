"""Plays the turns of a run through an engine in this process. Needs vLLM."""

from __future__ import annotations

import gc
import time
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from itertools import count
from typing import Any

from lib.block_usage import BlockUsage
from lib.contest.busy import turns
from lib.contest.busy.workloads import random_tokens
from lib.cost import blocks, connectors
from lib.cost.agents import Turn
from lib.cost.arms import FAIR, INCLUSIVE, LAZY_OFFLOAD
from lib.cost.engine import Engine
from lib.cost.llm import start_llm
from lib.cost.meter import Meter
from lib.cost.node_counts import TIMEOUT_S, Address, counts_of
from lib.cost.operations import time_operations
from lib.cost.plans import checksum_plans
from lib.cost.report import COUNTER
from lib.cost.workloads import WORKLOADS, Run
from lib.playback.timing import VirtualTime

ANSWER_TIMEOUT_S = 120.0
"""An engine that finishes no request in this real time hangs."""
WARMING_TOKENS, WARMING_PAUSE_S = 320, 0.1
USAGE_STEPS = 40
"""The use of both caches is sampled in one of so many steps, since that lists all keys."""


class Clients:
    """Each free client sends the first of the turns whose session awaits no answer."""

    def __init__(self, engine: Engine, run: Run, counts: Counter[str]) -> None:
        self._engine, self._counts, self._clients = engine, counts, turns.clients_of(run.setup)
        self.finished: Callable[[Any], None] = lambda request: None

    def play(self, planned: Iterable[Turn]) -> None:
        """Returns when all turns are answered, and the engine is idle."""
        waiting, running = list(planned), dict[str, Any]()
        deadline = time.monotonic() + ANSWER_TIMEOUT_S
        while waiting or running or self._engine.has_work:
            self._send(waiting, running)
            self._engine.step()
            for session in [name for name, request in running.items() if request.is_finished()]:
                self.finished(request := running.pop(session))
                self._counts["preemptions"] += request.num_preemptions
                deadline = time.monotonic() + ANSWER_TIMEOUT_S
            if time.monotonic() > deadline:
                raise TimeoutError(f"the engine hangs with {len(running)} unanswered requests")

    def _send(self, waiting: list[Turn], running: dict[str, Any]) -> None:
        at = 0
        while len(running) < self._clients and at < len(waiting):
            if waiting[at].session in running:
                at += 1
                continue
            session, prompt, answer_tokens = waiting.pop(at)
            running[session] = self._engine.add(prompt, answer_tokens)


def _store_of(
    run: Run, meter: Meter, virtual: VirtualTime, nodes: Address | None
) -> connectors.NoStore:
    if nodes:
        if run.times_operations:
            time_operations(meter.counts, meter.held_ns)
        options = {"late_saves": False} if run.arm.kind == INCLUSIVE else {}
        if run.checks_plans:
            options |= checksum_plans(meter.counts)
        return connectors.P2PKV(meter, virtual, nodes, **options)
    if run.arm.kind == LAZY_OFFLOAD:
        return connectors.LazyOffload(meter, run.setup.memory_bytes)
    if run.arm.kind == FAIR:
        return connectors.Fair(run.store_blocks)
    return connectors.NoStore()


def _usage_of(run: Run, engine: Engine, clients: Clients) -> BlockUsage:
    usage = BlockUsage(engine.scheduler, engine.worker._cache.client, run.store_blocks)
    clients.finished = lambda request: usage.note_prompt(request.block_hashes)
    return usage


def _sample(run: Run, engine: Engine, usage: BlockUsage | None, counts: Counter[str]) -> None:
    if run.times_operations and counts["steps"] % blocks.SAMPLE_STEPS == 0:
        probed = counts["probed"]  # The sample's own lookups do not count.
        for name, number in blocks.sample_blocks(engine.scheduler, engine.worker).items():
            counts[COUNTER + name] += number
        counts["probed"] = probed
    if usage and counts["steps"] % USAGE_STEPS == 0:
        counts.update(usage.sample())


def play(run: Run, model: str, nodes: Address | None) -> Counter[str]:
    """Returns the counts of the measured turns, and the wrong blocks of all turns."""
    meter, virtual, plan = Meter(), VirtualTime(), run.plan()
    store, counts = _store_of(run, meter, virtual, nodes), meter.counts
    llm = start_llm(
        model, WORKLOADS[run.workload], run.cache_tokens, store.connection.transfer_config()
    )
    engine = Engine(llm, store, meter, virtual, run.setup.conversations.system_tokens)
    clients = Clients(engine, run, counts)
    usage = _usage_of(run, engine, clients) if nodes and run.counts_usage else None

    def send(planned: Iterable[Turn]) -> None:
        clients.play(planned)
        store.settle()

    # The connector saves nothing until it has read the weights, which takes real time.
    deadline, sessions = time.monotonic() + TIMEOUT_S, map("warm-{}".format, count())
    while nodes and not counts[f"{COUNTER}saved_blocks"]:
        if time.monotonic() > deadline:
            raise TimeoutError(f"the connector has saved nothing in {TIMEOUT_S} s")
        session = next(sessions)
        send([Turn(session, bytes(random_tokens(session, WARMING_TOKENS)), 2)])
        time.sleep(WARMING_PAUSE_S)
    gc.freeze()  # vLLM's server does this after its start.
    gc.enable()
    send(plan.warm_up)

    if nodes:
        engine.after_step = partial(_sample, run, engine, usage, counts)
    earlier = Counter(wrong=counts["wrong"])
    of_nodes = counts_of(nodes) if nodes else Counter[str]()
    meter.start(run.counts_calls)
    send(plan.measured)
    measured = meter.stop() + earlier
    return measured + (counts_of(nodes) - of_nodes) if nodes else measured
