"""Hot-key replication, primary side: detects hot keys and leases copies to other nodes.

The other nodes then serve part of the reads of a frequently read key. Only ``write_once`` values
get copies. ``cluster/planning/hot_copies.py`` decides which keys get copies, and on which nodes.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random

from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.calls.operations.routing import Router
from p2pkv.clock import SECOND_NS, monotonic
from p2pkv.cluster.membership.hot_leases import HOT_LEASE_NS
from p2pkv.cluster.membership.timer_coalescing import Pause
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.load_reports import KEY_BYTES, LOAD_MIN
from p2pkv.cluster.planning.hot_copies import SEEN_MIN, HotBlock, HotCopies, KnownPeers
from p2pkv.config import NodeConfig
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Reply, Request
from p2pkv.protocol.responses import Response
from p2pkv.protocol.tenants import in_range
from p2pkv.protocol.wire import Kind
from p2pkv.server.background.load import LoadReporter
from p2pkv.server.replicas.hot_leasing import HotLeaseGranter
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.store.objects import Object, extent_bytes
from p2pkv.types import Member

STEP_S = 1.0
PEERS_MAX, HOT_LEASES_MAX = 32, 2048
"""The most holders and the most leases of one primary, which bound the cost of renewals."""
SILENCE_NS = 5 * SECOND_NS
"""After a peer has been unresponsive for this long, its hot copies are placed on other nodes."""


@dataclass(slots=True)
class _Peer:
    spare: wire.Spare
    last_seen_ns: int
    renewal: wire.RenewHot = field(default_factory=lambda: wire.RenewHot({}, []))
    renewed_ns: int = 0


class HotPrimary:
    """Chooses and leases the hot copies of this node's keys.

    ``contact_ns()`` returns when this node's session in etcd was last alive.
    """

    def __init__(
        self,
        config: NodeConfig,
        replicas: Replicas,
        cluster_view: ClusterView,
        router: Router,
        driver: AsyncDriver,
        reporter: LoadReporter,
        contact_ns: Callable[[], int],
        chance: Random,
    ) -> None:
        self.renewals = 0
        self._config = config
        self._replicas = replicas
        self._cluster_view = cluster_view
        self._router = router
        self._driver = driver
        self._reporter = reporter
        self._contact_ns = contact_ns
        self._me = cluster_view.me
        self._granter = HotLeaseGranter(replicas)
        self._rules = HotCopies(self._me.node, chance)
        self._peers: dict[Member, _Peer] = {}
        self._reads: Counter[bytes] = Counter()
        """The reads of each key at its holders since the last step."""

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        return {Kind.RENEW_HOT: self._on_renew, Kind.HOLDERS: self._on_holders}

    def metrics(self) -> dict[str, float]:
        recalled = self._granter.hot_leases.recalled_total
        return {"hot_keys": len(self._rules.keys), "hot_recalled_total": recalled}

    async def close(self) -> None:
        """Waits for granted leases to expire. Call after ``run``, and before deregistering."""
        self._rules.keys.clear()
        if self._granter.hot_leases.prune(monotonic()):
            await asyncio.sleep(HOT_LEASE_NS / SECOND_NS)

    # -- requests from holders and clients

    def _on_renew(
        self, session: Session, body: wire.RenewHot, frames: Frames, now: int
    ) -> Response:
        if session.member is None or (peer := self._peers.get(session.member)) is None:
            return Kind.HOT_LEASES, wire.HotLeaseList([]), ()
        node, hot = session.member.node, self._rules.keys
        peer.renewal, peer.renewed_ns = body, now
        self.renewals += 1
        self._reads.update(body.reads)
        for key in hot.keys() & body.refused:
            hot[key].fractions.pop(node, None)
        keys = [key for key, copied in hot.items() if node in copied.fractions]
        # Leases must not outlast the etcd session. Only half of its TTL is assumed, since etcd has
        # its own clock and not every contact renews the session.
        session_end = self._contact_ns() + self._config.etcd.session_ttl_s * SECOND_NS // 2
        return Kind.HOT_LEASES, wire.HotLeaseList(self._granter.grant(keys, session_end, now)), ()

    def _on_holders(self, session: Session, body: wire.Empty, frames: Frames, now: int) -> Response:
        prefix = session.tenant.prefix if session.tenant else b""
        hot = {key: copied for key, copied in self._rules.keys.items() if in_range(key, prefix)}
        holders = {
            key: [(self._me, copied.fractions[self._me.node])] for key, copied in hot.items()
        }
        for member, peer in self._peers.items():
            if now - peer.renewed_ns >= HOT_LEASE_NS:
                continue
            for key in peer.renewal.reads:
                if key in hot and member.node in hot[key].fractions:
                    holders[key].append((member, hot[key].fractions[member.node]))
        return Kind.HOT_HOLDERS, wire.HotHolders(holders), ()

    # -- deciding

    async def run(self, pause: Pause) -> None:
        """Decides on hot copies once per step, until cancelled.

        Peers are queried only once this node is busy and a key occurs often in its read sample.
        """
        now = monotonic()
        while self._config.hot_copies:
            await pause(STEP_S)
            before, now = now, monotonic()
            reads, found = self._replicas.logs.store.take_reads()
            sample = list(map(self._block_of, found))
            if self._rules.keys or self._is_hot(sample, now):
                self._decide(reads, sample, (now - before) / SECOND_NS, now)
                self._granter.mark(self._rules.keys, now)
                await self._query_peers()
            elif self._granter.marked:
                self._granter.mark((), now)

    def _block_of(self, item: Object | None) -> HotBlock | None:
        """Returns the block of a sampled read, or None if its value cannot get hot copies.

        Small values get none, since choosing a copy would cost a client more than it saves.
        """
        if item is None or not item.write_once or item.bucket not in self._replicas.served:
            return None
        fits = KEY_BYTES <= item.size <= self._config.limits.message_bytes_max
        return HotBlock(item.key, item.size) if fits else None

    def _is_hot(self, sample: Sequence[HotBlock | None], now: int) -> bool:
        seen = max(Counter(filter(None, sample)).values(), default=0)
        return seen >= SEEN_MIN and bool(self._others()) and self._reporter.ratio(now) > LOAD_MIN

    def _decide(self, reads: int, sample: list[HotBlock | None], seconds: float, now: int) -> None:
        rules, load = self._rules, self._reporter.ratio(now)
        rules.keys = {o.key: rules.keys[o.key] for o in self._granter.leasable(rules.keys, now)}
        rates = {key: self._reads[key] / seconds for key in rules.keys}
        self._reads.clear()
        rate_each, plain, plain_load = reads / seconds / max(1, len(sample)), [], load
        # A network may carry more than its configured rate.
        speed = max(1, self._reporter.speed, rate_each * sum(b.size for b in sample if b))
        for block in sample:
            if block and block.key in rates:
                rates[block.key] += rate_each
                plain_load -= rate_each * (block.size + KEY_BYTES) / speed
            else:
                plain.append(block)
        peers = self._known(load, max((b.size for b in sample if b), default=0), now)
        rules.adjust(rates, speed, peers)
        rules.discover(plain_load, rate_each * len(plain), plain, peers)

    def _known(self, load: float, size: int, now: int) -> KnownPeers:
        self._peers = {m: p for m, p in self._peers.items() if now - p.last_seen_ns < SILENCE_NS}
        loads = {m.node: peer.spare.load for m, peer in self._peers.items()} | {self._me.node: load}
        spare = [m.node for m, peer in self._peers.items() if peer.spare.room >= extent_bytes(size)]
        hot_leases = sum(len(hot.fractions) - 1 for hot in self._rules.keys.values())
        return KnownPeers(
            loads, sum(loads.values()) / len(loads), spare if hot_leases < HOT_LEASES_MAX else []
        )

    def _others(self) -> list[Member]:
        """Returns a stable set of up to ``PEERS_MAX`` candidate holders, one per remote host."""
        nodes, welcomes = self._cluster_view.view.nodes, self._router.welcomes.of
        by_host: dict[str, Member] = {}
        for node in sorted(nodes, key=lambda node: hash((self._me.node, node))):
            record, member = nodes[node], Member(node, nodes[node].boot)
            able = member not in welcomes or welcomes[member].abilities.hot
            if able and record.host != self._config.host and not record.draining:
                by_host.setdefault(record.host, member)
        return list(by_host.values())[:PEERS_MAX]

    async def _query_peers(self) -> None:
        """Queries the peers for their load and free memory, and notifies the holders to start.

        A peer whose abilities are not known yet is only pinged.
        """
        others, now = self._others(), monotonic()
        holders = {node for hot in self._rules.keys.values() for node in hot.fractions}
        requests = [
            Request(member, Kind.OFFER_HOT, wire.OfferHot(member.node in holders))
            if member in self._router.welcomes.of
            else Request(member, Kind.PING, wire.Empty())
            for member in others
        ]
        responses = await self._driver.exchange(requests, now + SECOND_NS)
        for member, response in zip(others, responses, strict=True):
            if isinstance(response, Reply) and response.kind == Kind.SPARE:
                peer = self._peers.setdefault(member, _Peer(response.body, now))
                peer.spare, peer.last_seen_ns = response.body, now
