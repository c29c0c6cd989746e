"""The connector under vLLM's model runner for GPUs, whose kernels run in Triton's interpreter.

That runner calls the connector's hooks in the order that users get, and it can run draft models.
The interpreter is slow, so the answers are short.
"""

import json
import os
import re
from contextlib import contextmanager
from unittest import mock

import pytest
import vllm_models
from clusters import Cluster
from vllm_forks import (
    BLOCK,
    Engine,
    clear_own_caches,
    connector,
    core_of,
    prompt,
    stored,
    stored_blocks,
)
from vllm_traffic import differences, serve

pytestmark = [
    pytest.mark.vllm,
    pytest.mark.timeout(900),
    pytest.mark.skipif(
        os.getenv("TRITON_INTERPRET") != "1",
        reason="these run under scripts/test-engines vllm-gpu-runner",
    ),
]

TOKENS = 12
FIRST_TURN = prompt(tokens=7 * BLOCK - 4)["prompt_token_ids"]
"""Its answer completes the seventh block."""
WINDOW = 2 * BLOCK


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    return vllm_models.tiny(tmp_path_factory.mktemp("target"))


@pytest.fixture(scope="module")
def dflash(tmp_path_factory):
    """Returns the ``speculative_config`` of a random DFlash draft with sliding windows."""
    import torch

    folder = tmp_path_factory.mktemp("draft")
    windows = {"sliding_window": WINDOW, "layer_types": ["sliding_attention"] * 2}
    vllm_models.tiny(folder, "Qwen3", seed=1, head_dim=32, use_sliding_window=True, **windows)
    tensors = {n.removeprefix("model."): t for n, t in vllm_models.tensors_of(folder).items()}
    del tensors["embed_tokens.weight"], tensors["lm_head.weight"]  # It uses the target's.
    hidden = vllm_models.SIZES["hidden_size"]
    tensors["fc.weight"] = 0.2 * torch.randn(hidden, 2 * hidden)
    tensors["hidden_norm.weight"] = torch.ones(hidden)
    vllm_models.write_tensors(folder, tensors)
    config = json.loads((folder / "config.json").read_text())
    config["architectures"] = ["DFlashDraftModel"]
    config["dflash_config"] = {"mask_token_id": 511, "target_layer_ids": [0, 1]}
    (folder / "config.json").write_text(json.dumps(config))
    return {"method": "dflash", "model": str(folder), "num_speculative_tokens": 3}


@pytest.fixture
def cluster(etcd):
    with Cluster(1, etcd=etcd) as started:
        yield started


@contextmanager
def engine_of(model, transfer=None, **arguments):
    sizes = {"max_num_seqs": 2, "max_num_batched_tokens": 256}
    with Engine(model, transfer, **sizes | arguments) as engine:
        assert engine.do(runner_of_steps) == "vllm.v1.worker.gpu.model_runner.GPUModelRunner"
        yield engine
        assert not re.search(r"ERROR .* p2pkv: ", engine.log())


def next_turn(answer, new_tokens=4):
    return FIRST_TURN + answer.tokens + prompt(new_tokens, new_tokens)["prompt_token_ids"]


def assert_equal(answer, right):
    assert answer.tokens == right.tokens
    assert differences([answer], [right], 0.001) == []


def test_a_repeated_prompt_and_a_next_turn_are_loaded(cluster, target):
    with engine_of(target) as plain:
        right = plain.do(ask, FIRST_TURN)
        right_next = plain.do(ask, next_turn(right))
    with engine_of(target, connector(cluster)) as engine:
        for asked, wanted, blocks in [
            (FIRST_TURN, right, 0),
            (FIRST_TURN, right, 6),
            (next_turn(right), right_next, 7),
        ]:
            engine.do(forget)
            answer = engine.do(ask, asked)
            assert answer.cached == blocks * BLOCK
            assert_equal(answer, wanted)
        assert engine.do(counter, "p2pkv_loaded_tokens") == (6 + 7) * BLOCK


