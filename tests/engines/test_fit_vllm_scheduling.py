"""The connector under vLLM's own schedulers, of any supported version, with its default options.

As in test_fit_vllm.py, the worker never runs the model.
"""

import pytest
import seeds
import vllm_forks
import vllm_late_steps
import vllm_models
from clusters import Cluster
from vllm_forks import BLOCK, WHOLE, clear_own_caches, connector, core_of, end_saves, greedy, prompt

from p2pkv.engine_fit.versions import version_of

pytestmark = pytest.mark.timeout(900)

BLOCKS = 64


def start(model, transfer, **arguments):
    usual = {
        "worker_cls": "vllm_stand_ins.WorkerWithoutKernels",
        "num_gpu_blocks_override": BLOCKS,
        "max_num_seqs": 8,
    }
    return vllm_forks.Engine(model, transfer, **usual | arguments)


@pytest.fixture(scope="module")
def cluster(etcd):
    with Cluster(1, etcd=etcd, memory_limit_bytes=256 << 20, prefault=True) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def _empty_store(cluster):
    with cluster.client() as kv:
        kv.delete_range("kv:")


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return vllm_models.tiny(tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def engine(model, cluster):
    with start(model, connector(cluster)) as engine:
        yield engine


def held_blocks(llm):
    pool = core_of(llm).scheduler.kv_cache_manager.block_pool
    return pool.num_gpu_blocks - 1 - pool.get_num_free_blocks()


def test_a_prompt_of_half_the_cache_is_saved_whole(engine):
    right = engine.ask(prompt(tokens=1000)).tokens
    assert engine.ask(prompt(tokens=1000)) == (right, 1000 // BLOCK * BLOCK)


def test_samples_of_one_prompt_share_its_loaded_blocks(engine):
    def most_blocks(llm):
        from vllm import SamplingParams

        wanted = SamplingParams(n=8, max_tokens=4, ignore_eos=True, detokenize=False)
        llm.llm_engine.add_request("samples", prompt(), wanted)
        most = cached = 0
        while llm.llm_engine.has_unfinished_requests():
            cached = max([cached, *(out.num_cached_tokens for out in llm.llm_engine.step())])
            most = max(most, held_blocks(llm))
        return most, cached

    engine.ask(prompt())
    assert engine.do(clear_own_caches)
    most, cached = engine.do(most_blocks)
    assert cached == WHOLE
    assert most <= WHOLE // BLOCK + 8


@pytest.mark.parametrize("policy", ["fcfs", "priority"])
def test_loads_that_fill_the_cache_and_fail_are_recomputed(tmp_path, cluster, policy):
    """Computing sliding windows takes twice the blocks of loading them."""

    def serve(llm, documents, urgent):
        scheduler, tokens, empty_steps = core_of(llm).scheduler, {}, 0
        for name, document in enumerate(documents):
            llm.llm_engine.add_request(str(name), document, greedy(8), priority=1)
        while held_blocks(llm) < 0.8 * BLOCKS:
            llm.llm_engine.step()
        # With priorities, its load is queued before the failed requests, and needs their blocks.
        llm.llm_engine.add_request("urgent", urgent, greedy(8), priority=0)
        while llm.llm_engine.has_unfinished_requests():
            for out in llm.llm_engine.step():
                tokens[out.request_id] = list(out.outputs[0].token_ids), out.num_cached_tokens
            empty_steps = 0 if scheduler.running else empty_steps + 1
            assert empty_steps < 20_000, "the engine hangs"
        end_saves(llm)
        return [tokens[name] for name in sorted(tokens)], held_blocks(llm)

    model = vllm_models.tiny(tmp_path, "Ministral", head_dim=32, **vllm_models.SLIDING)
    documents, urgent = [prompt(n, 820) for n in range(2)], prompt(9, 820)
    transfer = connector(cluster, lookup_wait_s=60)
    with start(model, transfer, max_model_len=896, scheduling_policy=policy) as engine:
        right = [(engine.ask(document).tokens, 0) for document in documents]
        vllm_forks.replace_values(cluster, lambda value: value[:-8], vllm_forks.stored(cluster))
        right.append((engine.ask(urgent).tokens, 800))
        assert engine.do(clear_own_caches)
        assert engine.do(serve, documents, urgent) == (right, 0)


INTERRUPTIONS = {
    "a sleep that keeps": lambda llm: (llm.sleep(level=1, mode="keep"), llm.wake_up()),
    "a sleep that aborts": lambda llm: (llm.sleep(level=1, mode="abort"), llm.wake_up()),
    "a forced reset": lambda llm: llm.reset_prefix_cache(reset_running_requests=True),
}


@pytest.mark.parametrize("reported", [False, True], ids=["loading", "loaded"])
@pytest.mark.parametrize("name", INTERRUPTIONS)
def test_the_cache_is_cleared_while_requests_wait_with_hits(engine, name, reported):
    def interrupted(llm, interrupt):
        scheduler, tokens = core_of(llm).scheduler, {}
        names = [llm.llm_engine.add_request(str(n), prompt(n), greedy(8)) for n in range(3)]
        while not (scheduler.finished_recving_kv_req_ids if reported else held_blocks(llm)):
            llm.llm_engine.step()
        interrupt(llm)
        assert held_blocks(llm) == 0
        if "aborts" in name:
            llm.llm_engine.abort_request(names, internal=True)
        while llm.llm_engine.has_unfinished_requests():
            for out in llm.llm_engine.step():
                tokens[out.request_id] = list(out.outputs[0].token_ids), out.num_cached_tokens
        end_saves(llm)
        return [tokens[key] for key in sorted(tokens)], held_blocks(llm), len(scheduler.requests)

    right = [(engine.ask(prompt(n)).tokens, WHOLE) for n in range(3)]
    assert engine.do(clear_own_caches)
    answers = engine.do(interrupted, INTERRUPTIONS[name])
    assert answers == ([] if "aborts" in name else right, 0, 0)


@pytest.mark.parametrize("scratch", ["ring", "replayed"])
def test_scratch_groups_are_neither_loaded_nor_saved_and_do_not_shorten_hits(
    model, cluster, scratch
):
    def watch(llm):
        """Notes the blocks of every plan, and those that are scratch at that time."""
        scheduler, llm.planned, llm.touched = core_of(llm).scheduler, set(), set()
        build, config = scheduler.connector.build_connector_meta, scheduler.kv_cache_config
        (number,) = set(range(2)) - set(config.prefix_cacheable_group_ids)
        tables = scheduler.kv_cache_manager.coordinator.single_type_managers[number].req_to_blocks

        def watched(step):
            plan = build(step)
            blocks = {b for each in (*plan.step.loads, *plan.step.saves) for b in each.blocks}
            llm.planned |= blocks
            llm.touched |= blocks & {block.block_id for some in tables.values() for block in some}
            return plan

        scheduler.connector.build_connector_meta = watched

    layout = {"worker_cls": "vllm_layouts.WorkerWithScratch", "variables": {"SCRATCH": scratch}}
    with start(model, connector(cluster), max_model_len=512, **layout) as engine:
        engine.do(watch)
        computed, own = engine.ask(prompt()), engine.ask(prompt(), forget=False)
        assert (computed.cached, own.cached) == (0, WHOLE)
        assert engine.ask(prompt()) == own == (computed.tokens, WHOLE)
        assert len(vllm_forks.stored_blocks(cluster)) == WHOLE // BLOCK
        planned, touched = engine.do(lambda llm: (llm.planned, llm.touched))
        assert planned
        assert not touched
        vllm_forks.replace_values(cluster, lambda v: v[:-8], [min(vllm_forks.stored(cluster))])
        assert engine.ask(prompt()).tokens == computed.tokens


def test_a_hit_needs_only_the_drafts_window_at_the_end_of_its_request(model, cluster):
    if version_of("vllm") < (0, 35):
        pytest.skip("vLLM keeps only the last window of a DFlash draft since 0.35")
    layout = {"worker_cls": "vllm_layouts.WorkerWithDraftWindow", "max_model_len": 768}
    first, other = (prompt(seed, 400)["prompt_token_ids"] for seed in (0, 1))
    with start(model, None, **layout) as plain, start(model, connector(cluster), **layout) as ours:

        def hit(ids, **more):
            answer = ours.ask({"prompt_token_ids": ids}, tokens=40, **more)
            assert answer.tokens == plain.ask({"prompt_token_ids": ids}, tokens=40).tokens
            assert ours.do(held_blocks) == 0
            return answer

        assert (computed := hit(first)).cached == 0
        assert hit(first).cached == 384
        assert hit(first + computed.tokens + other[:3]).cached == 416
        assert hit(first[:200] + other).cached == 192, "no draft has computed a window there"
        assert hit(first[:200], forget=False).cached == 128, "nor has the last load left one"
        assert hit(first[:200]).cached == 192
        drafts = [key for key in vllm_forks.stored(cluster) if vllm_forks.shard_of(key) > 1000]
        vllm_forks.replace_values(cluster, lambda value: bytes(len(value)), drafts)
        assert ours.ask({"prompt_token_ids": first}, tokens=40).tokens != computed.tokens
        vllm_forks.replace_values(cluster, lambda value: value[:-8], drafts)
        hit(first)


@pytest.mark.parametrize("lookahead", [False, True], ids=["drafts", "lookahead of MTP"])
def test_asynchronous_scheduling_does_not_change_the_output(model, cluster, lookahead):
    if lookahead and version_of("vllm") < (0, 33):
        pytest.skip("vLLM's hashes look ahead since 0.33")
    arguments = {
        "num_gpu_blocks_override": 28,
        "max_model_len": 512,
        "max_num_batched_tokens": 96,
    }
    if lookahead:
        arguments["worker_cls"] = "vllm_layouts.WorkerWithLookahead"
    with start(model, connector(cluster), **arguments) as engine:
        wanted = {"sent": 30, "loads": 5, "mirrored": 3, "resets": 2}
        for drafts, defers_frees in ((0, False), (3, True)):
            seen = engine.do(
                vllm_late_steps.serve, wanted, seeds.RUN_SEED + drafts, drafts, defers_frees
            )
            assert (seen["answers"], seen["wrong"], seen["leaked"]) == (seen["sent"], 0, 0), seen
            assert all(seen[name] >= count for name, count in wanted.items()), seen
        assert engine.do(vllm_late_steps.steps_before_a_load, "deferred", True) == []
        assert engine.do(vllm_late_steps.steps_before_a_load, "at once", False) == ["earlier"]
        careless = engine.do(vllm_late_steps.serve_without_waits)
        assert careless["wrong"], "a connector that does not wait for the GPU must be noticed"
