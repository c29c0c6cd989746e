"""Real engines whose loads go into blocks that still await their write-back.

The prompts are long, and together they nearly fill cache and store.
"""

import os
import random
import signal
from unittest import mock

import pytest
from test_vllm_exclusive_caching import (
    BLOCKS,
    TWO_RANKS,
    add,
    counters,
    drain,
    old,  # noqa: F401
    right_answers,
    state,
    step_until,
    tight_store,
)
from vllm_forks import BLOCK, Engine, connector, core_of, end_saves
from vllm_traffic import differences, held_blocks, random_tokens, serve

pytestmark = pytest.mark.timeout(1800)

PROMPTS, PROMPT_BLOCKS = 8, 29
WHOLE = PROMPT_BLOCKS * BLOCK
ENGINE = {"num_gpu_blocks_override": BLOCKS + 1, "max_model_len": 1024}
_CHANCE = random.Random(0)
LONG = [random_tokens(_CHANCE, WHOLE + 3) for _ in range(PROMPTS)]


@pytest.fixture(scope="module")
def right(old):  # noqa: F811
    return right_answers(old, LONG)


def hits(engine, right, order=range(PROMPTS)):
    """Asks the prompts one at a time, and returns the cached tokens of each."""
    answers = [engine.do(serve, [LONG[at]]).answers[0] for at in order]
    assert differences(answers, [right[at] for at in order], 0.01) == []
    return [answer.cached for answer in answers]


def settle(engine, right):
    for _ in range(3):
        hits(engine, right)
    assert state(engine) == "exclusive"


def never_back_off(llm):
    """On a loaded machine, any write-back may take long enough for a backoff."""
    from p2pkv.adapters.vllm.scheduler.exclusive import write_backs

    write_backs.is_slow = lambda elapsed_s, prefill_s: False


@pytest.fixture
def engine(etcd, old, right, request):  # noqa: F811
    arguments = ENGINE | getattr(request, "param", {})
    with tight_store(etcd) as cluster, Engine(old, connector(cluster), **arguments) as engine:
        engine.do(never_back_off)
        settle(engine, right)
        yield engine
        assert engine.do(held_blocks) == 0


def turn_swaps_off(llm):
    core_of(llm).scheduler.connector._scheduler.caching._swaps.suits = lambda blocks: False


@pytest.mark.parametrize("engine", [{}, TWO_RANKS], ids=["one_rank", "two_ranks"], indirect=True)
def test_swaps_let_long_prompts_fill_both_caches(engine, right):
    assert hits(engine, right) == [WHOLE] * PROMPTS
    assert not engine.do(counters)["late_dropped_blocks"]
    engine.do(turn_swaps_off)
    hits(engine, right)
    assert sum(hits(engine, right)) < WHOLE * PROMPTS


def abort_a_swap(llm, has_arrived):
    from p2pkv.adapters.worker.worker import ConnectorWorker

    scheduler = core_of(llm).scheduler
    with mock.patch.object(ConnectorWorker, "take_finished", return_value={}):
        request = add(llm, LONG[0])
        step_until(llm, lambda: "REMOTE_KVS" in request.status.name)
    if has_arrived:  # It then waits for a place in the batch.
        with mock.patch.object(scheduler, "max_num_running_reqs", 0):
            step_until(llm, lambda: scheduler.finished_recving_kv_req_ids)
    assert request.request_id in scheduler.connector._scheduler.caching._swaps._only_copies
    llm.llm_engine.abort_request([request.request_id.rpartition("-")[0] or request.request_id])
    assert request.is_finished()
    end_saves(llm)


@pytest.mark.parametrize("has_arrived", [False, True])
def test_an_abort_during_a_swap_loses_no_prompt(engine, right, has_arrived):
    engine.do(abort_a_swap, has_arrived)
    assert hits(engine, right, [*range(1, PROMPTS), 0]) == [WHOLE] * PROMPTS


def fail_the_second_slice(llm):
    from p2pkv.adapters.worker.loads import Loader

    load, slices = Loader._load_part, []

    def load_or_fail(loader, part, queued):
        slices.append(part)
        return 0 if len(slices) > 1 else load(loader, part, queued)

    with mock.patch.object(Loader, "_load_part", load_or_fail):
        answers = serve(llm, LONG[:1]).answers
    assert len(slices) == 2
    return answers


def test_a_swap_whose_load_fails_still_writes_all_blocks_back(engine, right):
    assert differences(engine.do(fail_the_second_slice), right[:1], 0.01) == []
    seen = engine.do(counters)
    assert 0 < seen["load_failed_blocks"] < PROMPT_BLOCKS
    assert not seen["save_failed_blocks"] + seen["late_dropped_blocks"]
    assert state(engine) == "exclusive"


def signal_the_node_after_a_slice(llm, pid, number):
    from p2pkv.adapters.worker.loads import Loader

    load, slices = Loader._load_part, []

    def load_and_signal(loader, part, queued):
        slices.append(loaded := load(loader, part, queued))
        if len(slices) == 1:
            os.kill(pid, number)
        return loaded

    with mock.patch.object(Loader, "_load_part", load_and_signal):
        answers = serve(llm, LONG[:1]).answers
    assert len(slices) > 1
    return answers


@pytest.mark.parametrize("dies", [False, True])
def test_a_node_that_stalls_or_dies_during_a_swap_hangs_no_request(etcd, old, right, dies):  # noqa: F811
    hasty = {"lookup_timeout_s": 1, "transfer_timeout_s": 2, "compute_bytes_per_s": 0}
    with (
        tight_store(etcd) as cluster,
        Engine(old, connector(cluster, cache=hasty), **ENGINE) as engine,
    ):
        engine.do(never_back_off)
        settle(engine, right)
        node, number = cluster["n0"], signal.SIGKILL if dies else signal.SIGSTOP
        try:
            answers = engine.do(signal_the_node_after_a_slice, node.pid, number)
        finally:
            if dies:
                node.wait()
                node.start()
                cluster.wait_settled()
            else:
                node.resume()
        assert differences(answers, right[:1], 0.01) == []
        assert engine.do(counters)["save_failed_blocks"] > 0
        assert engine.do(held_blocks) == 0
        hits(engine, right)


def test_requests_that_need_a_swaps_blocks_wait_for_it(engine, right):
    """The second shares only the start of the load, and the others are what the swap replaces."""
    fork = LONG[0][: 4 * BLOCK] + LONG[1][4 * BLOCK : 6 * BLOCK]
    before = engine.do(counters)
    answers = engine.do(serve, [LONG[0], fork, LONG[3]]).answers
    assert [answer.cached for answer in answers] == [WHOLE, 4 * BLOCK, WHOLE]
    assert differences([answers[0], answers[2]], [right[0], right[3]], 0.01) == []
    assert not (engine.do(counters) - before)["load_failed_blocks"]


def change_the_fingerprint_after_the_allocation(llm):
    from msgspec.structs import replace

    ours = core_of(llm).scheduler.connector._scheduler
    plan, plans = ours.plan, []

    def move_and_plan(*arguments, **keywords):
        if ours.caching._swaps._unsent:
            ours.move_to(replace(ours._context.keys.fingerprint, model="other"))
            plans.append(plan(*arguments, **keywords))
            return plans[-1]
        return plan(*arguments, **keywords)

    with mock.patch.object(ours, "plan", move_and_plan):
        add(llm, LONG[0])
        drain(llm)
    return [load.swap for each in plans for load in each.loads]


def test_a_swap_writes_nothing_back_under_a_later_fingerprint(engine):
    assert engine.do(change_the_fingerprint_after_the_allocation) == [None]
