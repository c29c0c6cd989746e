"""A node that is told to leave: whom it waits for, and when it gives up."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace
from nodeside import MIB, A, B, S, make_store
from untimed import FOREVER_S

from p2pkv import clock
from p2pkv.cluster.membership.failure_detector import FailureDetector
from p2pkv.cluster.membership.members import Left
from p2pkv.cluster.membership.messages import Digest
from p2pkv.cluster.membership.swim import Swim
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.records import BucketRecord, Delta, Meta, NodeRecord, Versioned, View
from p2pkv.config import SwimConfig
from p2pkv.errors import AuthorityUnavailable
from p2pkv.protocol import wire
from p2pkv.server.lifecycle.draining import Draining, LeftBehind
from p2pkv.server.replicas.backup_check import BackupCheck
from p2pkv.server.requests.sessions import Sessions
from p2pkv.store.arena import Arena
from p2pkv.types import BootId, BucketId, Epoch, Member, Revision


def node(member: Member, **fields: Any) -> NodeRecord:
    return NodeRecord(boot=member.boot, control=("tcp://127.0.0.1:1",), **fields)


def bucket(primary: Member, revision: int = 5) -> Versioned:
    record = BucketRecord(
        epoch=Epoch(1), generation=1, primary=primary, in_sync=(primary,), assigned=(primary.node,)
    )
    return Versioned(record, Revision(revision))


class Leaving:
    """Node A, which leaves, with B in the cluster; both have a bucket. The authority is a record
    that says what it was told, and is away for the first ``outages`` calls."""

    def __init__(self, arena: Arena) -> None:
        view = View(
            revision=Revision(10),
            meta=Meta(bucket_count=2, hash_scheme="x", cluster_id="f"),
            nodes={m.node: node(m) for m in (A, B)},
            buckets={BucketId(0): bucket(A), BucketId(1): bucket(B)},
        )
        self.cluster_view = ClusterView(A, view, "f")
        self.outages = 0
        self.draining: bool | None = None
        swim = Swim(SwimConfig().resolved(), A, "", random.Random(1), clock.monotonic())
        store = make_store(arena)
        sessions = Sessions(store, ttl_ns=S, alloc_ns=S, read_ns=S, sessions_max=4, answers_max=8)
        liveness = FailureDetector(swim, Any, Digest)
        authority: Any = self
        self.store = store
        backups = BackupCheck(store, Any, dict, beacon_s=0.1)
        left = self.left = LeftBehind(self.cluster_view, store, lambda _: False, backups)
        self.part = Draining(
            authority,
            self.cluster_view,
            sessions,
            liveness,
            left,
            random.Random(1),
            partial(asyncio.sleep, 0),
        )
        self.liveness = liveness

    async def update_node(self, draining: bool) -> None:
        if self.outages:
            self.outages -= 1
            raise AuthorityUnavailable("away")
        self.draining = draining

    def change(self, **fields: Any) -> None:
        revision = Revision(self.cluster_view.view.revision + 1)
        self.cluster_view.take_delta(Delta(revision=revision, **fields))


@pytest.fixture
async def leaving() -> AsyncIterator[Leaving]:
    arena = Arena.create(MIB, "draining")
    leaving = Leaving(arena)
    running = asyncio.create_task(leaving.part.run())
    await asyncio.sleep(0)
    yield leaving
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    arena.close()


async def test_a_drain_retries_etcd_and_ends_when_all_buckets_have_moved(leaving: Leaving) -> None:
    leaving.outages = 1
    going = asyncio.create_task(leaving.part.drain(20))
    await asyncio.sleep(0.2)
    leaving.change(buckets={BucketId(0): bucket(B, 11)})
    assert leaving.draining is None
    assert await going is True
    assert leaving.draining is True


async def test_a_drain_waits_while_a_bucket_is_still_assigned_to_the_node(leaving: Leaving) -> None:
    coming = replace(bucket(B).record, assigned=(B.node, A.node))
    leaving.change(buckets={BucketId(0): Versioned(coming, Revision(11))})
    going = asyncio.create_task(leaving.part.drain(20))
    await asyncio.sleep(0.3)
    assert not going.done()
    leaving.change(buckets={BucketId(0): bucket(B, 12)})
    assert await going is True


async def test_a_drain_fails_without_waiting_if_no_other_node_exists(leaving: Leaving) -> None:
    leaving.change(nodes={B.node: None}, buckets={BucketId(1): bucket(A, 11)})
    assert await leaving.part.drain(FOREVER_S) is False


async def test_a_drain_waits_for_a_peer_that_lost_its_session(leaving: Leaving) -> None:
    leaving.change(nodes={A.node: None, B.node: None})
    going = asyncio.create_task(leaving.part.drain(20))
    await asyncio.sleep(0.3)
    assert not going.done()
    leaving.change(nodes={B.node: node(B)}, buckets={BucketId(0): bucket(B, 12)})
    assert await going is True


async def test_a_drain_fails_at_its_timeout(leaving: Leaving) -> None:
    leaving.change(nodes={B.node: None})
    start = time.monotonic()
    assert await leaving.part.drain(0.4) is False
    assert time.monotonic() - start >= 0.4


@pytest.mark.parametrize("how", ["left", "forgotten", "drained", "weightless"])
async def test_a_drain_does_not_wait_for_a_peer_that_will_not_take_buckets_again(
    leaving: Leaving, how: str
) -> None:
    if how == "left":
        for subscriber in leaving.liveness._subscribers:
            subscriber(Left(B))
    elif how == "forgotten":
        leaving.change(boots={B.node: BootId(B.boot + 1)})
    else:
        last = {"draining": True} if how == "drained" else {"weight": 0.0}
        leaving.change(nodes={B.node: msgspec.structs.replace(node(B), **last)})
    leaving.change(nodes={B.node: None})
    assert await leaving.part.drain(FOREVER_S) is False


async def test_disk_blocks_are_drained_only_in_the_time_not_needed_for_memory(
    leaving: Leaving,
) -> None:
    store, has_time = leaving.store, leaving.left.has_time_for_disk
    store.open_bucket(0)
    store.commit_batch(store.allocate_batch([0], [b"key"], [10_000], 1), 1)
    leaving.part.handlers[wire.Kind.DRAIN_WITHIN](None, wire.DrainWithin(100_000), (), 0)
    assert has_time(1000, 79 * S)
    assert not has_time(500, 79 * S)
    assert not has_time(1000, 80 * S)
    leaving.part.handlers[wire.Kind.DRAIN](None, wire.Drain(), (), 0)
    assert has_time(1000, 200 * S)
