"""What etcd and the nodes say of a cluster, gathered for ``status``, ``ring`` and ``doctor``."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import msgspec

from p2pkv import clock, config_sources
from p2pkv.commands.output import MISS, USAGE, Failure
from p2pkv.config import ClientConfig
from p2pkv.drivers.blocking_driver import SocketDriver
from p2pkv.errors import AuthorityUnavailable, ConfigError
from p2pkv.operations.routing import Router
from p2pkv.placement.authority import EtcdAuthority, clusters, discover
from p2pkv.placement.discovery import no_such_cluster
from p2pkv.placement.links import Links
from p2pkv.placement.planner import copies, registered
from p2pkv.placement.records import BucketRecord, View
from p2pkv.protocol.requests import Answer, Exchange, Operation, Reply, Request
from p2pkv.protocol.wire import Empty, Kind, NodeStats
from p2pkv.types import BucketId, Member, NodeId

T = TypeVar("T")


def read_view(config: ClientConfig) -> View:
    """The cluster's records. Raises AuthorityUnavailable, and Failure without etcd or cluster."""
    if config.etcd is None:
        raise Failure("this needs etcd: give --etcd-endpoints instead of --seeds", USAGE)
    origin = config_sources.origins(config).get("etcd.endpoints", "")
    try:
        view = asyncio.run(discover(config.etcd, config.cluster))
    except (AuthorityUnavailable, ConfigError) as e:
        raise type(e)(f"{e}; etcd's address is from {origin}" if origin else str(e)) from None
    if view.meta is None:
        names = asyncio.run(clusters(config.etcd))
        raise Failure(no_such_cluster(config.cluster, config.etcd, origin, names).why, MISS)
    return view


def change(config: ClientConfig, how: Callable[[EtcdAuthority], Awaitable[T]]) -> T:
    """Write an operator's word to etcd, after ``read_view`` has found the cluster."""

    async def run() -> T:
        assert config.etcd is not None
        async with EtcdAuthority(config.etcd, config.cluster) as authority:
            return await how(authority)

    return asyncio.run(run())


class Said(msgspec.Struct, frozen=True):
    """A node's answer: its figures, or why there are none."""

    stats: NodeStats | None
    reason: str
    round_trip_us: float
    """Of a request on a connection that is open."""


def ask_nodes(config: ClientConfig, endpoints: Sequence[str]) -> dict[str, Said]:
    """Ask each endpoint, all at once. Silence and refusals are answers too."""
    if not endpoints:
        return {}
    driver = SocketDriver(config, Router())
    try:
        with ThreadPoolExecutor(min(len(endpoints), config.connections_max, 16)) as threads:
            said = threads.map(lambda e: driver.run(_ask(e, config.timeout_s)), endpoints)
            return dict(zip(endpoints, said, strict=True))
    finally:
        driver.close()


def _ask(endpoint: str, timeout_s: float) -> Operation[Said]:
    """Twice, since the first time includes making the connection."""
    deadline = clock.monotonic() + clock.seconds(timeout_s)
    (answer,) = yield Exchange([Request(endpoint, Kind.STATS, Empty())], deadline)
    started = clock.monotonic()
    if isinstance(answer, Reply):
        (answer,) = yield Exchange([Request(endpoint, Kind.STATS, Empty())], deadline)
    return _said(answer, (clock.monotonic() - started) / 1e3)


def _said(answer: Answer, round_trip_us: float) -> Said:
    if not isinstance(answer, Reply):
        return Said(None, answer.reason, 0.0)
    if answer.kind != Kind.NODE_STATS:
        return Said(None, getattr(answer.body, "message", "an unexpected answer"), 0.0)
    return Said(answer.body, "", round_trip_us)


class Share(msgspec.Struct):
    """One node's part of the ring, in buckets."""

    owned: int = 0
    assigned: int = 0
    """Where the plan wants them."""
    arriving: int = 0
    leaving: int = 0


class Buckets(msgspec.Struct):
    """The ring as a whole, in buckets."""

    total: int
    without_owner: int = 0
    """No node has ever been given them."""
    moving: int = 0
    """Owned by another node than the plan wants."""
    lost_owner: int = 0
    """Owned by a node that is not registered any more."""
    short_of_copies: int = 0
    """Served, with fewer copies than the cluster is to keep."""
    reset: int = 0
    """Have started again empty since the cluster was created."""


def count_buckets(view: View) -> Buckets:
    """How many buckets are not as they should be."""
    total = view.meta.bucket_count if view.meta else 0
    factor = view.replication_factor
    alive = registered(view)
    buckets = Buckets(total)
    for bucket in map(BucketId, range(total)):
        versioned = view.buckets.get(bucket)
        if versioned is None:
            buckets.without_owner += 1
        elif versioned.record.primary not in alive:
            buckets.lost_owner += 1
        elif moving(versioned.record):
            buckets.moving += 1
        if versioned is not None and len(alive.intersection(versioned.record.in_sync)) < factor:
            buckets.short_of_copies += 1
        if versioned is not None and versioned.record.generation > 1:
            buckets.reset += 1
    return buckets


def advice(view: View) -> Iterator[str]:
    """What an operator should know of the cluster's records, and do about it."""
    alive = registered(view)
    if not alive:
        yield "no node is registered: start some with `p2pkv node`"
    if broken := Links(view).broken:
        pairs = ", ".join(f"{a} and {b}" for a, b in broken)
        yield f"{pairs} do not reach each other: check their addresses, firewalls and links"
    orphans = [held for v in view.buckets.values() if alive.isdisjoint(held := copies(v.record))]
    awaited = {m.node for held in orphans for m in held if view.boots.get(m.node, 0) <= m.boot}
    if alive and awaited:
        commands = " and ".join(f"`p2pkv forget {node}`" for node in sorted(awaited))
        yield (
            f"{len(orphans)} buckets have no copy on a running node. They start again empty after "
            "reset_after_s if half of the nodes are left. Else, or sooner: start the missing nodes "
            f"again or, if they are dead, run {commands}"
        )
    if reset := count_buckets(view).reset:
        yield f"{reset} buckets have started again empty since the cluster was created"
    if view.replication_factor == 1 < len(alive):
        yield "there is one copy of each value: `p2pkv replicas 2` lets it outlive its node"


def moving(record: BucketRecord) -> bool:
    """Whether the bucket is not where the plan wants it."""
    return record.assigned[:1] != (record.primary.node,)


def shares(view: View) -> dict[NodeId, Share]:
    """Each node's part, also of nodes that own buckets and are gone."""
    result = {node: Share() for node in sorted(view.nodes)}
    for versioned in view.buckets.values():
        record = versioned.record
        owner = result.setdefault(record.primary.node, Share())
        owner.owned += 1
        target = result.setdefault(record.assigned[0], Share()) if record.assigned else None
        if target is not None:
            target.assigned += 1
        if target is not None and target is not owner:
            owner.leaving += 1
            target.arriving += 1
    return result


def control_endpoints(view: View) -> Mapping[Member, str]:
    """Where each registered node is asked."""
    return {Member(n, r.boot): r.control[0] for n, r in view.nodes.items() if r.control}
