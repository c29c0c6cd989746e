"""Touches on real nodes: who gets them, and when a node calls its memory tight."""

import pytest
from clusters import Cluster

from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.exclusive.policy import StoreState
from p2pkv.adapters.keys import HASHED, BlockKeys, Fingerprint, of_run
from p2pkv.adapters.placement.toucher import Toucher, spans_of
from p2pkv.protocol.wire import Touching
from p2pkv.testing.waiting import wait_for

MIB = 1 << 20
VALUE = bytes(16 << 10)
FINGERPRINT = Fingerprint(model="m", dtype="f", block_tokens=16, layout="l")
SHARDS = [BlockKeys(FINGERPRINT, rank, 4096) for rank in range(3)]
PATIENT = CacheConfig(transfer_timeout_s=60, probe_timeout_s=60)


def names(seed, count):
    return [b"%08d%08d" % (seed, at) for at in range(count)]


def keys_of(blocks, home=HASHED):
    return of_run(SHARDS, blocks[0], blocks, home)


def prompt_of(blocks, how=Touching.USED, home=HASHED):
    return list(spans_of(SHARDS, blocks[0], blocks, home, how))


def toucher_of(cache, cache_bytes=0):
    cache.connect(60)
    toucher = Toucher(cache)
    toucher.cache_bytes = cache_bytes
    return toucher


def metric(kv, name):
    return sum(node.figures[name] for node in kv.stats().values())


def test_a_touch_across_nodes_and_messages_finds_only_blocks_with_all_shards(etcd):
    limits = {"batch_keys_max": 16}
    with Cluster(3, etcd=etcd, limits=limits) as cluster, cluster.client() as kv:
        prompts = [names(seed, 40) for seed in range(4)]
        for blocks in prompts:
            kv.batch_put(dict.fromkeys(keys_of(blocks), b"v"))
        kv.delete(keys_of(prompts[2])[3 * 17 + 1])
        with Cache(kv, PATIENT) as cache:
            found = toucher_of(cache).send([prompt_of(blocks) for blocks in prompts], 1)
        assert [at for at, there in enumerate(found) if not there] == [2 * 40 + 17]


def test_a_prompt_touched_in_several_messages_is_evicted_tail_first(etcd):
    small = {"limits": {"batch_keys_max": 16}, "memory_limit_bytes": 4 * MIB}
    with Cluster(1, etcd=etcd, **small) as cluster, cluster.client() as kv:
        blocks = names(0, 60)
        for key in keys_of(blocks):
            kv.put(key, VALUE)
        with Cache(kv, PATIENT) as cache:
            assert all(toucher_of(cache).send([prompt_of(blocks)], 1))
        for number in range(150):
            kv.put(f"other{number}", VALUE)
        there = kv.batch_exists(keys_of(blocks))
        assert 0 < sum(there) < len(there)
        assert there == sorted(there, reverse=True)


@pytest.mark.parametrize("copies", [1, 2])
def test_the_store_state_is_full_only_if_filled_and_under_three_times_the_engine_caches(
    etcd, copies
):
    nodes = {"replication_factor": copies, "memory_limit_bytes": 8 * MIB}
    with (
        Cluster(copies, etcd=etcd, **nodes) as cluster,
        cluster.client() as kv,
        Cache(kv, PATIENT) as cache,
    ):
        first = toucher_of(cache, 2 * MIB)

        def verdict():
            first.send([], 1)
            return first.store

        assert verdict() is StoreState.LARGE
        with Cache(cluster.client(), PATIENT, owned=True) as other:
            second = toucher_of(other, 2 * MIB)
            second.send([], 1)
            assert metric(kv, "engine_cache_bytes") == 2 * MIB, "an engine has counted twice"
            second.send([], 2)
            assert metric(kv, "engine_cache_bytes") == 4 * MIB
            assert verdict() is StoreState.NOT_FULL
            for number in range(600):
                kv.put(f"key{number}", VALUE)
            assert verdict() is StoreState.FULL
            assert first.capacity == pytest.approx(0.9 * 4)
        wait_for(lambda: verdict() is StoreState.LARGE, "an engine that has ended still counts")


def test_a_touch_on_a_dead_node_finds_nothing_and_marks_the_store_unavailable(etcd):
    with Cluster(1, etcd=etcd, memory_limit_bytes=4 * MIB) as cluster, cluster.client() as kv:
        blocks = names(0, 100)
        for key in keys_of(blocks):
            kv.put(key, VALUE)
        with Cache(kv, CacheConfig(transfer_timeout_s=5, probe_timeout_s=60)) as cache:
            toucher = toucher_of(cache, 4 * MIB)
            assert toucher.send([prompt_of(blocks)], 1)[-1]
            assert toucher.store is StoreState.FULL
            cluster["n0"].kill()
            assert toucher.send([prompt_of(blocks)], 1) == [False] * len(blocks)
            assert toucher.store is StoreState.UNAVAILABLE
