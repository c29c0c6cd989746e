"""Keeps an engine of ``vllm_forks`` busy, with a long queue and a cache that is too small for it.

The connector has the options and timeouts that it ships with. On a loaded machine any lookup, load
or save may therefore time out, so no single hit is demanded: waves of requests go on until each
kind of event has occurred. Every answer of every wave must be right.
"""

import gc
import itertools
import os
import random
import re
import signal
import time
import uuid
from collections import Counter, deque
from contextlib import suppress
from unittest import mock

from vllm_forks import Engine, connector, core_of, end_saves
from vllm_traffic import answer_of, differences, held_blocks, random_tokens, serve, with_logprobs

from p2pkv.testing.waiting import wait_for

REQUESTS = 40
PREFIXES = 8
PREFIX_TOKENS = 200
ANSWER_TOKENS = 70
SMALL_CACHE = {"num_gpu_blocks_override": 56, "max_model_len": 512, "max_num_seqs": 16}
"""It holds about five requests, and not all prefixes."""
TOKEN_S = 0.0002
"""Each computed token takes this much longer. The tiny model alone would be faster than a load."""
ABORTED_STATES = ("WAITING", "WAITING_FOR_REMOTE_KVS", "RUNNING", "PREEMPTED")
NAME = "busy-request-"
EVENTS_TIMEOUT_S = 600


def check_busy_engine(model, cluster, **arguments):
    where = {"cluster": cluster.name, "etcd_endpoints": list(cluster.etcd.endpoints)}
    shipped = connector(cluster) | {"kv_connector_extra_config": where}
    (node,), seeds = cluster, itertools.count()

    def serve_until(*wanted, pause=None):
        seen, deadline = Counter(), time.monotonic() + EVENTS_TIMEOUT_S
        while missing := [event for event in wanted if not seen[event]]:
            assert time.monotonic() < deadline, f"there were no {missing}, only {seen}"
            prompts = _prompts(next(seeds))
            try:
                answers, events = busy.do(_serve_wave, prompts, pause)
            finally:
                node.send(signal.SIGCONT)
            print(events)
            right = plain.do(serve, prompts, None, ANSWER_TOKENS).answers
            assert differences(answers, right, 0.01) == []
            lengths = [len(answer.tokens) for answer in answers if answer]
            assert lengths == [ANSWER_TOKENS] * (REQUESTS - events["aborts"])
            assert busy.do(held_blocks) == 0
            seen += events

    with (
        Engine(model, max_num_seqs=REQUESTS, kv_cache_memory_bytes=64 << 20) as plain,
        Engine(model, shipped, **SMALL_CACHE | arguments) as busy,
    ):
        aborts = [f"aborts in {state}" for state in ABORTED_STATES]
        serve_until("loaded_tokens", "answers after a preemption", "records", *aborts)
        serve_until("failures of the store", pause=node.pid)
        serve_until("loaded_tokens")  # Each wave has new prefixes, so the saves are back too.
        with suppress(TimeoutError):  # A thread may still work for a request that has ended.
            wait_for(lambda: not busy.do(_records))
        assert busy.do(_records) == set()
        assert not re.search(r"ERROR .* p2pkv: ", busy.log())


def _prompts(seed):
    chance = random.Random(seed)
    prefixes = [random_tokens(chance, PREFIX_TOKENS) for _ in range(PREFIXES)]
    return [
        prefixes[number % PREFIXES] + random_tokens(chance, chance.randrange(5, 60))
        for number in range(REQUESTS)
    ]


# -- in the engine's process


def _serve_wave(llm, prompts, pause):
    """Returns the answers and counts of events. It aborts one request in each state.

    The process ``pause`` is stopped after a third of the answers. The others must come without it.
    """
    engine, scheduler = llm.llm_engine, core_of(llm).scheduler
    names = [f"{NAME}{uuid.uuid4()}" for _ in prompts]
    before, events, outputs, preempted = _counters(llm), Counter(), {}, set()
    for name, prompt in zip(names, prompts, strict=True):
        engine.add_request(name, {"prompt_token_ids": prompt}, with_logprobs(ANSWER_TOKENS))
    with _slower_steps(scheduler):
        while engine.has_unfinished_requests():
            outputs |= {output.request_id: output for output in engine.step() if output.finished}
            for request in list(scheduler.requests.values()):
                name, state = request.request_id[: len(names[0])], request.status.name
                if request.num_preemptions:
                    preempted.add(name)
                if outputs and state in ABORTED_STATES and not events[f"aborts in {state}"]:
                    events.update(["aborts", f"aborts in {state}"], records=len(_records(llm)))
                    engine.abort_request([name])
            if pause and len(outputs) >= len(names) // 3:
                os.kill(pause, signal.SIGSTOP)
                pause = None
    end_saves(llm)
    events += _counters(llm) - before
    events["answers after a preemption"] = len(preempted & outputs.keys())
    for failure in ("lookups_unavailable", "load_failed_blocks", "save_failed_blocks"):
        events["failures of the store"] += events[failure]
    return [answer_of(outputs.get(name)) for name in names], events


def _slower_steps(scheduler):
    update = scheduler.update_from_output

    def late(step, *arguments, **keywords):
        time.sleep(max(0.001, TOKEN_S * step.total_num_scheduled_tokens))
        return update(step, *arguments, **keywords)

    return mock.patch.object(scheduler, "update_from_output", late)


def _counters(llm):
    ours = [metric for metric in llm.get_metrics() if metric.name.startswith("vllm:p2pkv_")]
    return Counter({metric.name.removeprefix("vllm:p2pkv_"): metric.value for metric in ours})


def _records(llm):
    """Returns the connector's classes that hold a request or its id, in the core or a worker."""

    def in_worker(_):
        from vllm.distributed.kv_transfer import get_kv_transfer_group

        return _holders(get_kv_transfer_group())

    core = core_of(llm)
    return _holders(core.scheduler.connector).union(*core.model_executor.collective_rpc(in_worker))


def _holders(root):
    """Walks through p2pkv's objects and their containers, so that it also finds a new record."""
    found, visited, stack = set(), {}, [(root, "")]
    while stack:
        item, holder = stack.pop()
        kind = type(item)
        is_ours = str(kind.__module__).startswith("p2pkv.")
        if kind.__module__ == "vllm.v1.request" or (kind is str and NAME in item):
            found.add(holder)
        elif id(item) not in visited and (
            is_ours or isinstance(item, dict | list | tuple | set | frozenset | deque)
        ):
            visited[id(item)] = item
            keys = list(item) if isinstance(item, dict) else []  # gc leaves out keys of text.
            holder = kind.__name__ if is_ours else holder
            stack += [(part, holder) for part in gc.get_referents(item) + keys]
    return found
