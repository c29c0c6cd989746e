"""An authority whose etcd loses its data: what it notices, declares, and counts on."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import pytest

from p2pkv.cluster.metadata.authority import EtcdAuthority
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.records import BucketChange, BucketRecord, Meta, NodeRecord
from p2pkv.testing.etcd import EtcdCluster, empty, restore
from p2pkv.testing.waiting import until
from p2pkv.types import BootId, BucketId, Epoch, Member, NodeId, Revision

pytestmark = [pytest.mark.timed, pytest.mark.processes]

META = Meta(bucket_count=2, hash_scheme="xxh3", cluster_id="f")
N1, N2 = NodeId("n1"), NodeId("n2")
K = BucketId(0)
CALENDAR = 1_700_000_000


@pytest.fixture
def server() -> Iterator[EtcdCluster]:
    with EtcdCluster() as cluster:
        yield cluster


class Node:
    """A registered node that follows etcd, and what it knows."""

    def __init__(self, authority: EtcdAuthority, cluster_view: ClusterView) -> None:
        self.authority = authority
        self.cluster_view = cluster_view
        self.revisions = [cluster_view.view.revision]

    async def follow(self) -> None:
        async with aclosing(self.authority.follow(self.cluster_view.view)) as deltas:
            async for delta in deltas:
                self.cluster_view.take_delta(delta)
                self.revisions.append(delta.revision)

    async def change(self, epoch: int) -> None:
        me, known = self.cluster_view.me, self.cluster_view.view.buckets.get(K)
        record = BucketRecord(
            epoch=Epoch(epoch), generation=1, primary=me, in_sync=(me,), assigned=(me.node,)
        )
        expected = known.mod_revision if known else Revision(0)
        outcomes = await self.authority.update_buckets([BucketChange(K, expected, record)])
        assert outcomes[0].won
        self.cluster_view.take_records((o.bucket, o.current) for o in outcomes)

    async def watched(self, revision: Revision) -> None:
        """Waits for the watch, which may report a node's own change after etcd's answer."""
        await until(lambda: self.revisions[-1] >= revision, "the watch did not report the change")

    async def declared(self) -> None:
        await until(lambda: self.cluster_view.view.history.mark, "no other history was declared")


@asynccontextmanager
async def living(server: EtcdCluster, name: NodeId) -> AsyncIterator[Node]:
    config = server.config(session_ttl_s=5, attempt_timeout_s=0.5)
    async with EtcdAuthority(config, "c", calendar=lambda: CALENDAR) as authority:
        await authority.ensure_meta(META)
        boot = await authority.register(name, NodeRecord(boot=BootId(0), control=("tcp://h:1",)))
        node = Node(authority, ClusterView(Member(name, boot), await authority.load(), "f"))
        following = asyncio.create_task(node.follow())
        try:
            yield node
        finally:
            following.cancel()
            await asyncio.gather(following, return_exceptions=True)


def delete_all(server: EtcdCluster) -> None:
    server.ctl("del", "", "--prefix")


@pytest.mark.parametrize("lose", [empty, delete_all])
async def test_a_node_detects_an_emptied_etcd_and_restores_its_records(
    server: EtcdCluster, lose: Callable[[EtcdCluster], None]
) -> None:
    async with living(server, N1) as node:
        for epoch in (1, 2, 3):
            await node.change(epoch)
        before = node.cluster_view.view.buckets[K]
        await asyncio.to_thread(lose, server)
        await node.declared()
        assert node.cluster_view.view.meta == META
        assert node.cluster_view.view.boots == {N1: 1}
        assert node.revisions == sorted(node.revisions)
        changes = node.cluster_view.memories()
        assert [change.record.epoch for change in changes] == [before.mod_revision]
        outcomes = await node.authority.update_buckets(changes)
        assert outcomes[0].won
        node.cluster_view.take_records((o.bucket, o.current) for o in outcomes)
        assert not node.cluster_view.memories()
        await node.authority.update_node()
        assert N1 in (await node.authority.load()).nodes
        await node.change(before.mod_revision + 1)


async def test_a_later_reader_learns_of_the_voters_without_a_bucket(server: EtcdCluster) -> None:
    async with living(server, N2) as idle, living(server, N1) as node:
        await node.change(1)
        # Either node may declare the history, and goes by what its watch has reported.
        for either in (idle, node):
            await either.watched(node.cluster_view.view.buckets[K].mod_revision)
        await asyncio.to_thread(delete_all, server)
        await node.declared()
        assert (await node.authority.load()).history.idle_voters == (idle.cluster_view.me,)


async def test_a_guard_from_before_the_data_were_replaced_does_not_hold(
    server: EtcdCluster, tmp_path: Path
) -> None:
    """etcd's own numbers come again, and would fit."""
    async with living(server, N1) as node:
        await node.change(1)
        server.ctl("snapshot", "save", str(tmp_path / "backup"))
        old = node.cluster_view.view.buckets[K]
        await node.change(2)
        await asyncio.to_thread(restore, server, tmp_path / "backup")
        outcomes = await node.authority.update_buckets(
            [BucketChange(K, old.mod_revision, old.record)]
        )
        assert not outcomes[0].won
        await node.declared()
        outcomes = await node.authority.update_buckets(
            [BucketChange(K, old.mod_revision, old.record)]
        )
        assert outcomes[0].lost
        assert node.cluster_view.view.buckets[K].record.epoch == 2


async def test_a_restored_etcd_reuses_no_boot_number(server: EtcdCluster, tmp_path: Path) -> None:
    """Neither while nobody has written back what it forgot, nor after that."""
    async with living(server, N1) as first:
        for epoch in range(1, 20):
            await first.change(epoch)
        server.ctl("snapshot", "save", str(tmp_path / "backup"))
        async with living(server, N2) as second:
            assert second.cluster_view.me.boot == 1
            # It can write back only what it has heard.
            await until(lambda: N2 in first.cluster_view.view.boots, "it hears of the other")
            await second.authority.deregister()
        await asyncio.to_thread(restore, server, tmp_path / "backup")
        await first.declared()
        assert (await first.authority.load()).boots == {N1: 1, N2: 1}
        await first.authority.deregister()
    await asyncio.to_thread(restore, server, tmp_path / "backup")
    async with living(server, N2) as third:
        assert third.cluster_view.me.boot == CALENDAR


async def test_an_etcd_restart_is_not_treated_as_data_loss(server: EtcdCluster) -> None:
    async with living(server, N1) as node:
        await node.change(1)
        await asyncio.to_thread(server.members[0].restart)
        await node.change(2)
        assert not node.cluster_view.view.history.mark
        assert not (await node.authority.load()).history.mark
