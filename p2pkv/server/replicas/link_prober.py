"""Performs the I/O for detecting broken links between nodes (``cluster/links/link_monitor.py``).

It sends PINGs to peers, writes this node's link report to etcd, and logs broken links.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from random import Random

import msgspec

from p2pkv import clock
from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.calls.drivers.in_flight import Call
from p2pkv.cluster.links.link_monitor import LinkMonitor
from p2pkv.cluster.links.partitions import Verdicts
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.cluster.metadata.records import View
from p2pkv.errors import AuthorityUnavailable, Conflict
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Reply, Request, RequestResult
from p2pkv.protocol.wire import Kind
from p2pkv.types import Member, NodeId

log = logging.getLogger("p2pkv.node")

PING_TIMEOUT_NS = 5 * clock.SECOND_NS


class _Ping(msgspec.Struct):
    """A PING that is in flight.

    ``arrived`` is how many bytes of its connection had reached the peer at the last check.
    """

    posted: Call
    moved_ns: int
    arrived: int = 0


class LinkProber:
    """Does the I/O of a ``LinkMonitor``: PINGs to peers, and the report to etcd."""

    def __init__(
        self,
        me: Member,
        link_monitor: LinkMonitor,
        driver: AsyncDriver,
        authority: Authority,
        rng: Random,
    ) -> None:
        self._me = me
        self._link_monitor = link_monitor
        self._driver = driver
        self._authority = authority
        self._random = rng
        self._pings: dict[Member, _Ping] = {}
        self._due = asyncio.Event()
        self._logged_apart: set[NodeId] = set()
        """The nodes whose broken link to this one has been logged."""
        self._cut_off = False

    @property
    def calm(self) -> bool:
        return self._link_monitor.calm

    def tick(self, now: int, late: set[Member] | None) -> Verdicts:
        """Pings the peers that are due, and returns the verdicts on links for the replicas."""
        link_monitor = self._link_monitor
        self._pings = {m: ping for m, ping in self._pings.items() if not ping.posted.ended}
        for member, ping in self._pings.items():
            self._follow(member, ping, now)
        for member in link_monitor.tick(now, late):
            if member not in self._pings:
                request = Request(member, Kind.PING, wire.Empty())
                posted = self._driver.post(request, partial(self._take_response, member))
                self._pings[member] = _Ping(posted, now)
        if link_monitor.is_report_due():
            self._due.set()
        return link_monitor.verdicts

    def _take_response(self, member: Member, response: RequestResult) -> None:
        if isinstance(response, Reply):
            self._link_monitor.take_pong(member)

    def _follow(self, member: Member, ping: _Ping, now: int) -> None:
        """Counts transfer progress as a PING response, so a slow link is not reported as broken.

        A PING whose connection has stalled for ``PING_TIMEOUT_NS`` is abandoned.
        """
        moved = self._driver.last_seen_ns(member) > ping.moved_ns
        with suppress(OSError):  # The connection reports its errors through its own events.
            queued, arrived = self._driver.sent_to(member)
            moved |= 0 < ping.arrived < arrived < queued
            ping.arrived = arrived
        if moved:
            ping.moved_ns = now
            self._link_monitor.take_pong(member)
        elif now - ping.moved_ns > PING_TIMEOUT_NS:
            self._driver.give_up(ping.posted)

    async def run(self) -> None:
        """Keeps this node's link report in etcd up to date, until cancelled."""
        while True:
            await self._due.wait()
            self._due.clear()
            try:
                await self._authority.report_links(self._link_monitor.report)
            except (AuthorityUnavailable, Conflict) as e:
                log.debug("the link report is waiting for etcd: %s", e)
                await asyncio.sleep(self._random.uniform(0.05, 0.15))

    def adopt(self, view: View) -> None:
        """Follows a change of the nodes or their reports, and logs links that broke or healed."""
        self._link_monitor.adopt(view)
        me, links = self._me.node, self._link_monitor.links
        apart = links.apart_from(me)
        # Warn about the network only if the peer's report mentions this node. Otherwise the peer
        # has most likely died.
        knowing = {n for n, r in links.reports.items() if self._me in dict(r.unheard + r.answers)}
        news = (apart & knowing) - self._logged_apart
        for node in sorted(news):
            log.warning(
                "%s (this node, at %s) and %s (at %s) are both running but cannot reach each "
                "other, so they cannot replicate or move buckets to each other; check the network, "
                "the firewall, and their bind and advertise settings",
                me,
                _ports(view, me),
                node,
                _ports(view, node),
            )
        for node in sorted(self._logged_apart - apart):
            if node in view.nodes and me in view.nodes:
                log.info("%s and %s can reach each other again", me, node)
        self._logged_apart = (self._logged_apart | news) & apart
        was_cut_off, self._cut_off = self._cut_off, links.is_cut_off(me)
        if self._cut_off and not was_cut_off:
            log.warning(
                "this node is cut off from most others (%s): it yields its buckets to those that "
                "are running, and gets none until it is reachable; check those nodes and the "
                "network",
                ", ".join(sorted(apart)),
            )


def _ports(view: View, node: NodeId) -> str:
    record = view.nodes[node]
    return " ".join((*record.control, *record.data, *record.replication))
