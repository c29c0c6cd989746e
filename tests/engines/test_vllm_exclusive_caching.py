"""Real engines beside a store that is as large as their own cache.

The conversations take more than either, so most hits of the store come from late saves. Each answer
is compared with that of an engine without any cache.
"""

import itertools
import multiprocessing.connection
import random
import re
import threading
import time
from collections import Counter
from contextlib import contextmanager
from unittest import mock

import pytest
import vllm_models
from clusters import Cluster
from keyside import NEW, key_file
from test_vllm_hybrid import FAMILIES
from vllm_forks import (
    BLOCK,
    Engine,
    clear_own_caches,
    connector,
    core_of,
    end_saves,
    greedy,
    stored_blocks,
    update,
)
from vllm_traffic import TOKENS, differences, held_blocks, random_tokens, serve

from p2pkv.commands import survey
from p2pkv.store.miss_ratio_curve import PRESENT

pytestmark = pytest.mark.timeout(1800)

BLOCKS = 128
BLOCK_BYTES = 32 << 10
PROMPTS, PROMPT_BLOCKS = 21, 8
"""Together they take 1.3 times the engine's cache."""
AT_ONCE = 3
FLUSHED = "most recent blocks are written back"
ENGINE = {"num_gpu_blocks_override": BLOCKS + 1, "max_model_len": 512}
TWO_RANKS = {
    "tensor_parallel_size": 2,
    "distributed_executor_backend": "mp",
}


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return vllm_models.tiny(tmp_path_factory.mktemp("old"))


@pytest.fixture(scope="module")
def new(tmp_path_factory):
    return vllm_models.tiny(tmp_path_factory.mktemp("new"), seed=1)


def prompts_of(seed):
    chance = random.Random(seed)
    return [random_tokens(chance, PROMPT_BLOCKS * BLOCK + 3) for _ in range(PROMPTS)]


def right_answers(model, prompts, tokens=TOKENS):
    with Engine(model, enable_prefix_caching=False, max_num_seqs=PROMPTS) as plain:
        return plain.do(serve, prompts, None, tokens).answers


@pytest.fixture(scope="module")
def right(old):
    return right_answers(old, prompts_of(0))


@contextmanager
def tight_store(etcd, times=1, nodes=1, **config):
    with Cluster(
        nodes, etcd=etcd, memory_limit_bytes=times * BLOCKS * BLOCK_BYTES, **config
    ) as cluster:
        yield cluster


def counters(llm):
    ours = [metric for metric in llm.get_metrics() if metric.name.startswith("vllm:p2pkv_")]
    names = (m.labels.get("state") or m.name.removeprefix("vllm:p2pkv_") for m in ours)
    return Counter(dict(zip(names, (metric.value for metric in ours), strict=True)))


def state(engine):
    """Returns the state of exclusive caching that the engine has logged last."""
    return re.findall(r"exclusive caching is \w+ \((\w+)\)", engine.log())[-1]


def ask_all(engines, right, *, rough=False, prompts=None):
    """Asks all prompts in turn, and returns the fraction of their blocks that was not computed.

    An LRU cache that is too small for them finds none. With ``rough``, some requests are preempted,
    and some are aborted while they load.
    """
    prompts, cached = prompts or prompts_of(0), 0
    for at, engine in zip(range(0, PROMPTS, AT_ONCE), itertools.cycle(engines)):
        some = slice(at, at + AT_ONCE)
        served = engine.do(serve, prompts[some], at if rough and at % 2 else None)
        assert differences(served.answers, right[some], 0.01) == []
        assert served.held_blocks == 0
        cached += sum(min(a.cached, PROMPT_BLOCKS * BLOCK) for a in served.answers if a)
    return cached / (PROMPTS * PROMPT_BLOCKS * BLOCK)


def settle(engine, right):
    """The engine learns that prompts return to it, and the store gets what the engine lacks."""
    for _ in range(3):
        ask_all([engine], right)


