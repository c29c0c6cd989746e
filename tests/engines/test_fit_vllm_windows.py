"""Hits that nearly fill an idle engine's cache, in models with sliding windows or chunks.

The adapter's README explains the sizes, and the hang that they cause in an unpatched vLLM. As in
test_fit_vllm.py, the worker never runs the model.
"""

import time
from unittest import mock

import pytest
import vllm_forks
import vllm_models
import vllm_patches
from clusters import Cluster
from vllm_forks import clear_own_caches, connector, core_of, end_saves, greedy, prompt, tier

from p2pkv.adapters.vllm import internals, patches
from p2pkv.engine_fit.versions import version_of

pytestmark = pytest.mark.timeout(900)

LONG_TURN, LONG_HISTORY = (640, 256), (960, 8)
"""The stored and the new tokens of two conversations."""
ORDERS = {
    "the first load needs its reservation": [(LONG_TURN, 0), (LONG_HISTORY, 0)],
    "the second load overtakes the first": [(LONG_HISTORY, 1), (LONG_TURN, 0)],
}
"""Each has the conversations with their priorities."""
HANG_STEPS = 100
CHUNKS = {"VLLM_ALLOW_CHUNKED_LOCAL_ATTN_WITH_HYBRID_KV_CACHE": "1"}
MANAGERS = {
    "sliding": "SlidingWindowManager",
    "chunked": "ChunkedLocalAttentionManager",
    "draft": "DFlashSlidingWindowManager",
}


