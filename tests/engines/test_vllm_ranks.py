"""Real engines with tensor parallelism, which cuts blocks by KV head, or with pipeline stages."""

import re
from pathlib import Path

import numpy as np
import pytest
import vllm_models
from clusters import Cluster
from vllm_forks import (
    TWO_STAGES,
    WHOLE,
    Engine,
    clear_own_caches,
    connector,
    core_of,
    prompt,
    replace_values,
    shard_of,
    stored,
)
from vllm_models import LATENT
from vllm_traffic import differences, serve

from p2pkv.adapters.blocks.sequence_keys import SHARDS_MAX

pytestmark = pytest.mark.timeout(900)

TWO_RANKS = {"tensor_parallel_size": 2, "distributed_executor_backend": "mp"}
HEADS = {"num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 32}
ONE_HEAD = {"num_key_value_heads": 1}
MODELS = {
    "windows and full attention": ("Ministral", HEADS | vllm_models.SLIDING, {}, 2 * 4),
    "one head on both ranks": ("Phi3", ONE_HEAD, {}, 1),
    "one head behind LoRA layers": ("Llama", ONE_HEAD, {"enable_lora": True}, 1),
    "MLA": ("DeepseekV3", LATENT, {"dtype": "bfloat16", "block_size": 16}, 1),
}


def ranks_await_use(llm):
    """Says for each rank whether it would put off registering the memory of its host's nodes."""

    def awaits_use(worker):
        from vllm.distributed.kv_transfer import get_kv_transfer_group

        return get_kv_transfer_group()._worker._registered._awaits_use

    return core_of(llm).model_executor.collective_rpc(awaits_use)


def answer(engine, seed):
    assert engine.do(clear_own_caches)
    return engine.do(serve, [prompt(seed)["prompt_token_ids"]]).answers


@pytest.mark.parametrize(("kind", "fields", "arguments", "shards"), MODELS.values(), ids=MODELS)
def test_one_rank_loads_what_two_have_saved_and_the_other_way_round(
    etcd, tmp_path, kind, fields, arguments, shards
):
    model = vllm_models.tiny(tmp_path, kind, **fields)
    tolerance = 0.1 if "dtype" in arguments else 0.01
    with (
        Cluster(1, etcd=etcd) as cluster,
        Engine(model, connector(cluster), **arguments) as one,
        Engine(model, connector(cluster), **arguments | TWO_RANKS) as two,
    ):
        assert two.do(ranks_await_use) == [False, False]
        for seed, (writer, reader) in enumerate([(two, one), (one, two)]):
            computed, loaded = answer(writer, seed), answer(reader, seed)
            assert [computed[0].cached, loaded[0].cached] == [0, WHOLE]
            assert differences(loaded, computed, tolerance) == []
        assert len(set(map(shard_of, stored(cluster)))) == shards
        replace_values(cluster, lambda value: bytes(len(value)), stored(cluster))
        assert differences(answer(two, seed), computed, tolerance)


BFLOAT = {"dtype": "bfloat16", "max_model_len": 1536, "kv_cache_memory_bytes": 64 << 20}
WITH_STAND_INS = {"worker_cls": "vllm_stand_ins.CPUWorker"}
"""Each rank then imports that module, which lets Qwen3.5 do without torchvision."""
STORED_ONCE = {
    "Qwen3.5": ("Qwen3_5", vllm_models.QWEN | ONE_HEAD, BFLOAT | WITH_STAND_INS, 1200),
    "Nemotron-H": (
        "NemotronH",
        vllm_models.NEMOTRON | ONE_HEAD,
        {"max_num_batched_tokens": 64, "max_num_seqs": 1},
        200,
    ),
    "MLA with a draft": ("DeepseekV3", LATENT, BFLOAT | {"block_size": 32}, 200),
}


@pytest.mark.parametrize("name", STORED_ONCE)
def test_two_ranks_store_their_equal_bytes_once(etcd, tmp_path, name):
    kind, fields, arguments, tokens = STORED_ONCE[name]
    model = vllm_models.tiny(tmp_path / "target", kind, **fields)
    arguments, asked = arguments | TWO_RANKS, [prompt(0, tokens)["prompt_token_ids"]]
    if "draft" in name:
        if "amx_tile" not in Path("/proc/cpuinfo").read_text():
            pytest.skip("without AMX, vLLM's kernels for MLA and attention share no block size")
        draft = {"model": str(vllm_models.tiny(tmp_path / "draft")), "num_speculative_tokens": 2}
        arguments["speculative_config"] = {"method": "draft_model"} | draft

    def ask(engine):
        assert engine.do(clear_own_caches)
        return engine.do(serve, asked).answers

    with Cluster(1, etcd=etcd) as cluster, cluster.client() as kv:
        undivided = {"worker_extension_cls": "vllm_undivided.Extension"}
        with Engine(model, connector(cluster), **arguments | undivided) as engine:
            right = ask(engine) + ask(engine)  # A hit rounds in another way than a prefill.
        of_each_rank = {kv[key] for key in stored(cluster)}
        kv.delete_range("kv:")
        with Engine(model, connector(cluster), **arguments) as engine:
            computed, loaded = ask(engine), ask(engine)
            assert (computed[0].cached, loaded[0].cached > tokens // 2) == (0, True)
            assert differences(computed + loaded, right, 0.001) == []
            keys = stored(cluster)
            assert len(set(map(shard_of, keys))) == 3, "one is of both ranks, and each has its own"
            shared = [key for key in keys if shard_of(key) == 0]
            for value in map(kv.get, shared):
                # Both ranks have computed these very bytes. Only a draft's tell their values apart.
                assert sum(whole.startswith(value) for whole in of_each_rank) == 1 + (
                    "draft" in name
                )
            assert "draft" in name or len(of_each_rank) == len(keys)
            (logged,) = re.findall(r"a token takes ([\d,]+) bytes", engine.log())
            attention = sum(len(kv[key]) for key in keys if shard_of(key) < SHARDS_MAX)
            assert int(logged.replace(",", "")) * loaded[0].cached == attention
            replace_values(cluster, lambda value: bytes(len(value)), shared)
            assert differences(ask(engine), right[1:], 0.001)


@pytest.mark.parametrize(("heads", "shards"), [(1, 1), (2, 3)])
def test_a_draft_is_stored_by_its_own_number_of_heads(etcd, tmp_path, heads, shards):
    target = vllm_models.tiny(tmp_path / "target", **ONE_HEAD)
    draft = {"model": str(vllm_models.tiny(tmp_path / "draft", num_key_value_heads=heads))}
    draft |= {"method": "draft_model", "num_speculative_tokens": 2}
    with (
        Cluster(1, etcd=etcd) as cluster,
        Engine(target, connector(cluster), speculative_config=draft, **TWO_RANKS) as engine,
    ):
        computed, loaded = answer(engine, 0), answer(engine, 0)
        assert (loaded[0].cached, differences(loaded, computed, 0.01)) == (WHOLE, [])
        assert len(set(map(shard_of, stored(cluster)))) == shards


@pytest.mark.parametrize(
    ("kind", "fields"),
    [("Llama", {"num_hidden_layers": 3}), ("Ministral", HEADS | vllm_models.SLIDING)],
    ids=["stages of unequal size", "stages with different kinds of layers"],
)
def test_pipeline_stages_load_their_layers_and_share_nothing_with_one_stage(
    etcd, tmp_path, kind, fields
):
    model = vllm_models.tiny(tmp_path, kind, **fields)
    with Cluster(1, etcd=etcd) as cluster:
        with Engine(model, connector(cluster)) as whole:
            right = answer(whole, 0)
        of_whole = stored(cluster)
        with Engine(model, connector(cluster), **TWO_STAGES) as stages:
            computed, loaded = answer(stages, 0), answer(stages, 0)
            assert [computed[0].cached, loaded[0].cached] == [0, WHOLE]
            assert differences(computed + loaded, right * 2, 0.01) == []
            of_stages = stored(cluster) - of_whole
            first, second = set(map(shard_of, of_stages))
            for shard in (first, second):
                keys = [key for key in of_stages if shard_of(key) == shard]
                replace_values(cluster, negated, keys)
                assert differences(answer(stages, 0), right, 0.01)
                replace_values(cluster, negated, keys)


def negated(value):
    return (-np.frombuffer(value, np.float32)).tobytes()
