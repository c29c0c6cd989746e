"""A handover ends although the successor's drive is slow, and one that hangs blocks no client."""

import math

import pytest
from replicated import BEACON_NS, SLOW_NS, Cluster

from p2pkv.replication import Role


class BusyDrive:
    """Stands for a ``Successor``. Each write that the primary accepts needs another sync."""

    def __init__(self, cluster, sync_ns):
        self._cluster, self.sync_ns = cluster, sync_ns
        self._synced_at, self.has_changes = 0, True

    def prepare(self, session, succession, is_final):
        if is_final and self.has_changes:
            self._synced_at, self.has_changes = self._cluster.now + self.sync_ns, False
        return self._cluster.now >= self._synced_at


def hand_over(sync_ns, ticks):
    """Returns the primary, and for how long it has paused."""
    cluster = Cluster("ab")
    a, b, paused_ns = cluster.start("a", "b"), cluster["b"], 0
    cluster.with_disks.add(b.me)
    b.replica.log.successor = drive = BusyDrive(cluster, sync_ns)
    cluster.set_record(assigned=("b",))
    for node in cluster:
        node.learns_record()
    for _ in range(ticks):
        cluster.tick()
        if a.replicas.proposals:
            break
        drive.has_changes |= a.replica.serving
        paused_ns += BEACON_NS * (a.replica.role is Role.HANDING)
    return a, paused_ns


@pytest.mark.parametrize("sync_ns", [SLOW_NS // 2, 2 * SLOW_NS, 10 * SLOW_NS])
def test_a_bucket_moves_under_writes_that_each_need_a_slow_sync(sync_ns):
    a, paused_ns = hand_over(sync_ns, ticks=400)
    assert a.proposal().record.primary.node == "b"
    assert sync_ns <= paused_ns <= sync_ns + SLOW_NS + 2 * BEACON_NS


def test_a_drive_that_hangs_pauses_the_bucket_only_once():
    a, paused_ns = hand_over(math.inf, ticks=400)
    assert (a.replica.role, a.replicas.proposals) == (Role.ACTIVE, [])
    assert paused_ns <= SLOW_NS + BEACON_NS