def sleep(llm):
    """A sleep keeps the memory of a CPU, so this overwrites the cache as a GPU may."""

    def overwrite(worker):
        for layer in worker.vllm_config.compilation_config.static_forward_context.values():
            layer.kv_cache.numpy().fill(1)

    llm.sleep(level=1)
    llm.wake_up()
    core_of(llm).model_executor.collective_rpc(overwrite)


def test_exclusive_caching_adds_the_stores_capacity_to_the_engines_unless_disabled(
    etcd, old, right
):
    for late_saves, wanted in ((True, 1), (False, 0)):
        with (
            tight_store(etcd) as cluster,
            Engine(old, connector(cluster, late_saves=late_saves), **ENGINE) as engine,
        ):
            settle(engine, right)
            assert ask_all([engine], right) == wanted
            seen = engine.do(counters)
            assert bool(seen["late_saved_blocks"]) == late_saves
            assert not seen["save_failed_blocks"]
            assert state(engine) == ("exclusive" if late_saves else "disabled")
            assert seen[state(engine)] >= 2 * PROMPTS


@pytest.mark.parametrize("arguments", [{}, TWO_RANKS], ids=["one_rank", "two_ranks"])
def test_outputs_stay_correct_through_preemptions_aborts_a_sleep_an_update_and_a_reset(
    etcd, old, new, right, arguments
):
    def goes_on_rightly(right):
        settle(engine, right)
        before = engine.do(counters)
        for _ in range(2):
            ask_all([engine], right, rough=True)
        seen = engine.do(counters) - before
        assert seen["late_saved_blocks"] > 0
        assert seen["loaded_blocks"] > 0

    of_new = right_answers(new, prompts_of(0))
    assert differences(of_new, right, 0.01)
    with (
        tight_store(etcd) as cluster,
        Engine(old, connector(cluster), **ENGINE | arguments) as engine,
    ):
        goes_on_rightly(right)
        engine.do(sleep)
        assert FLUSHED in engine.log()
        newest = engine.do(serve, prompts_of(0)[-AT_ONCE:]).answers
        assert [answer.cached for answer in newest] == [PROMPT_BLOCKS * BLOCK] * AT_ONCE
        assert differences(newest, right[-AT_ONCE:], 0.01) == []
        goes_on_rightly(right)
        # vLLM keeps the blocks of the old weights, and evicts them while it serves other prompts.
        engine.do(update, new)
        before = engine.do(counters)
        for prompt in prompts_of(1):
            engine.do(serve, [prompt])
        ask_all([engine], of_new)
        assert (engine.do(counters) - before)["loaded_blocks"] == 0
        assert engine.do(clear_own_caches)
        goes_on_rightly(of_new)
        assert engine.do(clear_own_caches)
        assert engine.log().count(FLUSHED) == 1


def missed_blocks(cluster):
    """Returns the misses in the node's miss ratio curve, from which ``p2pkv advise`` estimates."""
    (node,) = survey.observe(cluster.client_config()).nodes.values()
    curve = node.report.curve
    return (curve.asked - curve.found[PRESENT]) / BLOCK_BYTES


def test_a_new_block_is_saved_once_and_only_that_save_counts_as_a_miss(etcd, old, right):
    prompts, blocks = prompts_of(1), PROMPTS * PROMPT_BLOCKS
    with tight_store(etcd) as cluster, Engine(old, connector(cluster), **ENGINE) as engine:
        settle(engine, right)
        before, missed_before = engine.do(counters), missed_blocks(cluster)
        for prompt in prompts * 3:
            engine.do(serve, [prompt])
        seen = engine.do(counters) - before
        assert seen["exclusive"] == 3 * PROMPTS
        assert seen["saved_blocks"] == seen["late_saved_blocks"] > 2 * blocks
        assert missed_blocks(cluster) - missed_before == pytest.approx(blocks, rel=0.2)


