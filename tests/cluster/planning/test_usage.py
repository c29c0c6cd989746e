"""What a node reports about its room, and what a survey assumes of nodes that do not respond."""

import asyncio
from contextlib import closing, contextmanager
from random import Random

import pytest
from simulators.memory_device import MemoryDevice
from storeside import KIB, MIB, Keyed, S
from test_room import GIB, Fleet

from p2pkv.cluster.planning.usage import UNKNOWN, USABLE, Resource, ResourceUsage, report_of
from p2pkv.cluster.planning.usage_survey import survey
from p2pkv.protocol.requests import Lost, Reply
from p2pkv.protocol.tenants import Tenant, Tenants, prefix_of
from p2pkv.protocol.wire import Kind, UsageReport
from p2pkv.store.recovery import Lineage
from p2pkv.store.tier import TierOptions

MEMORY_BYTES, INDEX_BYTES = 256 * KIB, MIB
SEGMENTS, SEGMENT_BYTES = 32, 128 * KIB
DISK_BYTES = SEGMENTS * SEGMENT_BYTES // 10**6 * 10**6
"""A disk computes shares from its size in whole megabytes."""
PREFIX = prefix_of(1, b"aaaaa")


def with_tenant(kv, **shares):
    kv.store.set_tenants(Tenants(present=(Tenant(name="a", prefix=PREFIX, **shares),)))
    return kv


@contextmanager
def with_disk(**shares):
    with closing(MemoryDevice(Random(1), SEGMENTS, SEGMENT_BYTES).open(1, S, 10**18)) as disk:
        tier = TierOptions(disk, lambda: Lineage("", 0), "all", threaded=False)
        with Keyed(MEMORY_BYTES, tier=tier) as kv:
            yield with_tenant(kv, **shares)


def limits_of(kv):
    """Returns the capacities behind the reported limits, except those of hard pins."""
    limits = report_of(kv.store).limits.items()
    return {name: limit / USABLE for name, limit in limits if not name.startswith("pins")}


def test_a_node_without_a_disk_is_limited_by_its_memory_and_index_and_so_is_a_tenant():
    with Keyed(MEMORY_BYTES, metadata_limit_bytes=INDEX_BYTES) as kv:
        whole = {"memory": MEMORY_BYTES, "metadata": INDEX_BYTES}
        assert limits_of(kv) == limits_of(with_tenant(kv)) == whole
        quarter = {f"{name}/1": size / 4 for name, size in whole.items()}
        assert limits_of(with_tenant(kv, memory_max=0.25)) == whole | quarter


@pytest.mark.parametrize(
    ("memory_max", "disk_max", "expected"),
    [
        (1, 0.25, {"disk/1": DISK_BYTES / 4}),
        (0.25, 1, {}),
        (0.5, 0, {"memory/1": MEMORY_BYTES / 2}),
        (0.5, 0.01, {"memory/1": MEMORY_BYTES / 2}),
    ],
)
def test_a_tenant_on_a_large_disk_is_limited_by_its_larger_share(memory_max, disk_max, expected):
    with with_disk(memory_max=memory_max, disk_max=disk_max) as kv:
        limits = limits_of(kv)
    assert {name: limits[name] for name in limits.keys() & {"disk/1", "memory/1"}} == expected


def test_a_tenant_uses_what_the_disk_charges_it_and_knows_when_that_exceeds_its_share():
    with with_disk(memory_min=0.5, disk_max=0.25) as kv:
        tier, keys = kv.store.tier, [b"%s%d" % (PREFIX, number) for number in range(400)]
        for key in keys:
            if tier.exceeds_share(key, 4 * KIB):
                break
            kv.put(key, size=4 * KIB)
            tier.write(kv.now)
            tier.disk.work(kv.now)
        used = report_of(kv.store).used["disk/1"]
        assert used == pytest.approx(DISK_BYTES / 4, rel=0.02)
        assert not tier.exceeds_share(b"no tenant's", 4 * KIB)


def test_a_name_that_a_later_release_may_add_is_a_resource_of_its_own():
    usage = ResourceUsage.of(UsageReport({"memory/3": 1, "pins": 2, "gpu/a": 3}, {}, {}))
    assert list(usage.limits) == [Resource("memory", 3), Resource("pins"), Resource("gpu/a")]


def test_a_silent_node_has_no_room_unless_it_holds_no_bucket():
    fleet = Fleet(2, 16)
    fleet.join("new")
    for name in fleet.view.nodes:
        fleet.set(name, control=(name,))

    async def ask(endpoint, _kind, _body):
        return Reply(Kind.USAGE_REPORT, fleet.report("n0"), ()) if endpoint == "n0" else Lost("")

    reports = asyncio.run(survey(ask, fleet.view, fleet.view.nodes, 60))
    assert reports["n0"] == fleet.report("n0")
    assert reports["n1"] is UNKNOWN
    assert reports["new"].limits["memory"] == USABLE * GIB
