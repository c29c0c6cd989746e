"""Models that mix kinds of layers, in real engines with vLLM's hybrid cache manager.

"Right" is the answer of an engine without the connector, which has computed everything itself.
"""

import random
from typing import NamedTuple

import pytest
import vllm_models
from clusters import Cluster
from vllm_forks import (
    Engine,
    Failed,
    clear_own_caches,
    connector,
    core_of,
    replace_values,
    shard_of,
    stored,
)
from vllm_models import NEMOTRON, QWEN, SLIDING
from vllm_traffic import TOKENS, differences, first_turns, next_turns, random_tokens, serve

from p2pkv.adapters.blocks.sequence_keys import SHARDS_MAX
from p2pkv.adapters.placement.remote_search import EMPTY_SEARCHES
from p2pkv.engine_fit.versions import version_of

pytestmark = pytest.mark.timeout(900)


class Family(NamedTuple):
    kind: str
    fields: dict
    arguments: dict
    groups: set[str]
    shared_tokens: int = 200

    @property
    def tolerance(self):
        return 0.25 if self.arguments.get("dtype") == "bfloat16" else 0.01


BFLOAT = {"dtype": "bfloat16"}
WINDOWS = {"SlidingWindow", "FullAttention"}
STATES = {"Mamba", "FullAttention"}
LLAMA_4 = {
    "head_dim": 32,
    "attention_chunk_size": 96,
    "no_rope_layers": [1, 0],
    "moe_layers": [],
    "interleave_moe_layer_step": 4,
    "intermediate_size_mlp": 256,
    "num_local_experts": 1,
}
CHUNKS = {"VLLM_ALLOW_CHUNKED_LOCAL_ATTN_WITH_HYBRID_KV_CACHE": "1"}
GEMMA_4 = SLIDING | {
    "head_dim": 32,
    "global_head_dim": 64,
    "hidden_size_per_layer_input": 0,
    "tie_word_embeddings": False,
}
FAMILIES = {
    "Gemma 3": Family(
        "Gemma3", SLIDING | {"head_dim": 32, "tie_word_embeddings": False}, {}, WINDOWS
    ),
    "gpt-oss": Family(
        "GptOss",
        SLIDING | {"head_dim": 32, "num_local_experts": 2, "num_experts_per_tok": 2},
        BFLOAT,
        WINDOWS,
    ),
    "Mistral": Family("Mistral", {"sliding_window": 64}, {}, {"SlidingWindow"}),
    "Qwen3.5": Family("Qwen3_5", QWEN, BFLOAT, STATES, 1100),
    "Qwen3.5, fine hashes": Family(
        "Qwen3_5", QWEN, BFLOAT | {"prefix_match_unit": 32}, STATES, 1100
    ),
    "Llama 4": Family(
        "Llama4",
        LLAMA_4,
        BFLOAT | {"variables": CHUNKS},
        {"ChunkedLocalAttention", "FullAttention"},
    ),
    "Gemma 4, two block sizes": Family("Gemma4", GEMMA_4, {}, WINDOWS),
    # The kernel for CPUs keeps no state within a step, so steps must end where blocks do.
    "Nemotron-H": Family(
        "NemotronH", NEMOTRON, {"max_num_batched_tokens": 64, "max_num_seqs": 1}, STATES
    ),
}


def kinds_of_groups(llm):
    managers = core_of(llm).scheduler.kv_cache_manager.coordinator.single_type_managers
    return {type(manager).__name__.removesuffix("Manager") for manager in managers}


def afresh(engine, prompts, seed=None):
    """Serves the prompts without anything in the engine's own cache."""
    assert engine.do(clear_own_caches)
    served = engine.do(serve, prompts, seed)
    assert served.held_blocks == 0
    return served


def one_by_one(engine, prompts):
    return [afresh(engine, [prompt]).answers[0] for prompt in prompts]


def spoil(cluster, change):
    """Changes the values of every group of layers but the first, or of the only one."""
    keys = stored(cluster)
    later = {key for key in keys if shard_of(key) >= SHARDS_MAX}
    replace_values(cluster, change, later or keys)


@pytest.mark.parametrize("family", FAMILIES.values(), ids=FAMILIES)
def test_a_second_engine_loads_prefixes_and_generates_the_correct_output(etcd, tmp_path, family):
    model = vllm_models.tiny(tmp_path, family.kind, **family.fields)
    arguments = {"max_model_len": 1536, "kv_cache_memory_bytes": 64 << 20} | family.arguments
    first = first_turns(1, family.shared_tokens, 6)
    with Engine(model, None, **arguments) as plain:
        right_first = one_by_one(plain, first)
        second = next_turns(2, first, right_first)
        right_second = one_by_one(plain, second)

    def is_right(served, right):
        assert differences(served.answers, right, family.tolerance) == []

    with (
        Cluster(3, etcd=etcd, replication_factor=2) as cluster,
        Engine(model, connector(cluster), **arguments) as writer,
        Engine(model, connector(cluster), **arguments) as reader,
    ):
        assert reader.do(kinds_of_groups) == family.groups
        is_right(afresh(writer, first), right_first)
        loaded = one_by_one(reader, first)
        assert differences(loaded, right_first, family.tolerance) == []
        cached = [answer.cached for answer in loaded]
        assert min(cached) > family.shared_tokens * 0.8, cached

        cluster["n0"].kill()
        disturbed = afresh(reader, second, seed=3)
        is_right(disturbed, right_second)
        assert disturbed.preemptions
        assert disturbed.answers.count(None) == 1
        is_right(afresh(writer, second, seed=4), right_second)

        # The answers do come from the store, and the comparison notices wrong blocks.
        spoil(cluster, lambda value: bytes(len(value)))
        assert differences(afresh(reader, first).answers, right_first, family.tolerance)

        spoil(cluster, lambda value: value[:-8])
        is_right(afresh(reader, first), right_first)
        assert "found and not loaded" in reader.log()


