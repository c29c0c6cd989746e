"""No table of the connector grows with requests, aborts, LoRAs or weight updates."""

import random
from collections import Counter

import pytest
import vllm_models
from clusters import Cluster
from containers import grown, item_counts
from test_vllm_identity import LORA, lora_request
from vllm_forks import Engine, clear_own_caches, connector, core_of, end_saves, update
from vllm_traffic import random_tokens, serve

from p2pkv.testing.waiting import wait_for

ROUNDS = 8
DESCRIPTORS = 4
"""A pooled connection to one node polls this many, once it is fully open."""
BOUNDED = {
    "SavePlanner._homes",  # By the number of a block in vLLM's cache.
    "RemoteSearchPolicy._saved",  # An LRU cache.
    "RecentRuns._checked",  # Its items expire, and REMEMBERED_MAX bounds it.
    "NativeRoutes._fields",  # By thread.
}


def counts_of(llm):
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    end_saves(llm)
    halves = [core_of(llm).scheduler.connector, get_kv_transfer_group()]
    # The first usage report opens connections, which would look like growth.
    wait_for(lambda: all(map(has_reported, halves)), "the usage is not reported")
    return item_counts(halves)


def has_reported(half):
    return not (half._tally._unreported or any(dict(half._cache.usage._counts).values()))


@pytest.mark.timeout(1800)
def test_no_table_keeps_growing(etcd, tmp_path):
    def play(number):
        chance, folder = random.Random(number), tmp_path / str(number)
        folder.mkdir()
        prompts = [random_tokens(chance, 200) for _ in range(8)]
        engine.do(serve, prompts)
        engine.do(clear_own_caches)
        events["aborts"] += engine.do(serve, prompts, number).answers.count(None)
        adapter = vllm_models.lora(folder / "lora", seed=number)
        engine.ask(prompts[0], lora_request=lora_request(f"lora-{number}", number + 1, adapter))
        engine.do(lambda llm: llm.llm_engine.remove_lora(number + 1))
        engine.do(update, vllm_models.tiny(folder / "weights", seed=number + 1))
        engine.do(clear_own_caches)

    model, events = vllm_models.tiny(tmp_path / "model"), Counter()
    with Cluster(1, etcd=etcd) as cluster, Engine(model, connector(cluster), **LORA) as engine:
        play(0), play(1)
        before = engine.do(counts_of)
        for number in range(2, 2 + ROUNDS):
            play(number)
        after = engine.do(counts_of)
    # Whenever more threads than before call a client concurrently, its pool opens a connection.
    before["Reactor._readers"] = DESCRIPTORS * after["Pool._made"]
    growing = grown(before, after, ROUNDS - 1)
    assert len(before) > 50
    assert events["aborts"] >= ROUNDS // 2
    assert not (others := {n: growing[n] for n in growing.keys() - BOUNDED}), str(others)
