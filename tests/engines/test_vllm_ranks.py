"""Real engines with tensor parallelism, which cuts blocks by KV head, or with pipeline stages."""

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
from vllm_traffic import differences, serve

pytestmark = pytest.mark.timeout(900)

TWO_RANKS = {"tensor_parallel_size": 2, "distributed_executor_backend": "mp"}
HEADS = {"num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 32}
LATENT = {
    "num_key_value_heads": 4,
    "first_k_dense_replace": 2,
    "q_lora_rank": 64,
    "kv_lora_rank": 512,
    "qk_rope_head_dim": 64,
    "qk_nope_head_dim": 128,
    "v_head_dim": 128,
    "initializer_range": 0.06,  # MLA runs only in bfloat16, whose rounding large weights blow up
}
MODELS = {
    "windows and full attention": ("Ministral", HEADS | vllm_models.SLIDING, {}, 2 * 4),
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
