"""What is said of a cluster's curves."""

import pytest

from p2pkv.cluster.metadata.records import View
from p2pkv.protocol.wire import NodeStats
from p2pkv.server.monitoring.observation import Observation
from p2pkv.server.monitoring.reports import EngineUsage, NodeReport, NodeResponse
from p2pkv.server.monitoring.sizing import sizing
from p2pkv.store.miss_ratio_curve import PRESENT, STEPS, MissRatioCurve
from p2pkv.types import Member


def node(rate, asked=5000, name="a", loaded=0, engines=(), recalls=0, **figures):
    """``rate`` gives the hit rate for a factor of the memory; with None there is no curve."""
    found = rate and [asked * rate(step / PRESENT) for step in range(STEPS + 1)]
    curve = rate and MissRatioCurve(asked, found, asked, asked, loaded)
    usual = {"memory_limit_bytes": 16 << 30, "objects_evicted_total": 1, "metadata_limit_bytes": 9}
    return NodeResponse(
        NodeStats(Member(name, 1), {}, usual | figures),
        report=NodeReport(
            curve=curve, engines=list(engines), recalls=recalls, recall_s=recalls / 4
        ),
    )


def told(*nodes):
    return sizing(Observation("x", None, dict(zip("abc", nodes, strict=False))))


def beside_engine(**counts):
    figures = {"engine_cache_bytes": 8 << 30, "redundant_evicted_bytes_total": 1}
    return node(rising, engines=[EngineUsage("f", "m", counts)], **figures)


def rising(factor):
    return min(0.8, 0.4 * factor)


@pytest.mark.parametrize(
    ("said", "words"),
    [
        (node(rising), "twice the memory (32.0 GiB) 80% instead of 40% of the bytes"),
        (node(rising), "Beyond 32.0 GiB you gain little. With half the memory, the hit rate would"),
        (node(lambda f: 0.5 * (f > 3.5)), "four times the memory (64.0 GiB) 50% instead of 0%"),
        (node(lambda f: min(0.5, f)), "added little. Down to 8.0 GiB you lose little."),
        (node(lambda f: 0.5, objects_evicted_total=0), "Nothing has been evicted yet"),
        (node(rising, memory_missing_bytes=8 << 30), "twice the memory (16.0 GiB)"),
        (node(rising, loaded=2500, disk_limit_bytes=1), "the disks, the hit rate was 90%"),
        (node(rising, loaded=50, disk_limit_bytes=1), "1.0 points more. The disks keep up now"),
        (node(rising, disk_limit_bytes=1, disk_behind=1), "limits that gain on a"),
        (node(rising, asked=0), "too little traffic"),
        (node(rising, asked=999), "999 of 1000"),
        (node(rising, metadata_bytes=9), "raise `metadata_limit_bytes`"),
        (node(rising, engine_cache_bytes=8 << 30), "8.0 GiB, and their hits are not counted"),
        (beside_engine(inclusive_requests=9), "Exclusive caching was off for all requests"),
        (beside_engine(exclusive_requests=1, inclusive_requests=9), "on for 10% of the requests"),
        (beside_engine(exclusive_requests=1), "together hold up to 24.0 GiB"),
        (node(rising, recalls=1200), "1,200 recalls, 0.25 s on average. Sticky routing"),
        (node(None), "No estimate is available"),
    ],
)
def test_the_sizing_message_matches_the_curve_and_metrics(said, words):
    assert words in told(said).message


def test_nodes_are_weighted_by_traffic_and_unresponsive_ones_are_named():
    result = told(node(rising, 900), node(lambda f: 0, 300, "b"), NodeResponse(None))
    assert "(64.0 GiB) 60% instead of 30%" in result.message
    assert "excludes c" in result.message
    assert result.enough_bytes == 64 << 30


@pytest.mark.parametrize(
    ("copies", "asked", "words"),
    [
        (
            1,
            5000,
            "would halve the cache's capacity, "
            "and the memory hit rate would be about 20% instead of 40%",
        ),
        (2, 5000, "2 times as much, and the memory hit rate would be about 80% instead of 40%"),
        (2, 0, "2 times as much. "),
        (5, 5000, "5 times as much. "),
    ],
)
def test_the_advice_states_the_capacity_and_hit_rate_cost_of_replication(copies, asked, words):
    nodes = {name: node(rising, asked, name) for name in "abcde"}
    assert words in sizing(Observation("x", View(copies=copies), nodes)).copies
    assert not sizing(Observation("x", View(copies=copies), {"a": nodes["a"]})).copies


@pytest.mark.parametrize(("loaded", "saved"), [(0, 6000), (1000, 4000)])
def test_drive_advice_depends_on_new_bytes_and_memory_misses(loaded, saved):
    day = {"put_bytes_total": saved, "uptime_s": 86400}
    drives = told(*[node(rising, loaded=loaded, **day)] * 2).drives
    assert [drive.bytes_per_day for drive in drives] == [40, 200, 600]
    assert (drives[1].gain_min, drives[1].gain_max) == pytest.approx((0.044, 0.116))
    assert not told(node(lambda f: 0.5, **day)).drives


def test_write_backs_do_not_count_as_new_bytes_for_a_drive():
    inclusive = node(rising, put_bytes_total=6000, uptime_s=86400)
    exclusive = node(
        rising, put_bytes_total=25_000, redundant_evicted_bytes_total=19_000, uptime_s=86400
    )
    assert told(exclusive).drives == told(inclusive).drives != []
