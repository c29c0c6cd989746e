"""The shares of prompt tokens and the reasons for misses, against real engines' own counters."""

import json
import random
import re
from collections import Counter

import pytest
import vllm_models
from clusters import Cluster
from test_vllm_recalls import BLOCK_BYTES, BLOCKS, pair_of
from test_vllm_stopping import with_tokenizer
from vllm_forks import BLOCK, Engine, connector
from vllm_traffic import random_tokens

from p2pkv.commands import survey
from p2pkv.protocol.wire import EngineQuery
from p2pkv.server.monitoring.shares import PromptTokens

pytestmark = pytest.mark.timeout(900)
SOURCES = {"own": "local_cache_hit", "loaded": "external_kv_transfer", "computed": "local_compute"}


def own_counters(llm):
    found = Counter()
    for metric in llm.get_metrics():
        if metric.name == "vllm:prompt_tokens_by_source":
            found[metric.labels["source"]] += metric.value
        elif metric.name == "vllm:num_preemptions":
            found["preemptions"] += metric.value
    return found


def reported(cluster, total):
    """Waits until the nodes have heard of this many tokens."""

    def tokens():
        lists = survey.engine_lists(cluster.client_config(), EngineQuery()).values()
        found = PromptTokens.of(engine.counts for each in lists for engine in each.engines)
        return found.total >= total and found

    return cluster.wait(tokens, f"{total} prompt tokens")


def assert_same_sums(cluster, engines):
    theirs = sum((engine.do(own_counters) for engine in engines), Counter())
    ours = reported(cluster, sum(theirs[name] for name in SOURCES.values()))
    assert {name: getattr(ours, name) for name in SOURCES} == {
        name: theirs[source] for name, source in SOURCES.items()
    }
    assert sum(ours.computed_because.values()) == ours.computed
    return ours, theirs


def write_long_answers(llm, prompts):
    from vllm import SamplingParams

    asked = [{"prompt_token_ids": prompt} for prompt in prompts]
    llm.generate(asked, SamplingParams(max_tokens=200, ignore_eos=True), use_tqdm=False)


def test_the_shares_are_vllms_own_under_exclusive_caching_recalls_and_preemptions(etcd, tmp_path):
    with pair_of(etcd, vllm_models.tiny(tmp_path), max_num_seqs=16) as pair:
        pair.round()
        pair.ask(0, 0), pair.ask(0, 0)
        pair.engines[0].do(write_long_answers, pair.prompts[:16])
        ours, theirs = assert_same_sums(pair.cluster, pair.engines)
        assert theirs["preemptions"]
        assert ours.own
        assert {"local", "recall"} <= ours.loaded_from.keys()
        assert ours.computed_because["evicted"], "before exclusive caching, the node was too small"
        (engines,) = survey.engine_lists(pair.cluster.client_config(), EngineQuery()).values()
        assert {(e.transport, e.state) for e in engines.engines} == {("shm", "running")}
        switches = (re.findall(r"exclusive caching is (\w+)", e.log())[-1] for e in pair.engines)
        logged = sorted({"on": "exclusive", "off": "inclusive"}[last] for last in switches)
        assert sorted(e.caching for e in engines.engines) == logged
        assert "exclusive" in logged


def lose_the_rest_of_the_next_load(llm, blocks):
    from p2pkv.adapters.worker.worker import ConnectorWorker

    start = ConnectorWorker.start_loads

    def delete_first(worker, plan):
        if plan.loads:
            ConnectorWorker.start_loads, keys = start, worker._keys_for(plan)
            names = [n for run in plan.loads[0].runs for n in keys.of(run, worker._groups[0])]
            assert all(worker._cache.client.batch_delete(names[len(names) * blocks // 8 :]))
        start(worker, plan)

    ConnectorWorker.start_loads = delete_first


def forget(llm, in_the_store_too=False):
    assert llm.reset_prefix_cache(reset_connector=in_the_store_too)


def ask_with(llm, prompt, sampling):
    from vllm import SamplingParams

    asked = {"prompt_token_ids": prompt}
    llm.generate(asked, SamplingParams(max_tokens=1, **sampling), use_tqdm=False)


def test_each_miss_has_its_reason(etcd, tmp_path):
    chance, whole = random.Random(0), 8 * BLOCK
    first, second = (random_tokens(chance, whole + 3) for _ in "12")
    with (
        Cluster(1, etcd=etcd, memory_limit_bytes=BLOCKS * BLOCK_BYTES) as cluster,
        cluster.client() as kv,
        Engine(
            vllm_models.tiny(tmp_path),
            connector(cluster),
            enable_prefix_caching=True,
            served_model_name="chat",
        ) as engine,
    ):
        total = 0

        def explained(prompt, *, keeps_cache=False, **sampling):
            nonlocal total
            if not keeps_cache:
                engine.do(forget)
            engine.do(ask_with, prompt, sampling)
            reported(cluster, total := total + len(prompt))
            (of_node,) = survey.engine_lists(cluster.client_config(), EngineQuery("")).values()
            assert "chat" in of_node.requests[0].engine
            request = of_node.requests[0]
            return {name: n for name, n in request.tokens.items() if name != "computed"}, (
                request.computed
            )

        assert explained(first) == ({}, {"never_seen": whole + 3})
        assert explained(first, keeps_cache=True) == ({"own": whole}, {"last_block": 3})
        assert explained(first + second) == ({"local": whole}, {"never_seen": whole + 6})
        assert explained(first, prompt_logprobs=1) == ({}, {"not_searched": whole, "last_block": 3})
        assert_same_sums(cluster, [engine])

        engine.do(lose_the_rest_of_the_next_load, 5)
        failed = {"load_failed": 3 * BLOCK, "last_block": 3}
        assert explained(first) == ({"local": 5 * BLOCK}, failed)
        # vLLM counts all of that load as cached.
        theirs = engine.do(own_counters)["external_kv_transfer"]
        assert theirs - reported(cluster, total).loaded == 3 * BLOCK

        engine.do(forget)
        kv.delete_range("kv:")
        assert explained(first) == ({}, {"evicted": whole, "last_block": 3})
        limit = {"kv_transfer_params": {"max_offload_tokens": 2 * BLOCK}}
        explained(second, extra_args=limit)
        unsaved = {"not_saved": 6 * BLOCK, "last_block": 3}
        assert explained(second) == ({"local": 2 * BLOCK}, unsaved)

        engine.do(forget, True)
        cluster.wait(lambda: cluster["n0"].said("event=engine_reset"), "an event")
        assert explained(second) == ({}, {"never_seen": whole + 3})
        assert json.dumps(first[:4])[1:-1] not in str(
            survey.engine_lists(cluster.client_config(), EngineQuery(""))
        )


def embed(llm):
    return len(llm.embed({"prompt_token_ids": [5] * 40}, use_tqdm=False)[0].outputs.embedding)


def test_a_model_without_a_kv_cache_is_served_without_the_store(etcd, tmp_path):
    from transformers import BertConfig, BertModel

    sizes = {"hidden_size": 64, "num_attention_heads": 2, "intermediate_size": 64}
    BertModel(BertConfig(vocab_size=512, num_hidden_layers=1, **sizes)).save_pretrained(tmp_path)
    pooling = {"runner": "pooling", "max_model_len": 128, "async_scheduling": False}
    pooling["skip_tokenizer_init"] = False
    with_tokenizer(tmp_path)
    with (
        Cluster(1, etcd=etcd) as cluster,
        Engine(tmp_path, connector(cluster), **pooling) as engine,
    ):
        assert engine.do(embed) == 64
