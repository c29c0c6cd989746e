"""The records of voters of many nodes, in a real etcd."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Iterator
from types import SimpleNamespace

import pytest
from clusters import PATIENT_ETCD

from p2pkv.cluster.etcd.client import EtcdClient, put
from p2pkv.cluster.membership.fencing import Fencing
from p2pkv.cluster.metadata import voting
from p2pkv.cluster.metadata.etcd_view import Keys
from p2pkv.cluster.metadata.records import NodeRecord, View
from p2pkv.cluster.metadata.voter_board import UNKNOWN_VOTERS, VoterBoard
from p2pkv.config import local
from p2pkv.testing.etcd import EtcdCluster
from p2pkv.types import Member

pytestmark = pytest.mark.processes


class Nodes:
    """Nodes that share one view, and whose rounds the test runs."""

    def __init__(self, etcd: EtcdClient) -> None:
        self.etcd, self.cluster, self.view = etcd, secrets.token_hex(4), View()
        self.votings: dict[str, voting.Voting] = {}

    async def start(self, name: str, boot: int = 1) -> None:
        me = Member(name, boot)
        self.board = VoterBoard(self.etcd, self.cluster, lambda: "")
        await self.board.check_access(name)
        puts = [put(Keys(self.cluster).boot(name), b"%d" % boot)]
        puts += self.board.first_record(me)
        authority = SimpleNamespace(voters=self.board, make_contact=lambda: asyncio.sleep(0))
        seen = SimpleNamespace(view=self.view, me=me)
        self.votings[name] = voting.Voting(authority, seen, Fencing(local(), me), every_s=0)
        self.view.revision = (await self.etcd.txn([], puts)).revision
        self.view.nodes[name] = NodeRecord(boot=boot, control=())

    async def settle(self) -> None:
        for node in self.votings.values():
            await node._round()

    async def lists(self) -> list[bytes]:
        return [kv.key for kv in (await self.etcd.get_prefix(self.board.prefix + b"lists/")).kvs]


@pytest.fixture(scope="module")
def server() -> Iterator[EtcdCluster]:
    with EtcdCluster() as cluster:
        yield cluster


@pytest.fixture
async def nodes(server: EtcdCluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Nodes]:
    monkeypatch.setattr(voting, "SPELLED_OUT_MAX", 2)
    async with EtcdClient(server.config(**PATIENT_ETCD)) as etcd:
        nodes = Nodes(etcd)
        for name in "abcde":
            await nodes.start(name)
        await nodes.settle()
        yield nodes


async def test_nodes_share_one_voter_list(nodes: Nodes) -> None:
    assert len(await nodes.lists()) == 1
    assert await nodes.board.read(Member("c", 1)) == set("abcde")


async def test_a_node_stores_a_list_only_if_those_before_it_do_not(nodes: Nodes) -> None:
    await nodes.start("f")
    assert [await nodes.votings["e"]._round() for _ in range(3)] == [False, False, True]
    assert await nodes.votings["f"]._round()


async def test_a_list_stays_as_long_as_a_voter_names_it(nodes: Nodes) -> None:
    del nodes.votings["e"]
    for name in "fgh":
        await nodes.start(name)
        await nodes.settle()
    assert await nodes.board.read(Member("e", 1)) == set("abcde")
    assert len(await nodes.lists()) == 3
    del nodes.view.nodes["e"]
    await nodes.settle()
    assert len(await nodes.lists()) == 2, "the newest, and the one that it has just replaced"
    assert await nodes.board.read(Member("e", 1)) == set(UNKNOWN_VOTERS)


async def test_a_node_whose_view_lags_keeps_the_lists_of_later_records(nodes: Nodes) -> None:
    await nodes.board.drop_unused_lists(set(), nodes.view.revision)
    assert await nodes.lists()


async def test_a_voter_list_that_is_referenced_during_cleanup_is_kept(
    nodes: Nodes, monkeypatch
) -> None:
    txn = nodes.etcd.txn

    async def overtaken(*arguments):
        monkeypatch.setattr(nodes.etcd, "txn", txn)
        assert await nodes.board.write_hash(Member("c", 1), set("abcde"), may_store=False)
        return await txn(*arguments)

    monkeypatch.setattr(nodes.etcd, "txn", overtaken)
    await nodes.board.drop_unused_lists(set(), 1 << 60)
    assert await nodes.lists()


async def test_a_corrupt_voter_list_reads_as_unknown_voters(nodes: Nodes) -> None:
    await nodes.etcd.put((await nodes.lists())[0], b'["a"]')
    assert await nodes.board.read(Member("c", 1)) == set(UNKNOWN_VOTERS)
