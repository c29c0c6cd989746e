"""An engine beside a disk that reads more slowly than the engine computes."""

import os
import sys
from contextlib import closing
from pathlib import Path

import pytest
from clusters import Cluster
from cold_values import MIB, leave_on_disk, map_indexes
from support import figure

from p2pkv import clock
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.reasons import NotLoaded
from p2pkv.errors import DeadlineExceeded

sys.path.append(str(Path(__file__).parents[2] / "benchmarks"))
from lib.slow_drives import slow_drives
from modelless import PATIENT, ArrayPages, ModellessEngine

BLOCKS, BLOCK_BYTES = 32, 32 << 10
READ_S = 0.25
"""The disk takes at least this long for a prompt."""


@pytest.fixture(scope="module")
def cluster(etcd, tmp_path_factory):
    folder = tmp_path_factory.mktemp("disk")
    variables = slow_drives(folder, reads=int(BLOCKS * BLOCK_BYTES / READ_S))
    disk = {"disk_path": [f"{folder}/drive"], "disk_limit": 128 * MIB, "disk_writes_per_day": 0}
    with Cluster(0, etcd=etcd, memory_limit_bytes=8 * MIB) as cluster:
        cluster.add_node("a", prefix=["env", *map("=".join, variables.items())], **disk)
        yield cluster


@pytest.fixture
def engine(cluster):
    where = {"etcd_endpoints": cluster.etcd.endpoints, "cluster": cluster.name}
    pages, cache = ArrayPages(BLOCKS + 1, BLOCK_BYTES, 2), PATIENT | {"compute_bytes_per_s": None}
    with closing(ModellessEngine(pages, blocks_per_group=8, cache=cache, **where)) as engine:
        map_indexes(cluster, engine.cache)
        yield engine


def leave_on_drive(cluster):
    """Also waits for the disk's write buffers, from which a read would be fast."""
    leave_on_disk(cluster)
    with cluster.client() as kv:
        size = figure(kv, "disk_value_bytes")
        cluster.wait(lambda: figure(kv, "disk_written_bytes_total") >= size, "the drive has all")


def cold_prompts(cluster, engine, count):
    prompts = [[os.urandom(32) for _ in range(BLOCKS)] for _ in range(count)]
    for names in prompts:
        engine.serve(names)
    leave_on_drive(cluster)
    return prompts


def set_prefill_time(engine, seconds):
    for _ in range(3):
        engine.cache.pace.computed(BLOCKS, seconds)


def test_a_declined_hit_is_not_read_and_hits_in_memory_next_time(cluster, engine):
    first, names = cold_prompts(cluster, engine, 2)
    assert len(engine.serve(first).loaded) == BLOCKS  # The node measures its disk.
    set_prefill_time(engine, READ_S / 8)
    kv = engine.cache.client
    loaded, blocks = figure(kv, "disk_loaded_bytes_total"), sorted(kv.scan_keys("kv:"))
    # The idle disk reads the first blocks to measure itself, and a repeated lookup finds those.
    served = engine.serve(names)
    assert len(served.saved) == BLOCKS - len(served.loaded) > BLOCKS / 2
    assert engine._scheduler.take_skipped()[0] == {NotLoaded.SLOWER: len(served.saved)}
    again = engine.serve(names)
    assert (len(again.loaded), again.wrong) == (BLOCKS, 0)
    assert figure(kv, "disk_loaded_bytes_total") - loaded < BLOCKS * BLOCK_BYTES / 2
    assert sorted(kv.scan_keys("kv:")) == blocks


def test_a_disk_hit_ignores_the_network_cost_estimate_and_is_not_timed_as_remote(cluster, engine):
    (names,) = cold_prompts(cluster, engine, 1)
    set_prefill_time(engine, 100)
    for _ in range(3):
        engine.cache.pace.loaded(BLOCKS, BLOCKS * BLOCK_BYTES, 1000, clock.monotonic())
    assert not engine.cache.pace.pays(BLOCKS, clock.monotonic())
    assert len(engine.serve(names, saves=False).loaded) == BLOCKS
    ((*_, local_blocks),) = engine._worker.take_saved().loads
    assert local_blocks in (None, BLOCKS)


def test_blocks_that_the_engine_has_return_to_memory_without_a_read(cluster, engine):
    (names,) = cold_prompts(cluster, engine, 1)
    loaded = figure(engine.cache.client, "disk_loaded_bytes_total")
    served = engine.serve(names, own=BLOCKS - 4)
    assert (len(served.loaded), len(served.saved), served.wrong) == (4, BLOCKS - 4, 0)
    assert all(engine.cache.host.has_in_memory(served.saved))
    assert (figure(engine.cache.client, "disk_loaded_bytes_total") - loaded) // BLOCK_BYTES == 4


@pytest.mark.timed
def test_timeouts_open_the_circuit_breaker_only_if_the_node_fails_a_probe(cluster):
    config = CacheConfig(unsized_timeout_s=0.02, probe_timeout_s=3)
    with Cache(cluster.client(path="tcp"), config, owned=True) as cache:
        cache.client.batch_put(dict.fromkeys(keys := [f"kv:{n}" for n in range(4)], bytes(MIB)))
        leave_on_drive(cluster)
        assert [type(*cache.get([key])) for key in keys] == [DeadlineExceeded] * 4
        cluster.wait(lambda: not cache.calls.health.suspects, "the node is probed")
        assert cache.figures()["breakers_opened_total"] == 0
        cluster["a"].pause()
        try:
            cluster.wait(lambda: cache.get(keys) and cache.failing_nodes, "the breaker opens")
        finally:
            cluster["a"].resume()
        assert cache.figures()["breakers_opened_total"] == 1
