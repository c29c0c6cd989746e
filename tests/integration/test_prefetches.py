"""What the adapters' lookups bring up from the disks of two nodes."""

import os
import sys
from contextlib import closing
from pathlib import Path

import pytest
from cold_values import MIB, blocks_in_memory, leave_on_disk, map_indexes, nodes_with_disks

from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.vllm.tier.lookups import TierLookups

sys.path.append(str(Path(__file__).parents[2] / "benchmarks"))
from modelless import PATIENT, ArrayPages, ModellessEngine


@pytest.fixture(scope="module")
def cluster(etcd, tmp_path_factory):
    with nodes_with_disks(etcd, tmp_path_factory.mktemp("disks"), 2) as cluster:
        yield cluster


@pytest.fixture
def cache(cluster):
    with Cache(cluster.client(timeout=30), CacheConfig(**PATIENT), owned=True) as cache:
        cache.client.delete_range("")
        yield cache


@pytest.mark.parametrize("placement", [None, "hash"])
def test_the_connector_prefetches_only_up_to_a_block_that_lacks_a_shard(
    cluster, cache, monkeypatch, placement
):
    monkeypatch.setattr("p2pkv.adapters.cache.cache.LOOKUP_KEYS_MAX", 16)
    where = {"etcd_endpoints": cluster.etcd.endpoints, "cluster": cluster.name}
    names, pages = [os.urandom(32) for _ in range(40)], ArrayPages(41, 8192, 2)
    with closing(
        ModellessEngine(pages, placement=placement, blocks_per_group=4, **where)
    ) as engine:
        engine.serve(names[:25])
        hit = blocks_in_memory(cluster)
        cache.client.delete(engine.serve(names).saved[0])
        engine.serve(names, saves=False)
        leave_on_disk(cluster)
        assert len(engine.admit(names)[1].loads[0].blocks) == 25
        assert blocks_in_memory(cluster, engine.cache) == hit


@pytest.mark.parametrize("way", ["tier", "match", "exists"])
def test_only_exists_prefetches_keys_after_the_first_miss(cluster, cache, way):
    keys = [b"kv:%d, group 0" % n for n in range(20)]
    stored = keys[:9] + keys[10:]
    cache.client.batch_put(dict.fromkeys(stored, bytes(4096)))
    leave_on_disk(cluster)
    if way == "tier":
        lookups = TierLookups(cache, list)
        for key in keys:
            lookups.lookup(key, "r")
        lookups.step_ended()
        cluster.wait(lambda: lookups.lookup(keys[0], "r"), "the lookup has not ended")
    else:
        getattr(cache, way)(keys)
    assert blocks_in_memory(cluster, cache) == set(stored if way == "exists" else keys[:9])


def test_shared_memory_reads_let_the_prefetch_of_a_long_hit_continue(cluster, cache):
    keys = [b"kv:{one node}%d" % n for n in range(24)]
    cache.client.batch_put(dict.fromkeys(keys, bytes(MIB // 4)))
    leave_on_disk(cluster)
    map_indexes(cluster, cache)
    assert cache.match(keys) == len(keys)
    for key in keys:
        cluster.wait(lambda key=key: cache.host.has_in_memory([key])[0], "a value stays on disk")
        assert cache.client.get(key)


def test_the_prefetches_of_aborted_requests_do_not_hold_up_the_next(cluster, cache):
    where = {"etcd_endpoints": cluster.etcd.endpoints, "cluster": cluster.name}
    *aborted, wanted = ([os.urandom(32) for _ in range(blocks)] for blocks in [8] * 6 + [4])
    with closing(ModellessEngine(ArrayPages(9, MIB // 4, 1), **where)) as engine:
        hit = set([engine.serve(names) for names in (*aborted, wanted)][-1].saved)
        leave_on_disk(cluster)
        for request in [engine.look_up(names)[0] for names in aborted]:
            engine.finish(request)
        engine.look_up(wanted)
        cluster.wait(lambda: hit <= blocks_in_memory(cluster), "the hit stays on disk")
