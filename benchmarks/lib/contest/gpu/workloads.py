"""What the engines are sent. Each function runs a workload once, and returns its figures."""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise

from lib.compare.processes import StoreFailed

from ..busy import turns
from ..busy.chat import Chat, Exchange
from ..busy.turns import Turn
from ..busy.workloads import Setup, random_tokens
from ..report import percentile
from .engines import GpuEngine, played

Figures = dict[str, float]

DIRECT_TIMEOUT_S = 300.0
PROBE_TOKENS, PROBE_PAUSE_S = 512, 0.2
LONE_TOKENS = (1000, 8000, 32_000)
BURST_PROMPTS, BURST_TOKENS = 100, 400
FILLER_TOKENS = 30_000
"""With the filler, more than the engine's cache passes between two uses of each prompt."""
TAIL_TOKENS = 8
NO_REUSE = Setup(clients_per_engine=48, answer_tokens=(64, 256), measured_turns=144)
NO_REUSE_PROMPT_TOKENS = 700


def seconds_until_direct(engine: GpuEngine) -> float:
    """Waits until p2pkv saves without staging, for which all the node's memory is registered."""
    began = time.monotonic()
    while (now := time.monotonic()) < began + DIRECT_TIMEOUT_S:
        before = engine.counters()
        engine.ask([random_tokens(f"probe {now}", PROBE_TOKENS)], answer_tokens=16)
        counts = engine.counters() - before
        if counts["p2pkv_saved_bytes"] and not counts["p2pkv_staged_bytes"]:
            return now - began
        time.sleep(PROBE_PAUSE_S)
    raise StoreFailed(f"p2pkv does not copy directly after {DIRECT_TIMEOUT_S:g} s")


def conversations(setup: Setup, engine: GpuEngine, seed: int) -> Figures:
    chat = Chat(engine.url, turns.system_prompt(setup, seed), setup)
    plan = turns.plan_of(setup, seed)
    played(chat, [*plan.opening, *plan.settling])
    return _measured(engine, chat, plan.measured)


def nothing_to_reuse(engine: GpuEngine, seed: int) -> Figures:
    """The requests fit into the engine's cache, so none is preempted and loads its own blocks."""
    chance, requests = random.Random(seed), []
    for number in range(NO_REUSE.measured_turns):
        prompt = random_tokens(f"new {seed} {number}", NO_REUSE_PROMPT_TOKENS)
        requests.append(Turn(str(number), prompt, chance.randint(*NO_REUSE.answer_tokens)))
    return _measured(engine, Chat(engine.url, [], NO_REUSE), requests)


def _measured(engine: GpuEngine, chat: Chat, measured: Sequence[Turn]) -> Figures:
    before = engine.counters()
    exchanges = played(chat, measured)
    counts = engine.counters() - before
    tokens = sum(len(each.request.prompt) + len(each.answer) for each in exchanges)
    ttfts = sorted(each.arrivals[0] - each.began for each in exchanges)
    gaps = sorted(b - a for each in exchanges for a, b in pairwise(each.arrivals))
    return {
        "tokens_per_s": tokens / _seconds(exchanges),
        "hit_percent": _hit_percent(counts),
        "ttft_median_ms": 1e3 * percentile(ttfts, 50),
        "itl_median_ms": 1e3 * percentile(gaps, 50),
        "itl_p99_ms": 1e3 * percentile(gaps, 99),
        "cpu_ms_per_request": 1e3 * (counts["engine_cpu_s"] + counts["node_cpu_s"]) / len(ttfts),
        "preemptions": counts["num_preemptions"],
    } | {name: count for name, count in counts.items() if name.startswith("p2pkv_")}


def hits(engine: GpuEngine, seed: int, number: int) -> Figures:
    """Times prompts that the engine has evicted since the last pass. Pass 0 computes them."""
    tail, figures = random_tokens(f"tail {seed} {number}", TAIL_TOKENS), {}
    groups = {f"lone_{tokens}": (1, tokens) for tokens in LONE_TOKENS}
    groups |= {"burst": (BURST_PROMPTS, BURST_TOKENS), "filler": (1, FILLER_TOKENS)}
    for name, (count, tokens) in groups.items():
        prompts = [random_tokens(f"{name} {seed} {at}", tokens) + tail for at in range(count)]
        before = engine.counters()
        exchanges = engine.ask(prompts)
        if name != "filler":
            figures[f"{name}_ms"] = 1e3 * _seconds(exchanges)
            figures[f"{name}_hit_percent"] = _hit_percent(engine.counters() - before)
    return figures


def _seconds(exchanges: Sequence[Exchange]) -> float:
    """Returns the time from the first request to the last token."""
    return max(each.arrivals[-1] for each in exchanges) - min(each.began for each in exchanges)


def _hit_percent(counts: Counter[str]) -> float:
    return 100 * counts["prompt_tokens_cached"] / counts["prompt_tokens"]
