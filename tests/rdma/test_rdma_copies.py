"""Rebuilds, moves and hot copies are pulls from one node's memory to another's."""

from __future__ import annotations

import fabric
import pytest
from hosts import KiB, Lab, metric, totals, value_of

from p2pkv import Client

PACKET_BYTES = 4 * KiB
BLOCK_BYTES = 64 * KiB
BLOCKS = {f"block {number}": value_of(f"block {number}", BLOCK_BYTES) for number in range(32)}


def of_nodes(kv: Client, name: str, *nodes: str) -> float:
    return sum(stats.figures[name] for stats in kv.stats().values() if stats.member.node in nodes)


def replicated(kv: Client, *nodes: str) -> list[float]:
    """Returns the bytes of values that the nodes have got by TCP, and those that they pulled."""
    return [of_nodes(kv, f"replicated_by_{way}_bytes_total", *nodes) for way in ("tcp", "rdma")]


@pytest.mark.parametrize("end", ["kill", "terminate"])
def test_the_copies_of_a_node_that_dies_or_drains_are_pulled(lab: Lab, end: str) -> None:
    settings = {"replication_factor": 2, "bucket_count": 16, "rebuild_delay_s": 1.0}
    lab.start_nodes(("node0",), ("node1",), ("client1",), **settings)
    kv = lab.client(path="tcp")

    def all_routes_are_up() -> bool:
        kv.batch_put(BLOCKS)
        return metric(kv, "backups_pulling_by_rdma") == 6

    lab.wait(all_routes_are_up, "each node pulls from the other two")
    lost, before = of_nodes(kv, "objects", "n2") * BLOCK_BYTES, replicated(kv, "n0", "n1")
    packets = fabric.packets("node0") + fabric.packets("node1")
    getattr(lab["n2"], end)()
    lab.wait_settled(["n0", "n1"])
    lab.wait_copied()
    after = replicated(kv, "n0", "n1")
    by_tcp, by_rdma = (now - then for now, then in zip(after, before, strict=True))
    totals["replicated_by_tcp_bytes"] += int(by_tcp)
    assert by_tcp == 0 < lost <= by_rdma
    assert fabric.packets("node0") + fabric.packets("node1") - packets >= lost // PACKET_BYTES
    lab["n0"].kill()
    are_right = kv.batch_get(list(BLOCKS)) == list(BLOCKS.values())
    assert are_right


def test_hot_copies_are_pulled(lab: Lab) -> None:
    """Any reader overloads a node with so slow a network. The holder has no bucket.

    The first copy may come by TCP, since it makes the holder connect.
    """
    lab.start_node(("node0",), network_bytes_per_s=10_000)
    holder = lab.start_node(("node1",), weight=0)
    lab.seeds = [lab.wait_settled(["n0"]).nodes["n0"].control[0]]
    lab.wait(lambda: holder.serves, "the holder serves")
    kv = lab.client(path="tcp")

    def is_read_at_the_holder(key: str) -> bool:
        before = of_nodes(kv, "hits_total", "n1")
        is_right = all(kv.batch_get([key]) == [BLOCKS[key]] for _ in range(8))
        assert is_right
        return of_nodes(kv, "hits_total", "n1") > before

    for key in list(BLOCKS)[:3]:
        before, packets = replicated(kv, "n1"), fabric.packets("node1")
        kv.put(key, BLOCKS[key], write_once=True)
        lab.wait(lambda key=key: is_read_at_the_holder(key), f"the copy of {key} is read")
    assert replicated(kv, "n1") == [before[0], before[1] + BLOCK_BYTES]
    assert fabric.packets("node1") - packets >= BLOCK_BYTES // PACKET_BYTES