def test_a_preempted_request_loads_what_it_has_lost(cluster, target):
    # The second request takes the last free block. The first then preempts it, and goes on until
    # it has overwritten the block in which the second's answer began.
    prompts = [prompt(n, 4 * BLOCK - gap)["prompt_token_ids"] for n, gap in enumerate([6, 2])]
    small, tokens = {"num_gpu_blocks_override": 10, "max_model_len": 256}, BLOCK + 10
    with engine_of(target) as plain:
        right = plain.do(serve, prompts, None, tokens).answers
    with engine_of(target, connector(cluster), **small) as engine:
        served = engine.do(serve, prompts, None, tokens)
        assert engine.do(counter, "num_preemptions") > 0
        assert engine.do(counter, "p2pkv_loaded_tokens") >= BLOCK
    assert served.held_blocks == 0
    for answer, wanted in zip(served.answers, right, strict=True):
        assert_equal(answer, wanted)


def test_a_failed_load_is_computed(cluster, target):
    with engine_of(target, connector(cluster)) as engine:
        computed = engine.do(ask, FIRST_TURN)
        engine.do(forget)
        again = engine.do(losing, stored(cluster), ask, FIRST_TURN)
        assert engine.do(counter, "p2pkv_load_failed_blocks") == 6
    assert_equal(again, computed)


def test_nans_are_found_in_the_output_if_the_cache_cannot_show_them(cluster, target):
    def last_tokens_are_nans(_, __, output):
        output[..., 3 * BLOCK + 1 :, :] = float("nan")

    def spoil(model):
        model.fault = model.model.layers[0].mlp.register_forward_hook(last_tokens_are_nans)

    packed = {"worker_extension_cls": "vllm_packed_cache.Extension", "num_gpu_blocks_override": 9}
    with engine_of(target, connector(cluster), max_model_len=8 * BLOCK, **packed) as engine:
        engine.do(lambda llm: llm.apply_model(spoil))
        engine.do(ask, FIRST_TURN)
        engine.do(forget)
        assert len(stored_blocks(cluster)) == 3
        assert "hold NaNs or infinities" in engine.log()
        engine.do(lambda llm: llm.apply_model(lambda model: model.fault.remove()))
        for blocks in (3, 6):  # The cache is so small that the flagged blocks are used again.
            assert engine.do(ask, FIRST_TURN).cached == blocks * BLOCK
            engine.do(forget)
        # A loaded block with its last owner's flag could not be written back.
        engine.do(spoil_flags)
        assert engine.do(ask, FIRST_TURN).cached == 6 * BLOCK
        assert engine.do(lambda _: int(flags()[1:].isfinite().sum())) == 6 + 2


def test_a_failed_load_is_computed_for_a_dflash_draft_too(cluster, target, dflash):
    with engine_of(target, connector(cluster), speculative_config=dflash) as engine:
        computed, right_proposals = engine.do(ask_for_proposals, FIRST_TURN)
        engine.do(forget)
        again, proposals = engine.do(losing, stored(cluster), ask_for_proposals, FIRST_TURN)
        assert engine.do(counter, "p2pkv_load_failed_blocks") > 0
    assert_equal(again, computed)
    assert proposals == right_proposals != []


