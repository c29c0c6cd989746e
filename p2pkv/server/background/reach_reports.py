"""Handles clients' reports of unreachable nodes.

If a node is reported and no client has used it since it started, it lowers its weight. All but one
or two of its buckets then move to other nodes. ``cluster/planning/client_reach.py`` has the rule.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping

from p2pkv import clock
from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.records import NodeSizing
from p2pkv.cluster.planning.client_reach import hidden_weight, is_hidden
from p2pkv.errors import AuthorityUnavailable, Conflict
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Request
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Kind
from p2pkv.server.requests.listeners import Listeners
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.types import Member

log = logging.getLogger("p2pkv.node")

INTERVAL_S = 0.5
PASS_ON_NS = clock.SECOND_NS
FOR_KEYS = wire.MUTATING | {Kind.GET, Kind.EXISTS, Kind.MATCH, Kind.ALLOC, Kind.RESERVE, Kind.OPEN}
"""Requests sent only by real clients, never by nodes, health checks or ``p2pkv status``."""


class ReachReports:
    """Forwards reports about other nodes, and lowers this node's weight if it is unreachable.

    ``requests`` counts by kind the requests that come to Python's handlers.
    """

    def __init__(
        self,
        authority: Authority,
        cluster_view: ClusterView,
        driver: AsyncDriver,
        listeners: Listeners,
        requests: Mapping[int, int],
    ) -> None:
        self.hidden = False
        """True while this node has lowered its weight because clients cannot reach it."""
        self._authority = authority
        self._cluster_view = cluster_view
        self._driver = driver
        self._record = listeners.record()
        self._data = listeners.data
        self._requests = requests
        self._reported_ns: int | None = None
        self._of_others: set[Member] = set()
        self._published = True

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        """The handler of the reports that clients send and nodes pass on."""
        return {Kind.UNREACHED: self._on_report}

    def _on_report(
        self, session: Session, body: wire.Unreached, frames: Frames, now: int
    ) -> Response:
        if body.member == self._cluster_view.me:
            self._reported_ns = now
        elif session.member is None and self._cluster_view.is_newest(body.member):
            self._of_others.add(body.member)
        return Kind.PONG, wire.Empty(), ()

    async def run(self, pause: Callable[[float], Awaitable[None]] = asyncio.sleep) -> None:
        """Forwards reports, and keeps this node's weight in etcd up to date, until cancelled."""
        while True:
            await pause(INTERVAL_S)
            if self._of_others:
                await self._pass_on()
            if self.hidden != is_hidden(self._reported_ns, clock.monotonic(), used=self._used):
                self.hidden, self._published = not self.hidden, False
                self._log_change()
            if not self._published:
                await self._publish()

    @property
    def _used(self) -> bool:
        has_requests = any(self._requests.get(kind) for kind in FOR_KEYS)
        return has_requests or any(
            counter.kind in FOR_KEYS for counter in self._data.request_counters()
        )

    async def _pass_on(self) -> None:
        """Forwards each report to the reported node, without retries, as clients repeat them."""
        members, self._of_others = self._of_others, set()
        requests = [
            Request(record.control[0], Kind.UNREACHED, wire.Unreached(member))
            for member in members
            if (record := self._cluster_view.address_of(member)) and record.control
        ]
        await self._driver.exchange(requests, clock.monotonic() + PASS_ON_NS)

    async def _publish(self) -> None:
        weight, sizing = self._record.weight, self._record.sizing
        if self.hidden:
            weight = hidden_weight(self._cluster_view.view, self._cluster_view.me.node, weight)
            sizing = NodeSizing(is_automatic=False, is_hidden=True)
        try:
            await self._authority.update_node(weight=weight, sizing=sizing)
            self._published = True
        except (AuthorityUnavailable, Conflict) as e:
            log.debug("updating this node's weight is waiting for etcd: %s", e)

    def _log_change(self) -> None:
        if self.hidden:
            log.warning(
                "clients cannot connect to this node at %s, and none has used it yet, so it gives "
                "up all but one or two buckets until one does. Check the network, the firewall, "
                "and its bind and advertise settings",
                " ".join(self._record.control),
            )
        else:
            why = (
                "a client has reached it"
                if self._used
                else "no client reports it as unreachable any more"
            )
            log.info("this node accepts its full share of buckets again: %s", why)
