"""Runs the workloads. Several engines stay on the GPU together, and work one at a time."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from p2pkv.adapters.cache import Cache

from ..busy.workloads import LAZY_OFFLOAD, OFFLOADING
from ..report import BASELINE, Row
from ..running import Say
from . import NAME, model, workloads
from .engines import OURS, GpuEngine, Sizes, start_node, write_model
from .workloads import Figures

PAIRS = 3
HIT_PASSES = 5
STORES = (OURS, OFFLOADING, LAZY_OFFLOAD)
TIGHT, AMPLE = Sizes(model.TIGHT.memory_bytes), Sizes(model.QUEUED.memory_bytes)
LARGE_NODE = Sizes(32 << 30, cache_tokens=2048, context_tokens=1024)


class Workload(NamedTuple):
    arms: Sequence[str]
    sizes: Sizes
    run: Callable[[GpuEngine, int], Figures] | None = None
    """This runs for each pair, with its seed."""


START, HITS, COPIES = "start", "hits", "copies"
STAGES = (
    {
        START: Workload([OURS], LARGE_NODE),
        "turns_saturated": Workload(STORES, TIGHT, partial(workloads.conversations, model.TIGHT)),
    },
    {
        "nothing_to_reuse": Workload([OURS, BASELINE], AMPLE, workloads.nothing_to_reuse),
        HITS: Workload(STORES, AMPLE),
        "turns_queued": Workload(STORES, AMPLE, partial(workloads.conversations, model.QUEUED)),
    },
)
"""The engines of a stage start together. Workloads with equal sizes use the same engines."""
WORKLOADS = [*STAGES[0], *STAGES[1], COPIES]
Measured = Iterator[tuple[str, str, int, Figures]]
"""Each item has the workload, the arm, the pair, and the figures."""


class Plan(NamedTuple):
    workloads: Collection[str]
    arms: Collection[str]
    pairs: int
    seed: int
    vllm_options: Sequence[str]


def rows_of(plan: Plan, folder: Path, say: Say) -> Iterator[Row]:
    for workload, arm, pair, figures in _measured(plan, folder, say):
        shown = (f"{name} {value:.4g}" for name, value in figures.items())
        say(f"{workload}, {arm}, pair {pair}: {', '.join(shown)}")
        yield {"round": NAME, "workload": workload, "arm": arm, "pair": pair, **figures}


def _measured(plan: Plan, folder: Path, say: Say) -> Measured:
    write_model(folder)
    for stage in STAGES:
        chosen = {name: each for name, each in stage.items() if name in plan.workloads}
        yield from _run_stage(chosen, plan, folder, say)
    if COPIES in plan.workloads:
        yield from _time_copies(plan)


def _run_stage(stage: dict[str, Workload], plan: Plan, folder: Path, say: Say) -> Measured:
    wanted = {(arm, own.sizes) for own in stage.values() for arm in own.arms if arm in plan.arms}
    if not wanted:
        return
    with ExitStack() as stack:

        def start(arm: str, sizes: Sizes) -> tuple[GpuEngine, float]:
            logs = folder / f"{arm}-{sizes.store_bytes >> 30}GiB"
            engine = GpuEngine(stack, arm, sizes, logs, plan.vllm_options)
            engine.wait_until_up()
            say(f"{logs.name} serves")
            return engine, workloads.seconds_until_direct(engine) if arm == OURS else 0.0

        with ThreadPoolExecutor(len(wanted)) as threads:
            starts = {key: threads.submit(start, *key) for key in wanted}
        started = {key: future.result() for key, future in starts.items()}
        for name, (arms, sizes, run) in stage.items():
            engines = [started[arm, sizes][0] for arm in arms if arm in plan.arms]
            if run:
                yield from _in_turns(name, engines, range(plan.pairs), run, plan.seed)
            elif name == HITS:
                yield from _time_hits(engines, plan.seed)
            elif engines:
                yield name, OURS, 0, {"direct_after_s": started[OURS, sizes][1]}


def _in_turns(
    name: str,
    engines: Sequence[GpuEngine],
    pairs: range,
    run: Callable[[GpuEngine, int], Figures],
    seed: int = 0,
) -> Measured:
    """Runs the engines in the opposite order in every other pair."""
    for pair in pairs:
        for engine in reversed(engines) if pair % 2 else engines:
            yield name, engine.arm, pair, run(engine, seed + pair)


def _time_hits(engines: Sequence[GpuEngine], seed: int) -> Measured:
    def one_pass(engine: GpuEngine, number: int) -> Figures:
        return workloads.hits(engine, seed, number)

    yield from _in_turns("misses", engines, range(1), one_pass)
    yield from _in_turns(HITS, engines, range(1, 1 + HIT_PASSES), one_pass)


def _time_copies(plan: Plan) -> Measured:
    from . import copies  # This imports torch, which --help and the other rounds do not need.

    with ExitStack() as stack:
        kv = stack.enter_context(start_node(stack, TIGHT.store_bytes).client())
        cache = stack.enter_context(Cache(kv, copies.OPTIONS.cache_config()))
        cache.counts_savings = False  # As in the connector, whose scheduler counts them.
        cache.connect(copies.TIMEOUT_S)
        blocks = copies.Blocks(cache)
        stack.callback(blocks.worker.release_memory, copies.TIMEOUT_S)
        for _ in range(2):  # These fill the node.
            blocks.save_rate()
        for pair in range(plan.pairs):
            yield COPIES, OURS, pair, copies.blocks(blocks) | copies.tensors(kv, plan.seed + pair)