def test_a_tenant_reaches_the_full_hit_rate_with_exclusive_caching(etcd, old, right, tmp_path):
    with tight_store(etcd, key_file=key_file(tmp_path / "key", NEW)) as cluster:
        ours = connector(cluster, key_file=str(cluster.add_tenant("ours")))
        with Engine(old, ours, **ENGINE) as engine:
            settle(engine, right)
            assert ask_all([engine], right) == 1


def test_two_copies_in_twice_the_memory_reach_nearly_the_full_hit_rate(etcd, old, right):
    """Only a block's primary knows that it is redundant, so a full backup may evict a needed block
    instead. Inclusive caching would find no block at all."""
    with (
        tight_store(etcd, nodes=2, replication_factor=2) as cluster,
        Engine(old, connector(cluster), **ENGINE) as engine,
    ):
        settle(engine, right)
        assert ask_all([engine], right) > 0.9
        assert state(engine) == "exclusive"


def test_a_disk_gets_each_prompt_whole_and_once(etcd, old, right, tmp_path):
    with (
        tight_store(etcd, disk_path=str(tmp_path), disk_limit=256 << 20) as cluster,
        Engine(old, connector(cluster), **ENGINE) as engine,
    ):
        settle(engine, right)
        assert state(engine) == "exclusive"
        assert engine.do(clear_own_caches)
        assert ask_all([engine], right) == 1
        with cluster.client() as kv:
            (node,) = kv.stats().values()
        assert node.figures["disk_recomputed_total"] > 0
        assert (
            node.figures["disk_written_bytes_total"] < 1.2 * PROMPTS * PROMPT_BLOCKS * BLOCK_BYTES
        )


def serve_with_events(llm, prompts):
    """Returns the blocks of the store that routers were told of, with 1 for each that has come."""
    scheduler, told = core_of(llm).scheduler, Counter()

    def publish(batch):
        for event in batch.events:
            if getattr(event, "medium", None) == "STORAGE":
                told.update(dict.fromkeys(event.block_hashes, 1 if "Stored" in repr(event) else -1))

    with mock.patch.object(scheduler.kv_event_publisher, "publish", publish):
        for prompt in prompts:
            serve(llm, [prompt])
            scheduler.connector._events._watcher.look()
    return told


def test_kv_events_list_written_back_blocks_as_stored(etcd, old):
    events = {"enable_kv_cache_events": True, "publisher": "null"}
    with (
        tight_store(etcd) as cluster,
        Engine(
            old, connector(cluster, events_medium="STORAGE"), kv_events_config=events, **ENGINE
        ) as engine,
    ):
        engine.do(lambda llm: core_of(llm).scheduler.connector._events.close())
        engine.do(lambda llm: core_of(llm).scheduler.connector._events._watcher._closed.clear())
        told = engine.do(serve_with_events, prompts_of(0) * 4)
        assert engine.do(counters)["late_saved_blocks"] > 0
        in_store = {int(name[-16:], 16) for name in stored_blocks(cluster)}
        assert in_store <= {block for block, count in told.items() if count == 1}


def serve_for_others(llm, prompt, retains):
    """Serves a prompt that a decode engine will go on with, or whose blocks are to be pinned."""
    ours = core_of(llm).scheduler.connector
    sampling = greedy(1)
    if not retains:
        sampling.extra_args = {"kv_transfer_params": {"do_remote_decode": True}}
    with mock.patch.object(ours._retention, "retains", return_value=retains):
        llm.generate([{"prompt_token_ids": prompt}], sampling, use_tqdm=False)
    end_saves(llm)
    assert ours._cache.offer_pool.idle(60)


