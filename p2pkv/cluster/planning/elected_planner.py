"""Leader election for the planner: runs the planner and the balancer on the elected node.

The planner decides which buckets move to which nodes, and the balancer adjusts its plan to the
load. When a program with an embedded node exits, that node runs a planner too, even if it is not
elected. It uses that planner only to hand over its own buckets (``plan_exit``).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

import msgspec

from p2pkv import clock
from p2pkv.cluster.links.link_monitor import LinkMonitor
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.load_reports import Factor
from p2pkv.cluster.metadata.provisional import Provisional
from p2pkv.cluster.metadata.records import BucketChange, View, is_same_cluster, registered
from p2pkv.cluster.metadata.voting import Voting, is_deputy
from p2pkv.cluster.planning.balancer import Balancer
from p2pkv.cluster.planning.forecast import DrainForecast, forecast_of_drain
from p2pkv.cluster.planning.planner import (
    Planner,
    PlannerLimits,
    moves_away,
    needs_moves,
)
from p2pkv.cluster.planning.usage_survey import SURVEY_S, Ask, survey, survey_for_leaving
from p2pkv.errors import AuthorityUnavailable, Conflict
from p2pkv.types import Member, NodeId

log = logging.getLogger("p2pkv.node")

INTERVAL_S = 0.5
AT_REST_S = 10.0
BUSY_S = 0.005
FACTORS_S = 2.0
"""The timeout for reading the previous balancer's factors after an election. Without them, the plan
is still valid, but moves more buckets.
"""
PAUSE_S = 0.05
"""The pause between two consecutive rounds of planning."""


class ElectedPlanner:
    """Gives the planner its inputs, and writes its proposals to etcd."""

    def __init__(
        self,
        authority: Authority,
        cluster_view: ClusterView,
        voting: Voting,
        provisional: Provisional,
        link_monitor: LinkMonitor,
        limits: PlannerLimits,
        balance_every_s: float,
        ask: Ask,
    ) -> None:
        self.balanced_total = 0
        """The number of buckets that this node has moved to less loaded nodes."""
        self._authority = authority
        self._cluster_view = cluster_view
        self._voting = voting
        self._provisional = provisional
        self._link_monitor = link_monitor
        self._ask = ask
        self._planner = self._new_planner(limits)
        self._balance_every_s = balance_every_s
        self._balancer: Balancer | None = None
        """The balancer while this node is elected and balancing is on, else None."""
        self._kept: dict[NodeId, Factor] = {}
        self._wanted, self._usage_wanted = asyncio.Event(), asyncio.Event()
        self._meta = cluster_view.view.meta
        self._changed = False
        """True if the cluster's parameters in etcd differ from those that this node joined."""

    def _new_planner(self, limits: PlannerLimits) -> Planner:
        return Planner(limits, clock.monotonic, self._provisional, needs_usage=True)

    def wake(self) -> None:
        """Requests a round of planning after a change, unless another node is elected."""
        if self._cluster_view.view.planner in (None, self._cluster_view.me):
            self._wanted.set()
        elif self._planner.holders or self._balancer:
            # The state would be out of date if this node were elected again.
            self._planner = self._new_planner(self._planner.limits)
            self._balancer = None

    def queued(self) -> int:
        """Returns how many buckets wait to be moved, or 0 unless this node is elected."""
        view = self._cluster_view.view
        return self._planner.queued(view) if view.planner == self._cluster_view.me else 0

    async def run(self) -> None:
        """Stands for election, and plans while elected, until cancelled."""
        while True:
            self._wanted.clear()
            try:
                at_rest = await self._plan()
            except (AuthorityUnavailable, Conflict) as e:
                log.debug("the planner is waiting for etcd: %s", e)
                at_rest = False
            try:
                async with asyncio.timeout(AT_REST_S if at_rest else INTERVAL_S):
                    await self._wanted.wait()
            except TimeoutError:
                continue
            await asyncio.sleep(PAUSE_S)

    async def run_surveys(self) -> None:
        """Fetches the nodes' usage whenever the planner wants it, until cancelled.

        The planner goes on meanwhile, so an unresponsive node delays only the next plan.
        """
        while True:
            await self._usage_wanted.wait()
            self._usage_wanted.clear()
            if self._planner.usage.is_wanted:
                await self._survey()
                self.wake()

    async def _survey(self) -> None:
        planner, view = self._planner, self._cluster_view.view
        surveyed = registered(view)
        reports = await survey(self._ask, view, view.nodes.keys() - view.restarting, SURVEY_S)
        planner.usage.take(reports, surveyed, clock.monotonic())

    async def forecast_drain(self) -> DrainForecast | None:
        """Returns what of this node the other nodes have no room for, or None if it is unknown."""
        view, me = self._cluster_view.view, self._cluster_view.me.node
        reports = await survey_for_leaving(self._ask, view, me, list(view.nodes))
        if me not in view.nodes or me not in reports:
            return None
        return await forecast_of_drain(view, me, reports)

    async def plan_exit(self, dead: Callable[[], set[Member]]) -> None:
        """Reassigns all buckets of this draining node in one round, until cancelled.

        The elected planner is too slow for an exiting process: it waits for the membership to
        settle and then assigns a few buckets per round, which takes seconds even if they are empty.
        It may also be ``dead``. Running a second planner here is safe, because its changes use
        compare-and-swap and alter only ``assigned``. The elected planner bases its next plan on
        them.
        """
        view, me = self._cluster_view.view, self._cluster_view.me
        everything = max(1, self._cluster_view.bucket_count)
        limits = msgspec.structs.replace(
            self._planner.limits,
            moves_in_flight=everything,
            moves_per_node=everything,
            settle_s=0,
            rebuild_delay_s=0,
        )
        planner = self._new_planner(limits)
        while True:
            record, untried = view.nodes.get(me.node), self._link_monitor.untried
            if not (record and record.draining and self._is_as_created(view)):
                await asyncio.sleep(BUSY_S)
                continue
            live = registered(view) - dead()
            while needs_moves(me, view, live):
                changes = planner.step(view, live, (), clock.monotonic(), untried)
                with suppress(AuthorityUnavailable, Conflict):
                    await self._propose(moves_away(me, view, changes))
                if planner.usage.is_wanted:
                    surveyed, nodes = registered(view), [member.node for member in live]
                    reports = await survey_for_leaving(self._ask, view, me.node, nodes)
                    planner.usage.take(reports, surveyed, clock.monotonic())
                    live = registered(view) - dead()
                elif not planner.busy:
                    break
                await asyncio.sleep(0)
            await asyncio.sleep(PAUSE_S if untried else INTERVAL_S / 2)

    async def balance(self) -> None:
        """Adjusts the plan to the load while this node is elected, until cancelled."""
        while self._balance_every_s:
            await asyncio.sleep(self._balance_every_s)
            try:
                if self._balancer and self._meta:
                    await self._balance(self._balancer, self._meta.cluster_id)
            except (AuthorityUnavailable, Conflict) as e:
                log.debug("load balancing is waiting for etcd: %s", e)

    async def _balance(self, balancer: Balancer, cluster_id: str) -> None:
        reports, view = await self._authority.loads.reports(), self._cluster_view.view
        if balancer.may_move(reports) and not self._planner.usage.is_recent(clock.monotonic()):
            await self._survey()
            if view.planner == self._cluster_view.me:
                await self._propose(self._changes())  # This step applies the usage.
        if view.planner != self._cluster_view.me or self._planner.busy:
            return
        if moves := balancer.step(self._planner, view, reports):
            log.info("moving %d buckets to less loaded nodes", moves)
            self.balanced_total += moves
            self.wake()
        if balancer.factors != self._kept:
            await self._authority.loads.keep_factors(cluster_id, balancer.factors)
            self._kept = dict(balancer.factors)

    async def _take_over_balancing(self, cluster_id: str) -> None:
        self._kept = {}
        with suppress(TimeoutError, AuthorityUnavailable):
            async with asyncio.timeout(FACTORS_S):
                self._kept = await self._authority.loads.factors(cluster_id)
        self._balancer = Balancer(self._kept)

    async def _plan(self) -> bool:
        """Campaigns, and plans if elected. Returns True if there is no work until a change."""
        view, me = self._cluster_view.view, self._cluster_view.me
        if view.planner is None and not is_deputy(view, me.node):
            # Give the deputies (standby planners) a head start. They have already been collecting
            # the evidence needed to reset the buckets of lost nodes.
            await asyncio.sleep(INTERVAL_S)
        # The campaign also shows whether etcd rejects this node.
        if not await self._authority.campaign(me):
            return self._cluster_view.view.planner not in (None, me)
        if self._balance_every_s and self._meta and not self._balancer:
            await self._take_over_balancing(self._meta.cluster_id)
        await self._propose(self._changes())
        while self._planner.busy and not self._changed:
            await asyncio.sleep(BUSY_S)
            await self._propose(self._changes())
        return self._planner.at_rest

    def _changes(self) -> list[BucketChange]:
        view = self._cluster_view.view
        if not self._is_as_created(view):
            return []
        now = clock.monotonic()
        lost = self._voting.lost(now)
        factors = self._balancer.factors_for(view) if self._balancer else None
        untried = self._link_monitor.untried
        lacked_room = self._planner.usage.lacks_room
        changes = self._planner.step(view, registered(view), lost, now, untried, factors)
        if self._planner.usage.is_wanted:
            self._usage_wanted.set()
        if self._planner.usage.lacks_room and not lacked_room:
            log.info("some buckets stay where they are, until other nodes have room for them")
        return changes

    def _is_as_created(self, view: View) -> bool:
        """Returns True if ``meta`` is unchanged. It is written once, and plans depend on it."""
        changed = not is_same_cluster(self._meta, view.meta)
        if changed and not self._changed:
            log.error(
                "the cluster's parameters in etcd were changed or deleted; no bucket can move "
                "until you restore the cluster's `meta` key to %s",
                msgspec.json.encode(self._meta).decode(),
            )
        self._changed = changed
        return not changed

    async def _propose(self, changes: list[BucketChange]) -> None:
        if not changes:
            return
        outcomes = await self._authority.update_buckets(changes)
        self._cluster_view.take_records((o.bucket, o.current) for o in outcomes)
