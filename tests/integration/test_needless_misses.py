"""A full store hits nearly as often as an ideal LRU cache, whatever the sizes of its values."""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from clusters import Cluster
from seeds import new_seed
from storeside import MIB, Keyed

from p2pkv.protocol.tenants import Tenant, Tenants, prefix_of

sys.path.insert(0, str(Path(__file__).parents[2] / "benchmarks"))

from lib.needless_misses import IdealCache, Model, NodeCache, StoreCache, Workload, hit_rate

MEMORY = 64 * MIB
LOSS_MAX = 5
"""Points of the hit rate."""
A, B = (prefix_of(slot, b"12345") for slot in (1, 2))
SIZES = [(4096, 10240), (3072, 4096), (5120, 8800), (2048, 47104), (2048, 5120, 8800)]
CONDITIONS = {
    "one_save": {"saves_in_flight": 1},
    "eight_saves": {"saves_in_flight": 8},
    "interleaved": {"interleaved": 16},
    "exclusive": {"in_engine": 8},
    "guarantees": {"shares": {A: (0.8, 1), B: (0.2, 1)}},
    "maximums": {"shares": {A: (0.5, 0.5), B: (0.5, 0.5)}, "in_engine": 8},
}


@pytest.fixture
def kv():
    with Keyed(MEMORY) as kv:
        yield kv


def loss_of_store(kv, sizes, turnovers, shares=None, **how):
    prefixes = shares or [b""]
    kv.store.set_alone(0, 1)
    present = (
        Tenant(name=prefix.hex(), prefix=prefix, memory_min=least, memory_max=most)
        for prefix, (least, most) in (shares or {}).items()
    )
    kv.store.set_tenants(Tenants(present=tuple(present)))
    models = [Model(size, prefix) for size in sizes for prefix in prefixes]
    workload = Workload(MEMORY, models, new_seed(), turnovers, **how)
    capacities = {prefix: MEMORY * (shares[prefix][0] if shares else 1) for prefix in prefixes}
    ideal = hit_rate(IdealCache(capacities), workload)
    real, stats = hit_rate(StoreCache(kv.store), workload), kv.stats
    assert 30 < ideal < 99 or workload.former_models  # The new model's prompts may all fit.
    assert stats.objects > 2000
    assert bool(stats.counters.redundant_evicted_bytes) == bool(workload.in_engine)
    return ideal - real, stats.counters.moved_bytes / stats.counters.put_bytes


def test_uniform_value_sizes_match_ideal_lru_with_almost_no_compaction(kv):
    lost, moved = loss_of_store(kv, [8192], 8)
    assert lost <= 0.5
    assert moved <= 0.001


@pytest.mark.long_unless("(4096, 10240)-eight_saves-8")
@pytest.mark.parametrize(
    ("sizes", "condition", "turnovers"),
    [
        (SIZES[0], "eight_saves", 8),
        (SIZES[0], "interleaved", 8),
        (SIZES[1], "guarantees", 8),
        (SIZES[4], "exclusive", 8),
        *(pytest.param(s, c, 16, marks=pytest.mark.long) for s in SIZES for c in CONDITIONS),
    ],
    ids=str,
)
def test_mixed_value_sizes_stay_near_ideal_lru_with_little_compaction(
    kv, sizes, condition, turnovers
):
    lost, moved = loss_of_store(kv, sizes, turnovers, **CONDITIONS[condition])
    assert lost <= LOSS_MAX
    # Interleaved saves mix the sizes so finely that evicting in order hardly merges any holes.
    assert moved <= (0.35 if condition == "interleaved" else 0.1)


@pytest.mark.long_unless("4096-10240")
@pytest.mark.parametrize(("former", "new"), [(4096, 10240), (2048, 20480), (10240, 4096)])
def test_a_new_model_keeps_its_prompts_after_interleaved_saves(kv, former, new):
    lost, _ = loss_of_store(kv, [new], 3, interleaved=16, former_models=[Model(former)])
    assert lost <= LOSS_MAX


@pytest.mark.long_unless("*-6-auto")
@pytest.mark.parametrize("path", ["tcp", "auto"])
@pytest.mark.parametrize(
    ("sizes", "turnovers"),
    [(SIZES[0], 6), *(pytest.param(sizes, 10, marks=pytest.mark.long) for sizes in SIZES)],
    ids=str,
)
def test_a_real_node_with_mixed_value_sizes_stays_near_ideal_lru(etcd, path, sizes, turnovers):
    workload = Workload(MEMORY, list(map(Model, sizes)), new_seed(), turnovers)
    with (
        Cluster(1, etcd=etcd, memory_limit_bytes=MEMORY, metadata_limit_bytes=MEMORY) as cluster,
        cluster.client(path=path) as kv,
        ThreadPoolExecutor(workload.saves_in_flight) as threads,
    ):
        real = hit_rate(NodeCache(kv, threads), workload)
        [figures] = (node.figures for node in kv.stats().values())
    ideal = hit_rate(IdealCache({b"": MEMORY}), workload)
    assert ideal - real <= LOSS_MAX
    assert figures["compaction_moved_bytes_total"] <= 0.1 * figures["put_bytes_total"]
    assert figures["out_of_order_evictions_total"] <= figures["puts_total"] / 10_000