@pytest.mark.parametrize("retains", [False, True], ids=["handover", "retained"])
def test_a_handed_over_or_retained_prompt_is_stored_whole_although_the_engine_caches_it(
    etcd, old, right, retains
):
    with (
        tight_store(etcd) as cluster,
        Engine(old, connector(cluster), **ENGINE) as engine,
        Engine(old, connector(cluster), **ENGINE) as other,
    ):
        settle(engine, right)
        needed, redundant, *later = prompts_of(1)[:6]
        # The store evicts its older redundant blocks first, and then those of both prompts.
        for prompt in (*prompts_of(2)[:8], needed, redundant, *later[:2]):
            engine.do(serve, [prompt])
        before = stored_blocks(cluster)
        engine.do(serve_for_others, needed, retains)
        assert len(stored_blocks(cluster) - before) == PROMPT_BLOCKS
        for prompt in (needed, *later[2:]):
            engine.do(serve, [prompt])
        found = [other.do(serve, [prompt]).answers[0].cached for prompt in (needed, redundant)]
        assert found == [PROMPT_BLOCKS * BLOCK, 0]


def free_blocks(llm):
    pool = core_of(llm).scheduler.kv_cache_manager.block_pool
    return [(b.block_id, b.block_hash) for b in pool.free_block_queue.get_all_free_blocks()]


def test_write_backs_preserve_vllms_eviction_order(etcd, old, right):
    with tight_store(etcd) as cluster, Engine(old, connector(cluster), **ENGINE) as engine:
        settle(engine, right)
        saved_before = engine.do(counters)["late_saved_blocks"]
        for prompt in prompts_of(1)[:6]:
            before = engine.do(free_blocks)
            engine.do(serve, [prompt])
            after = [block for block in engine.do(free_blocks) if block[1] and block in before]
            assert after == before[len(before) - len(after) :]
        assert engine.do(counters)["late_saved_blocks"] > saved_before


def serve_with_stuck_late_saves(llm, prompts):
    """Returns the answers, and how often vLLM has preempted a request.

    A late save goes on only when no request runs, as if the store were very slow. It also counts as
    slow at once. On a fast machine, the requests would otherwise end before it does, and the
    waiting requests might evict no unsaved block.
    """
    from p2pkv.adapters.vllm.scheduler.exclusive import write_backs
    from p2pkv.adapters.worker.saves import Saver

    scheduler, write_back = core_of(llm).scheduler, Saver._write_back

    def stuck(*arguments):
        while scheduler.running:
            time.sleep(0.001)
        write_back(*arguments)

    with (
        mock.patch.object(Saver, "_write_back", stuck),
        mock.patch.object(write_backs, "is_slow", return_value=True),
        mock.patch.object(scheduler, "_preempt_request", wraps=scheduler._preempt_request) as spy,
    ):
        answers = serve(llm, prompts, tokens=40).answers
        end_saves(llm)
    return answers, spy.call_count


def test_blocks_evicted_before_their_write_back_are_counted_and_not_saved(etcd, old, right):
    others = prompts_of(1)[:12]
    with (
        tight_store(etcd) as cluster,
        Engine(old, connector(cluster), **ENGINE | {"max_num_seqs": len(others)}) as engine,
    ):
        settle(engine, right)
        answers, preemptions = engine.do(serve_with_stuck_late_saves, others)
        assert all(len(answer.tokens) == 40 for answer in answers)
        assert preemptions == 0
        assert engine.do(held_blocks) == 0
        ask_all([engine], right)
        assert engine.do(counters)["late_dropped_blocks"] > 0
        settle(engine, right)
        assert ask_all([engine], right) == 1


def redundant_evictions(cluster):
    with cluster.client() as kv:
        return sum(node.figures["redundant_evicted_bytes_total"] for node in kv.stats().values())


def test_a_full_store_stays_inclusive_without_capacity_misses(etcd, old, right):
    with tight_store(etcd, times=2) as cluster, Engine(old, connector(cluster), **ENGINE) as engine:
        with cluster.client() as kv:
            for number in range(3 * BLOCKS):
                kv.put(f"other{number}", bytes(BLOCK_BYTES))
        settle(engine, right)
        assert state(engine) == "no_misses"
        assert engine.do(counters)["saved_blocks"] == PROMPTS * PROMPT_BLOCKS
        assert redundant_evictions(cluster) == 0