def test_a_prefix_that_two_prompts_share_gets_a_recurrent_state_of_its_own(etcd, tmp_path):
    family = FAMILIES["Nemotron-H"]
    model = vllm_models.tiny(tmp_path, family.kind, **family.fields)
    prompts = [[7] * 200 + [own] * 200 for own in (8, 9, 10)]
    with (
        Cluster(1, etcd=etcd) as cluster,
        Engine(model, connector(cluster), **family.arguments) as engine,
    ):
        answers = one_by_one(engine, prompts)
    assert [answer.cached for answer in answers] == [0, 0, 192]


def block_tokens(llm):
    return core_of(llm).scheduler.block_size


@pytest.mark.skipif((version_of("vllm") or ()) < (0, 36), reason="vLLM keeps no such state")
@pytest.mark.parametrize("name", ["Nemotron-H", "Qwen3.5", "Qwen3.5, fine hashes"])
def test_the_next_turn_loads_the_recurrent_state_at_the_end_of_the_answer(etcd, tmp_path, name):
    family, chance = FAMILIES[name], random.Random(0)
    model = vllm_models.tiny(tmp_path, family.kind, **family.fields)
    arguments = {"max_model_len": 3072, "kv_cache_memory_bytes": 64 << 20} | family.arguments
    with (
        Cluster(1, etcd=etcd) as cluster,
        Engine(model, connector(cluster), **arguments) as engine,
        Engine(model, None, **arguments) as plain,
    ):
        end = 2 * engine.do(block_tokens)
        # An answer's last token is not computed, so the first one ends exactly at the block's end.
        first = [random_tokens(chance, end - TOKENS + beyond) for beyond in (1, 2, TOKENS - 2)]
        second = next_turns(2, first, one_by_one(engine, first))
        loaded, right = one_by_one(engine, second), one_by_one(plain, second)
    assert [answer.cached for answer in loaded] == [end] * 3
    assert differences(loaded, right, family.tolerance) == []


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ({"enable_prefix_caching": False}, "start vLLM with --enable-prefix-caching"),
        pytest.param(
            {"prefix_match_unit": 16},
            "leave out --prefix-match-unit",
            marks=pytest.mark.skipif((version_of("vllm") or ()) >= (0, 35), reason="vLLM is fixed"),
        ),
    ],
)
def test_settings_without_trustworthy_states_are_refused(etcd, tmp_path, arguments, advice):
    model = vllm_models.tiny(tmp_path, "NemotronH", **NEMOTRON)
    with Cluster(1, etcd=etcd) as cluster, pytest.raises(Failed, match=advice):
        Engine(model, connector(cluster), **arguments)


def search_only_the_index(llm):
    """Lets the engine skip searches, as it does behind a sticky router. A search finds nothing."""
    lookups = core_of(llm).scheduler.connector._scheduler._context.lookups
    for _ in range(EMPTY_SEARCHES):
        lookups._placer.note_search(1, has_found=False)
    lookups._search = lambda found: None


@pytest.mark.parametrize("name", ["Llama", "gpt-oss", "Nemotron-H", "Gemma 4, two block sizes"])
def test_local_hits_need_only_the_shared_index(etcd, tmp_path, name):
    family = FAMILIES.get(name) or Family(name, {}, {}, set())
    model = vllm_models.tiny(tmp_path, family.kind, **family.fields)
    arguments = {"max_model_len": 1536, "kv_cache_memory_bytes": 64 << 20} | family.arguments
    first = first_turns(1, family.shared_tokens, 3)
    cache = {"lookup_timeout_s": 30, "transfer_timeout_s": 30, "compute_bytes_per_s": 1}
    with (
        Cluster(1, etcd=etcd) as cluster,
        Engine(model, connector(cluster, cache=cache), **arguments) as engine,
        Engine(model, None, **arguments) as plain,
    ):
        second = next_turns(2, first, one_by_one(engine, first))
        engine.do(search_only_the_index)
        answers, again = one_by_one(engine, second), one_by_one(engine, second)
        right = one_by_one(plain, second)
    for loaded in (answers, again):
        assert differences(loaded, right, family.tolerance) == []
        assert min(answer.cached for answer in loaded) > family.shared_tokens * 0.8
    assert sum(a.cached for a in again) > sum(a.cached for a in answers)