def in_a_multi_connector(cluster):
    other = {"kv_connector": "OtherConnector", "kv_connector_module_path": "vllm_stand_ins"}
    return vllm_forks.members(other | {"kv_role": "kv_both"}, connector(cluster))


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return vllm_models.tiny(tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def cluster(etcd):
    with Cluster(1, etcd=etcd, memory_limit_bytes=256 << 20) as cluster:
        yield cluster


def start(model, cluster, layers, adapter):
    if layers == "draft" and version_of("vllm") < (0, 35):
        pytest.skip("before vLLM 0.35, a draft's window is an ordinary sliding window")
    with cluster.client(timeout=60.0) as kv:
        kv.delete_range("kv:")
    return vllm_forks.Engine(
        model,
        adapter(cluster),
        worker_cls=f"vllm_layouts.WorkerWith{'Draft' * (layers == 'draft')}Window",
        variables=CHUNKS | {"WINDOW": layers},
        num_gpu_blocks_override=64,
        max_num_batched_tokens=256,
        scheduling_policy="priority",
    )


def returning(engine, order):
    """Stores the histories, and returns the next turns with their priorities."""
    turns = []
    for (stored, new), priority in order:
        ids = prompt(stored, stored + new)["prompt_token_ids"]
        engine.ask({"prompt_token_ids": [*ids[:stored], 1]})
        turns.append(({"prompt_token_ids": ids}, priority))
    assert engine.do(clear_own_caches)
    return turns


def serve(llm, turns):
    """Returns the answers that come before the engine hangs.

    The loads end together once vLLM has tried to admit every request, as if the store were slow.
    """
    scheduler, engine = core_of(llm).scheduler, llm.llm_engine
    manager, loaded, answers, stuck_steps = scheduler.kv_cache_manager, set(), {}, 0

    def with_blocks(status):
        requests = scheduler.requests.values()
        return {r.request_id for r in requests if r.status.name == status and r.num_computed_tokens}

    with mock.patch.object(manager, "allocate_slots", wraps=manager.allocate_slots) as allocate:
        for number, (asked, priority) in enumerate(turns):
            name = engine.add_request(str(number), asked, greedy(8), priority=priority)
            while with_blocks("WAITING_FOR_REMOTE_KVS") - loaded or all(
                call.args[0].request_id != name for call in allocate.call_args_list
            ):
                engine.step()
                loaded |= scheduler.finished_recving_kv_req_ids
                scheduler.finished_recving_kv_req_ids.clear()
    scheduler.finished_recving_kv_req_ids |= loaded
    while engine.has_unfinished_requests() and stuck_steps < HANG_STEPS:
        for out in engine.step():
            answers[out.request_id] = list(out.outputs[0].token_ids), out.num_cached_tokens
        may_free_blocks = scheduler.running or scheduler.connector.has_pending_push_work()
        stuck_steps = stuck_steps + 1 if with_blocks("WAITING") and not may_free_blocks else 0
    if not stuck_steps:
        end_saves(llm)
    return [answers[name] for name in sorted(answers)]


def compute(llm, turns):
    """Returns the tokens that the engine generates without any hit."""
    salted = [asked | {"cache_salt": str(time.monotonic_ns())} for asked, _ in turns]
    answers = vllm_forks.generate(llm, salted)
    end_saves(llm)
    return [answer.tokens for answer in answers]


def remove_the_patch(llm):
    for window in internals.window_managers(core_of(llm).scheduler.kv_cache_manager):
        del window.get_num_blocks_to_allocate


@pytest.mark.parametrize(
    ("layers", "adapter"),
    [
        ("sliding", connector),
        ("sliding", tier),
        ("sliding", in_a_multi_connector),
        ("chunked", connector),
        ("draft", connector),
    ],
)
def test_returning_conversations_that_fill_the_cache_all_hit(model, cluster, layers, adapter):
    with start(model, cluster, layers, adapter) as engine:
        for order in ORDERS.values():
            turns = returning(engine, order)
            answers, right = engine.do(serve, turns), engine.do(compute, turns)
            assert [tokens for tokens, _ in answers] == right
            for (_, hit), ((stored, _), _) in zip(answers, order, strict=True):
                assert hit >= stored
            with cluster.client(timeout=60.0) as kv:
                kv.delete_range("kv:")
        patch = f"{MANAGERS[layers]}.get_num_blocks_to_allocate"
        assert patch in engine.do(vllm_patches.made) & vllm_patches.listed(vllm_patches.OF_WINDOWS)


@pytest.mark.parametrize("order", ORDERS)
def test_vllm_still_needs_the_patch(model, cluster, order):
    with start(model, cluster, "sliding", connector) as engine:
        turns = returning(engine, ORDERS[order])
        engine.do(remove_the_patch)
        if engine.do(serve, turns) and version_of("vllm") >= (0, 37):
            pytest.skip("this vLLM has the fix; say so in the adapter's README")
        assert engine.do(lambda llm: llm.llm_engine.get_num_unfinished_requests()) == 2


def test_the_patch_changes_nothing_in_a_vllm_that_reserves_enough(model, cluster):
    def counts(llm, turns):
        """Returns the pairs of what a corrected vLLM and the patch have counted."""
        manager, pairs = core_of(llm).scheduler.kv_cache_manager, []
        (window,) = internals.window_managers(manager)
        count = type(window).get_num_blocks_to_allocate

        def corrected(self, *arguments, **keywords):
            skipped = self.get_num_skipped_tokens(arguments[3]) // self.block_size
            cap = self.max_admission_blocks_per_request + skipped
            with mock.patch.object(self, "max_admission_blocks_per_request", cap):
                return count(self, *arguments, **keywords)

        def compared(*arguments, **keywords):
            pair = corrected(window, *arguments, **keywords), patched(*arguments, **keywords)
            if keywords["apply_admission_cap"]:
                pairs.append(pair)
            return pair[1]

        remove_the_patch(llm)
        type(window).get_num_blocks_to_allocate = corrected
        patches.reserve_window_blocks(manager)
        patched, window.get_num_blocks_to_allocate = window.get_num_blocks_to_allocate, compared
        assert len(serve(llm, turns)) == len(turns)
        return pairs

    with start(model, cluster, "sliding", connector) as engine:
        pairs = engine.do(counts, returning(engine, next(iter(ORDERS.values()))))
    assert (8, 8) in pairs
    assert all(theirs == ours for theirs, ours in pairs)