def test_a_large_store_stays_inclusive_and_each_block_is_saved_once(etcd, old, right):
    with tight_store(etcd, times=4) as cluster, Engine(old, connector(cluster), **ENGINE) as engine:
        with cluster.client() as kv:
            for number in range(5 * BLOCKS):
                kv.put(f"other{number}", bytes(BLOCK_BYTES))
        settle(engine, right)
        assert engine.do(counters)["saved_blocks"] == PROMPTS * PROMPT_BLOCKS
        assert redundant_evictions(cluster) == 0


def test_engines_between_which_prompts_move_find_each_others_blocks(etcd, old, right):
    with (
        tight_store(etcd, times=2) as cluster,
        Engine(old, connector(cluster), **ENGINE) as one,
        Engine(old, connector(cluster), **ENGINE) as other,
    ):
        with cluster.client() as kv:
            for number in range(3 * BLOCKS):
                kv.put(f"other{number}", bytes(BLOCK_BYTES))
        for seed in range(3):
            prompts = prompts_of(seed)
            answers = right_answers(old, prompts) if seed else right
            assert ask_all([one, other], answers, prompts=prompts) == 0
            assert ask_all([other, one], answers, prompts=prompts) == 1
        assert redundant_evictions(cluster) == 0


def test_an_engine_survives_its_nodes_death_and_resumes_write_backs_after_the_restart(
    etcd, old, right
):
    impatient = {"cache": {"lookup_timeout_s": 2, "compute_bytes_per_s": 0, "open_last_s": 1}}
    with (
        tight_store(etcd) as cluster,
        Engine(old, connector(cluster, **impatient), **ENGINE) as engine,
    ):
        settle(engine, right)
        cluster["n0"].kill()
        ask_all([engine], right)
        cluster["n0"].start()
        deadline = time.monotonic() + 600
        while ask_all([engine], right) < 1:
            assert time.monotonic() < deadline


def test_a_prefill_engine_writes_nothing_back(etcd, old):
    with tight_store(etcd) as cluster, Engine(old, connector(cluster), **ENGINE) as engine:
        for prompt in prompts_of(0) * 3:
            engine.do(serve_for_others, prompt, False)
        assert state(engine) == "no_misses"
        assert not engine.do(counters)["late_saved_blocks"]


# -- a saturated engine


LONG_OUTPUT = 2 * BLOCK - 4
"""With shorter outputs, requests would end before the next ones have filled the cache."""


@pytest.mark.parametrize("arguments", [{}, TWO_RANKS], ids=["one_rank", "two_ranks"])
def test_a_saturated_engine_keeps_most_prompts(etcd, old, right, arguments):
    arguments = ENGINE | arguments | {"max_num_seqs": 14}  # These would hold the whole cache.
    right_long = right_answers(old, prompts_of(0), LONG_OUTPUT)
    with tight_store(etcd) as cluster, Engine(old, connector(cluster), **arguments) as engine:
        settle(engine, right)
        assert state(engine) == "exclusive"
        for seed in (None, 1, 2):
            served = engine.do(serve, prompts_of(0) * 2, seed, LONG_OUTPUT)
            assert differences(served.answers, right_long * 2, 0.01) == []
            assert served.held_blocks == 0
            if seed is None:
                cached = sum(answer.cached for answer in served.answers[PROMPTS:])
                assert cached > 0.6 * PROMPTS * PROMPT_BLOCKS * BLOCK


def test_a_stalled_node_makes_caching_inclusive_and_stalls_no_request(etcd, old, right):
    hasty = {"lookup_timeout_s": 1, "transfer_timeout_s": 2, "compute_bytes_per_s": 0}
    with (
        tight_store(etcd) as cluster,
        Engine(old, connector(cluster, cache=hasty, path="tcp"), **ENGINE) as engine,
    ):
        settle(engine, right)
        assert state(engine) == "exclusive"
        cluster["n0"].pause()
        try:
            ask_all([engine], right)
        finally:
            cluster["n0"].resume()
        assert state(engine) in ("backoff", "no_node")