def compared_hits(engine, plain, prompts):
    """Returns the blocks of each hit, and compares its outcome with an engine without a store.

    The target corrects every wrong proposal, so only the proposals show a draft's wrong block.
    """
    hits = []
    for asked in prompts:
        right, right_proposals = plain.do(ask_for_proposals, asked)
        engine.do(forget)
        answer, proposals = engine.do(ask_for_proposals, asked)
        assert_equal(answer, right)
        assert proposals == right_proposals != []
        hits.append(answer.cached // BLOCK)
    assert engine.do(counter, "p2pkv_loaded_tokens") == sum(hits) * BLOCK
    return hits


def test_the_blocks_of_a_draft_model_are_loaded(cluster, target):
    drafts = {"method": "draft_model", "model": str(target), "num_speculative_tokens": 3}
    with (
        engine_of(target, speculative_config=drafts) as plain,
        engine_of(target, connector(cluster), speculative_config=drafts) as engine,
    ):
        turns = [FIRST_TURN, FIRST_TURN, next_turn(plain.do(ask, FIRST_TURN))]
        assert compared_hits(engine, plain, turns) == [0, 6, 7]
        drafted = engine.do(counter, "spec_decode_num_draft_tokens")
        # A draft model that equals the target guesses everything.
        assert engine.do(counter, "spec_decode_num_accepted_tokens") > 0.9 * drafted


def test_the_windows_of_a_dflash_draft_are_loaded(cluster, target, dflash):
    with (
        engine_of(target, speculative_config=dflash) as plain,
        engine_of(target, connector(cluster), speculative_config=dflash) as engine,
    ):
        assert engine.do(managers) == {"FullAttentionManager", "DFlashSlidingWindowManager"}
        first = plain.do(ask, FIRST_TURN)
        # The draft reads two blocks of the hit, one, or none, as the new message gets longer.
        later = [next_turn(first, new_tokens) for new_tokens in (4, BLOCK, 2 * WINDOW)]
        assert compared_hits(engine, plain, [FIRST_TURN, FIRST_TURN, *later]) == [0, 6, 7, 7, 7]


def test_a_branch_hits_only_as_far_as_a_dflash_draft_has_its_window(cluster, target, dflash):
    # This prompt takes three steps, and the draft has blocks only for the end of each.
    whole = prompt(tokens=20 * BLOCK + 5)["prompt_token_ids"]
    long_branch = whole[: 12 * BLOCK] + prompt(1, 2 * WINDOW)["prompt_token_ids"]
    short_branch = [*whole[: 12 * BLOCK], 2, 3]
    with (
        engine_of(target, speculative_config=dflash) as plain,
        engine_of(target, connector(cluster), speculative_config=dflash) as engine,
    ):
        hits = compared_hits(engine, plain, [whole, whole, long_branch, short_branch, short_branch])
        assert hits == [0, 20, 12, 10, 12]
        # This load leaves out the window at its end, so vLLM must not take that for cached.
        other_branch = whole[: 5 * BLOCK] + prompt(2, 2 * WINDOW)["prompt_token_ids"]
        engine.do(forget)
        assert engine.do(ask, other_branch).cached == 5 * BLOCK
        asked = [*whole[: 5 * BLOCK], 2, 3]
        assert engine.do(ask_for_proposals, asked)[1] == plain.do(ask_for_proposals, asked)[1]


# -- in an engine's process


def runner(llm):
    return core_of(llm).model_executor.driver_worker.worker.model_runner


def flags():
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    ((of_blocks, _),) = get_kv_transfer_group()._output_check._groups.values()
    return of_blocks


def spoil_flags(_):
    import torch

    with torch.inference_mode():
        flags().fill_(float("nan"))


def runner_of_steps(llm):
    """Returns the class that executes a step. vLLM's subclass for CPUs adds only a warm-up."""
    kind = next(kind for kind in type(runner(llm)).__mro__ if "execute_model" in vars(kind))
    return f"{kind.__module__}.{kind.__name__}"


def managers(llm):
    coordinator = core_of(llm).scheduler.kv_cache_manager.coordinator
    return {type(manager).__name__ for manager in coordinator.single_type_managers}


def counter(llm, name):
    (value,) = (metric.value for metric in llm.get_metrics() if metric.name == f"vllm:{name}")
    return value


def forget(llm):
    """Also overwrites the cache, so that no block is right merely because it was there before."""
    import torch

    assert clear_own_caches(llm)
    with torch.inference_mode():
        for cache in runner(llm).kv_caches:
            cache.normal_()


def ask(llm, tokens):
    served = serve(llm, [tokens], tokens=TOKENS)
    assert served.held_blocks == 0
    return served.answers[0]


def losing(llm, keys, function, *arguments):
    """Calls the function, and deletes the keys between the lookup and the load."""
    from p2pkv.adapters.worker.worker import ConnectorWorker

    start = ConnectorWorker.start_loads

    def delete_and_start(worker, plan):
        if plan.loads:
            assert all(worker._cache.client.batch_delete(list(keys)))
        start(worker, plan)

    with mock.patch.object(ConnectorWorker, "start_loads", delete_and_start):
        return function(llm, *arguments)


def ask_for_proposals(llm, tokens):
    """Returns the answer, and the tokens that the draft has proposed in each step."""
    speculator, proposals = runner(llm).speculator, []
    propose = speculator.propose

    def propose_and_record(*arguments, **keywords):
        proposed = propose(*arguments, **keywords)
        (request,) = core_of(llm).scheduler.running
        # vLLM discards what is proposed before the prompt's last step.
        if request.num_computed_tokens >= len(tokens):
            proposals.append(proposed.tolist())
        return proposed

    with mock.patch.object(speculator, "propose", propose_and_record):
        return ask(llm, tokens), proposals