# -- the waiting queue


def add(llm, prompt, tokens=1, priority=0):
    """Returns the scheduler's request."""
    name, asked = f"r{time.monotonic_ns()}", {"prompt_token_ids": prompt}
    llm.llm_engine.add_request(name, asked, greedy(tokens), priority=priority)
    return next(reversed(core_of(llm).scheduler.requests.values()))


def step_until(llm, condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        llm.llm_engine.step()


def drain(llm):
    step_until(llm, lambda: not llm.llm_engine.has_unfinished_requests())
    end_saves(llm)


def pass_a_lookup_and_a_load(llm, stored):
    from p2pkv.adapters.blocks.lookups import Lookups
    from p2pkv.adapters.worker.worker import ConnectorWorker

    with mock.patch.object(ConnectorWorker, "take_finished", return_value={}):
        loading, sharing = add(llm, stored), add(llm, stored)
        step_until(llm, lambda: "REMOTE_KVS" in loading.status.name)
        with mock.patch.object(Lookups, "at_turn", return_value=None):
            looked_up, last = add(llm, prompts_of(1)[0]), add(llm, [2, 3])
            step_until(llm, last.is_finished)
        assert sharing.status.name == looked_up.status.name == "WAITING"
    drain(llm)


class NotIterable(dict):
    def __iter__(self):
        raise AssertionError("a step visits all requests")

    values = items = __iter__


def queue_behind_a_write_back(llm, by_priority):
    from p2pkv.adapters.vllm.connector import _our_connectors
    from p2pkv.adapters.vllm.scheduler.exclusive import write_backs
    from p2pkv.adapters.worker.saves import Saver

    scheduler, chance = core_of(llm).scheduler, random.Random(2)
    manager, ours = scheduler.kv_cache_manager, next(_our_connectors(scheduler.connector))
    may_end, write_back = threading.Event(), Saver._write_back
    running = add(llm, [4, 5], tokens=2 * BLOCK + 8, priority=by_priority * 2)
    step_until(llm, lambda: running.num_output_tokens)
    with (
        mock.patch.object(Saver, "_write_back", lambda *a: may_end.wait(120) and write_back(*a)),
        mock.patch.object(write_backs, "is_slow", return_value=False),
        mock.patch.object(manager, "get_computed_blocks", wraps=manager.get_computed_blocks) as spy,
    ):
        short = [add(llm, [6, 7], priority=1)] if by_priority else []
        long = add(llm, random_tokens(chance, BLOCKS // 3 * BLOCK))
        short += [add(llm, random_tokens(chance, 5), priority=by_priority) for _ in range(20)]
        ours._scheduler._tracked = NotIterable(ours._scheduler._tracked)
        try:
            step_until(llm, running.is_finished)
        finally:
            may_end.set()
        assert running.num_preemptions == 0
        assert {request.status.name for request in (long, *short)} == {"WAITING"}
        assert {call.args[0] for call in spy.call_args_list} == {long}
        step_until(llm, lambda: any(request.is_finished() for request in short))
        assert long.is_finished()
    drain(llm)


@pytest.mark.parametrize("policy", ["fcfs", "priority"])
def test_only_a_write_back_stops_the_queue_and_running_requests_go_on(etcd, old, right, policy):
    arguments = ENGINE | {"max_model_len": 2048, "scheduling_policy": policy}
    with tight_store(etcd) as cluster:
        transfer = connector(cluster, lookup_wait_s=60)
        if policy == "priority":  # One engine covers both variations.
            members = {"connectors": [transfer]}
            transfer = transfer | {
                "kv_connector": "MultiConnector",
                "kv_connector_extra_config": members,
            }
        with Engine(old, transfer, **arguments) as engine:
            settle(engine, right)
            assert state(engine) == "exclusive"
            engine.do(pass_a_lookup_and_a_load, prompts_of(0)[0])
            engine.do(queue_behind_a_write_back, int(policy == "priority"))
            assert engine.do(held_blocks) == 0


def preempt_and_evict(llm, prompt, writes_back):
    """Preempts a new request. vLLM then evicts its blocks, and the node its redundant ones."""
    scheduler, request = core_of(llm).scheduler, add(llm, prompt, tokens=BLOCK - 8)
    manager, ours = scheduler.kv_cache_manager, scheduler.connector
    step_until(llm, lambda: request.num_output_tokens)
    (blocks,) = manager.get_block_ids(request.request_id)
    order = ours._scheduler.caching
    with (
        mock.patch.object(manager, "allocate_slots", return_value=None),
        mock.patch.object(order, "preempting", wraps=order.preempting if writes_back else None),
    ):
        step_until(llm, lambda: request.num_preemptions and not ours._scheduler.busy)
    manager.evict_blocks(set(blocks))
    for number in range(2 * PROMPT_BLOCKS):  # A full node evicts redundant blocks first.
        ours._cache.client.put(f"{request.request_id}/{number}", bytes(BLOCK_BYTES))
    ours._scheduler._tracked[request.request_id].progress.lookups.forget_results()
    drain(llm)


@pytest.mark.parametrize(("writes_back", "wanted"), [(True, "exclusive"), (False, "no_gain")])
def test_preemptions_turn_exclusive_caching_off_only_if_they_lose_blocks(
    etcd, old, right, writes_back, wanted
):
    with tight_store(etcd) as cluster, Engine(old, connector(cluster), **ENGINE) as engine:
        settle(engine, right)
        assert state(engine) == "exclusive"
        for prompt in prompts_of(1) + prompts_of(2)[:8]:
            engine.do(preempt_and_evict, prompt, writes_back)
        assert state(engine) == wanted


# -- a stop and a sleep


def blocks_found(engine, prompts):
    """Saves nothing, so that one prompt does not evict the next."""

    def ask(llm):
        sampling = greedy(1)
        sampling.extra_args = {"kv_transfer_params": {"max_offload_tokens": 0}}
        asked = [{"prompt_token_ids": prompt} for prompt in prompts]
        return [o.num_cached_tokens // BLOCK for o in llm.generate(asked, sampling, use_tqdm=False)]

    return engine.do(ask)


@pytest.mark.parametrize("is_tenant", [False, True], ids=["node", "quota"])
def test_a_sleep_leaves_the_newest_prompts_in_a_store_of_half_the_cache(
    etcd, old, right, tmp_path, is_tenant
):
    keyed = {"key_file": key_file(tmp_path / "key", NEW)} if is_tenant else {}
    with tight_store(etcd, times=2 if is_tenant else 1, **keyed) as cluster:
        quota = {"memory_max": 0.5}
        options = {"key_file": str(cluster.add_tenant("ours", **quota))} if is_tenant else {}
        twice = ENGINE | {"num_gpu_blocks_override": 2 * BLOCKS + 1}
        prompts = (prompts_of(0) + prompts_of(1))[:38]
        with Engine(old, connector(cluster, **options), **twice) as engine:
            for prompt in prompts * 2:
                engine.do(serve, [prompt], None, 1)
            assert state(engine) == "exclusive"
            engine.do(sleep)
            found = blocks_found(engine, prompts[::-1])
    assert found[:11] == [PROMPT_BLOCKS] * 11


@pytest.mark.parametrize("arguments", [{}, TWO_RANKS], ids=["alone", "two_ranks"])
def test_older_prompts_do_not_evict_newer_ones_if_less_fits_than_estimated(
    etcd, old, right, arguments
):
    with (
        tight_store(etcd) as cluster,
        Engine(old, connector(cluster), **ENGINE | arguments) as engine,
        cluster.client() as kv,
    ):
        settle(engine, right)
        for number in range(BLOCKS // 2):
            kv.put(f"pinned{number}", bytes(BLOCK_BYTES), soft_pin=True)
        engine.do(sleep)
        assert "the store is full" in engine.log()
        assert blocks_found(engine, prompts_of(0)[-AT_ONCE:]) == [PROMPT_BLOCKS] * AT_ONCE


def test_a_sleep_does_not_wait_for_a_stalled_node(etcd, old, right):
    """The transfers' own timeout is longer than this test may take."""
    patient = {"lookup_timeout_s": 60, "transfer_timeout_s": 3600, "compute_bytes_per_s": 0}
    with (
        tight_store(etcd) as cluster,
        Engine(old, connector(cluster, cache=patient), **ENGINE) as engine,
    ):
        settle(engine, right)
        cluster["n0"].pause()
        try:
            engine.do(sleep)
        finally:
            cluster["n0"].resume()
        assert "the final write-back stopped early" in engine.log()
        ask_all([engine], right)


def serve_and_stop(llm, prompts):
    for prompt in prompts:
        llm.generate([{"prompt_token_ids": prompt}], greedy(12), use_tqdm=False)
    (core,) = [child for child in multiprocessing.active_children() if "EngineCore" in child.name]
    core.terminate()
    assert multiprocessing.connection.wait([core.sentinel], 300)


def test_a_graceful_stop_leaves_the_newest_prompts_to_the_successor(etcd, old, right):
    server = ENGINE | {
        "shutdown_timeout": 300,
        "variables": {"VLLM_ENABLE_V1_MULTIPROCESSING": "1"},
    }
    with tight_store(etcd) as cluster:
        with Engine(old, connector(cluster), **server) as engine:
            engine.do(serve_and_stop, prompts_of(0) * 3)
            assert state(engine) == "exclusive"
            assert FLUSHED in engine.log()
        with Engine(old, connector(cluster), **ENGINE) as successor:
            answers = successor.do(serve, prompts_of(0)[-12:]).answers
    assert [answer.cached for answer in answers] == [PROMPT_BLOCKS * BLOCK] * 12
    assert differences(answers, right[-12:], 0.01) == []


# -- hybrid models


def sizes_of(llm):
    ours = core_of(llm).scheduler.connector._scheduler
    return (
        ours._context.layers.block_tokens,
        ours.caching._toucher.cache_bytes,
        ours.caching.policy._cache,
    )


@pytest.mark.parametrize(
    "name", ["Gemma 3", "Gemma 4, two block sizes", "Nemotron-H", "Qwen3.5, fine hashes"]
)
def test_exclusive_caching_gives_a_hybrid_model_hits_and_correct_outputs(etcd, tmp_path, name):
    """The prompts share their start, and take 1.2 times the cache without windows and states."""
    family, chance = FAMILIES[name], random.Random(0)
    model = vllm_models.tiny(
        tmp_path, family.kind, **family.fields, max_position_embeddings=1 << 14
    )
    arguments = family.arguments | {"num_gpu_blocks_override": 2 * BLOCKS + 1}
    arguments["max_model_len"] = 1 << 14 if "Qwen" in name else 2048
    with tight_store(etcd) as cluster, Engine(model, connector(cluster), **arguments) as engine:
        block, cache_bytes, cache_tokens = engine.do(sizes_of)
    start, own = random_tokens(chance, 2 * block), min(20, 12_000 // block) * block + 40
    prompts = [start + random_tokens(chance, own) for _ in range(int(1.2 * cache_tokens / own))]
    with (
        Cluster(1, etcd=etcd, memory_limit_bytes=cache_bytes) as cluster,
        Engine(model, connector(cluster), **arguments) as engine,
    ):
        right, *later = (
            [engine.do(serve, [prompt], seed).answers[0] for prompt in prompts]
            for seed in (None, None, None, None, 1)
        )
        assert engine.do(counters)["late_saved_blocks"] > 0
        assert engine.do(held_blocks) == 0
    assert [differences(answers, right, family.tolerance) for answers in later] == [[]] * 4
    assert sum(answer.cached for answer in later[2]) > 0.8 * sum(map(len, prompts))
