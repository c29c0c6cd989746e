"""A node: assembles the parts, passes events to them, and owns every task.

This module decides nothing. ``frontend`` receives requests, ``handlers`` carries them out,
``cluster_view`` interprets etcd's records, ``planner`` places buckets, and ``fencing`` decides who
may be trusted to be alive. This module builds those parts, and carries their messages between the
sockets and etcd.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Coroutine, Iterable
from contextlib import aclosing, closing, nullcontext, suppress
from functools import partial
from random import Random
from types import TracebackType
from typing import Any, Self, TypeVar

import msgspec

from p2pkv import clock, ring
from p2pkv.async_client import AsyncClient
from p2pkv.client import TIMEOUT_S, BaseClient
from p2pkv.config import ClientConfig, NodeConfig, default, may_use_rdma
from p2pkv.disk.blocks import Disk
from p2pkv.drivers.async_driver import AsyncDriver
from p2pkv.embedded_clients import EmbeddedClients, client_config_of
from p2pkv.errors import ClosedClient, Conflict, P2PKVError
from p2pkv.host.forks import leave_memory
from p2pkv.host.node_lock import HostLock
from p2pkv.lifecycle.disk_witness import DiskWitness
from p2pkv.lifecycle.draining import Draining, LeftBehind
from p2pkv.lifecycle.keeping import Keeping
from p2pkv.lifecycle.late_return import LateReturn
from p2pkv.lifecycle.restarting import Restarting
from p2pkv.membership.failure_detector import PACKET, FailureDetector
from p2pkv.membership.fencing import HEARTBEAT, Fencing
from p2pkv.membership.heartbeats import Heartbeats
from p2pkv.membership.members import Event, Left
from p2pkv.membership.messages import Digest, MemberStatus
from p2pkv.membership.rhythm import Rhythm
from p2pkv.membership.swim import Swim
from p2pkv.monitoring.http_server import HttpServer
from p2pkv.monitoring.metrics import Metrics
from p2pkv.monitoring.monitor import Monitor
from p2pkv.monitoring.site import Site
from p2pkv.operations.routing import Router
from p2pkv.placement import discovery, joining
from p2pkv.placement.authority import Authority, EtcdAuthority
from p2pkv.placement.cluster_view import ClusterView, News
from p2pkv.placement.elected_planner import ElectedPlanner
from p2pkv.placement.link_monitor import LinkMonitor, LinkTimeouts
from p2pkv.placement.planner import PlannerLimits
from p2pkv.placement.provisional import Provisional
from p2pkv.placement.records import Meta, View, is_same_cluster
from p2pkv.placement.write_back import WriteBack
from p2pkv.protocol import wire
from p2pkv.protocol.checksums import ARRIVING
from p2pkv.protocol.replica_messages import CONTROL_MESSAGE, QUORUM_LEASE
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Checksums, Kind
from p2pkv.replicas.anti_entropy import AntiEntropy
from p2pkv.replicas.copier import Copier
from p2pkv.replicas.learning import Learning
from p2pkv.replicas.link_prober import LinkProber
from p2pkv.replicas.local_replicas import Objects, ReplicaPace, Replicas
from p2pkv.replicas.pulling_peers import PullingPeers
from p2pkv.replicas.quorum_leases import LEASE_MESSAGES_PER_TERM, QuorumLeases
from p2pkv.replicas.replicator import CONTACT_MAX_NS, Replicator, idle_beacon_s
from p2pkv.replicas.state_machine import Journal
from p2pkv.replication import Settings, Timing
from p2pkv.server import keying, replica_requests
from p2pkv.server.frontend import Frontend
from p2pkv.server.handlers import Handlers
from p2pkv.server.hot_holder import HotHolder
from p2pkv.server.hot_primary import HotPrimary
from p2pkv.server.listeners import Listeners
from p2pkv.server.load import Load, LoadReporter
from p2pkv.server.one_sided import Fabric, OneSided
from p2pkv.server.pulls import Pulls
from p2pkv.server.reach_reports import ReachReports
from p2pkv.server.scrub import Scrubber
from p2pkv.server.sessions import Session, Sessions
from p2pkv.server.used_values import UsedValues
from p2pkv.settings.config_sources import located
from p2pkv.store.arena import Arena
from p2pkv.store.recovery import Lineage
from p2pkv.store.replication_log import LogOptions
from p2pkv.store.store import Store
from p2pkv.store.tier import TierOptions, disk_of
from p2pkv.transport import tls
from p2pkv.transport.guard import AccessGuard
from p2pkv.transport.paths import Ability
from p2pkv.transport.shared_memory import host_facts
from p2pkv.transport.zeromq import open_key_file
from p2pkv.types import Member, NodeId

log = logging.getLogger("p2pkv.node")

C = TypeVar("C", bound=BaseClient)

HOUSEKEEPING_S = 0.1
FAREWELL_S = 2.0
"""A node that is stopping waits this long for each answer from etcd."""
ERASING_PAUSE_S = 0.01
"""Housekeeping pauses only this long while the values of a removed tenant are being erased."""
CHORES_STRETCH = 20
"""On an idle node, periodic chores wait this many times longer between runs."""
COMPARING_STRETCH = 80
"""On an idle node, anti-entropy waits this many times longer between comparisons."""
MONITOR_STRETCH = 5
"""The monitor waits so many times longer on a node where only clients are active."""
CONTACTS_PER_LIMIT = 4
"""A node contacts etcd this many times per ``peer_contact_s``, so that its peers hear of it."""
CONTACTS_LATE = 1.6
"""etcd counts as unreachable after this many times the usual pause between two contacts."""
CONTACT_EVERY_MAX_S = CONTACT_MAX_NS / clock.SECOND_NS / CONTACTS_LATE
"""A node contacts etcd at least this often, because it hands buckets over only soon after that."""


class Node:
    """One node of a cluster. ``async with Node(config) as node:`` serves until the block ends.

    The node contributes ``memory_limit_bytes`` of memory and serves its share of the buckets.
    ``node.client()`` gives the program a client of the cluster. ``start`` may raise ConfigError,
    ClusterMismatch or AuthorityUnavailable.
    """

    def __init__(self, config: NodeConfig, authority: Authority | None = None) -> None:
        self.config = config
        self.member: Member | None = None
        self.endpoint = ""
        self.http_url = ""
        """The URL of the metrics and the status page. It is empty if ``http_address`` is off."""
        self._authority = authority
        self._random = Random()
        self._stopping = asyncio.Event()
        self._ended = False
        self._restart_prepared = False
        self._may_wipe = config.disk_wipe
        self._receipt: int | None = None
        """This is set when the node has stopped in order, and its memory is to be kept."""
        self._renewed = asyncio.Event()
        self._ready: asyncio.Future[None] | None = None
        self._main: asyncio.Task[None] | None = None
        self._clients: EmbeddedClients | None = None
        self._last_stats: wire.NodeStats | None = None
        """The result of ``stats`` once the store is closed."""

    # -- starting and stopping

    async def start(self) -> None:
        """Join the cluster, and return once this node answers requests."""
        self._ready = asyncio.get_running_loop().create_future()
        self._main = asyncio.create_task(self._run(), name=f"p2pkv-node-{self.config.node_id}")
        ready = self._ready
        await asyncio.wait({self._main, ready}, return_when=asyncio.FIRST_COMPLETED)
        if self._main.done():
            ready.cancel()
            with located(self.config):
                await self._main

    async def stop(self) -> None:
        """Leave the cluster at once. Values that only this node's memory holds are lost, unless
        ``drain`` has moved them first, or the node ``comes_back``."""
        self._ended = True
        self._stopping.set()
        if self._main is not None:
            await self._main

    async def wait(self) -> None:
        """Wait until the node has stopped. If an error has stopped it, raise that error."""
        if self._main is not None:
            await asyncio.shield(self._main)

    async def drain(self, timeout_s: float | None = None) -> bool:
        """Hand all buckets to the other nodes, so that ``stop`` loses nothing.

        Returns True if that has succeeded. Returns False after ``timeout_s`` (by default
        ``drain_timeout_s``), if no other node can take the buckets, or if the others could not take
        every value. The call waits for nodes that are absent without having left in order.
        """
        limit = self.config.drain_timeout_s if timeout_s is None else timeout_s
        return await self._draining.drain(limit)

    async def prepare_restart(self) -> bool:
        """Tell the cluster that this node will be back, and hand its buckets to their backups.

        Call ``stop`` next. No value is moved: buckets without a backup are served until ``stop``,
        and then wait up to ``restart_timeout_s`` for the next node with this ``node_id``. A backup
        that is still catching up may finish first, within ``drain_timeout_s``. The call cannot be
        undone, and holds whatever ``on_stop`` says.

        Returns True once clients have had the time to learn the new primaries. Returns False if
        etcd or other nodes did not answer in time, and at once if the node is draining. Raises
        ClosedClient unless the node is running.
        """
        if self._clients is None or self._stopping.is_set():
            raise ClosedClient("the node is not running")
        self._restart_prepared |= not self._draining.is_wanted
        return self._restart_prepared and await self._restarting.prepare()

    @property
    def comes_back(self) -> bool:
        """True if a stop leaves this node's values and its place to the next node with its id.

        That is so after ``prepare_restart``, and with ``on_stop = keep`` unless the node is
        draining. It is never so for a node that another one has replaced.
        """
        if self._authority is not None and self._authority.superseded:
            return False
        if self._clients is None:  # The node has not joined its cluster yet.
            return self.config.on_stop == "keep"
        keeps = self.config.on_stop == "keep" and not self._draining.is_wanted
        return (keeps or self._restart_prepared) and not self._cluster_view.is_refounded

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None,
                        trace: TracebackType | None) -> None:  # fmt: skip
        await self.stop()

    # -- building up and taking down, in a fixed order

    async def _run(self) -> None:
        self._key_file = open_key_file(self.config.key_file, exposed=self.config.needs_key)
        self._key_file.require_cluster_key()
        tls.check(self.config.encrypt)
        given = self._authority
        while True:
            self._authority = given or self._make_authority()
            try:
                await self._join(self._authority)
                return
            except _Refounded as e:
                if given is not None or self._ended:
                    raise
                log.warning("%s", e)
                self._may_wipe = True  # The blocks on disk belong to the replaced cluster.
                self._stopping.clear()
                self._renewed.clear()

    def _make_authority(self) -> Authority:
        config = self.config
        return EtcdAuthority(
            config.etcd,
            config.cluster,
            on_superseded=self._stopping.set,
            on_renewed=self._renewed.set,
            contact_every_s=min(config.peer_contact_s / CONTACTS_PER_LIMIT, CONTACT_EVERY_MAX_S),
        )

    async def _join(self, authority: Authority) -> None:
        config = self.config
        await authority.open()
        try:
            meta = await authority.ensure_meta(
                Meta(
                    bucket_count=config.bucket_count,
                    hash_scheme=ring.HASH_SCHEME,
                    replication_factor=config.replication_factor,
                    min_in_sync=config.min_in_sync,
                    fingerprint=secrets.token_hex(8),
                )
            )
            if config.key_file:
                await asyncio.to_thread(keying.check_fit, config, await authority.load())
            lock = HostLock.acquire(meta.fingerprint, config.node_id)
            try:
                with closing(HttpServer(config)) as self._http:
                    self.http_url = self._http.url
                    await self._run_alone(authority, meta)
            finally:
                lock.release()
        finally:
            await authority.close()

    async def _run_alone(self, authority: Authority, meta: Meta) -> None:
        config = self.config
        self._keeping = keeping = Keeping(config, meta.fingerprint)
        recovers = config.disk_path or keeping.path.exists()
        testimony = await authority.disks.testimony(config.node_id) if recovers else None
        self._disk_is_witnessed = testimony is not None
        # The arena is created on a thread, so that the loop keeps the etcd session alive.
        arena = await asyncio.to_thread(keeping.open_arena, testimony)
        leave_memory(arena)
        with closing(keeping):
            ucx = config.ucx if may_use_rdma(config) else "off"
            self._fabric = await Fabric.open(ucx, config.rdma_devices, arena)
            try:
                disk = await asyncio.to_thread(
                    disk_of, config, meta.fingerprint, meta.bucket_count, testimony, self._may_wipe
                )
                with (
                    closing(disk) if disk else nullcontext(),
                    closing(self._make_store(meta, arena, disk)) as self._store,
                ):
                    await self._run_and_keep(authority, meta, arena)
            finally:
                if self._fabric is not None:
                    await self._fabric.close()

    def _make_store(self, meta: Meta, arena: Arena, disk: Disk | None) -> Store:
        config = self.config
        with self._keeping.earlier() as earlier:
            store = Store(
                arena,
                metadata_limit_bytes=config.metadata_bytes,
                hard_pin_quota=config.hard_pin_quota,
                key_bytes_max=config.limits.key_bytes_max,
                value_bytes_max=config.limits.value_bytes_max,
                bucket_count=meta.bucket_count,
                index_bytes=config.index_bytes,
                tier=TierOptions(disk, self._lineage, config.disk_admission) if disk else None,
                lineage=self._lineage,
                earlier=earlier,
            )
        self._keeping.log_adoption(store)
        return store

    async def _run_and_keep(self, authority: Authority, meta: Meta, arena: Arena) -> None:
        """Run the node, and then list the values that its next process is to adopt."""
        keeping = self._keeping
        try:
            if self.config.published_index:
                self._store.publish()
            await self._run_with(authority, meta, arena)
        except P2PKVError:
            # A start that fails, as for a wrong setting, leaves the memory for the next attempt.
            if keeping.adopted and self._clients is None:
                keeping.list_values(self._store, keeping.adopted.receipt)
            raise
        if self._receipt is not None:
            keeping.list_values(self._store, self._receipt)

    async def _prepare_keeping(self, authority: Authority, member: Member) -> None:
        """Freeze the memory, and take the receipt by which its next process trusts etcd."""
        self._keeping.freeze(self._store, member.boot, self._sessions.all_clients_lock)

        async def take_receipt() -> None:
            may_write = await authority.disks.testimony(member.node) is not None
            self._receipt = await authority.disks.new_receipt(member.node) if may_write else 0

        if not await _quietly(take_receipt()):
            log.warning("the memory is freed, because etcd has not confirmed that this node stops")

    async def _run_with(self, authority: Authority, meta: Meta, arena: Arena) -> None:
        listeners = self._listeners = Listeners(
            self.config,
            AccessGuard(self._key_file),
            meta.fingerprint.encode(),
            gossip=(
                {
                    HEARTBEAT: lambda frame: self._heartbeats.take(frame),
                    PACKET: lambda frame: self.liveness.take(frame),
                },
                lambda member: self.liveness.broke(member),
            ),
            control_messages=(
                {
                    CONTROL_MESSAGE: lambda frame: self._replicator.take(frame),
                    QUORUM_LEASE: lambda frame: self._replicator.take_lease_message(frame),
                },
                lambda member: self._replicator.broke(member),
            ),
        )
        try:
            self.endpoint = listeners.control_endpoint
            node = NodeId(self.config.node_id)
            boot = await authority.register(node, listeners.record())
            discovery.know(self.config.etcd, self.config.cluster, [self.endpoint])
            try:
                self.member = member = Member(node, boot)
                view = await authority.load()
                for warning in joining.warnings(self.config, view):
                    log.warning("%s", warning)
                self._compose(authority, member, meta, arena, view)
                clients = self._clients = EmbeddedClients()
                try:
                    await self._serve(authority)
                finally:
                    clients.close()
                    self._site.close()
                    self._stop_serving_all()
                    self._last_stats = self.stats()
                    await self._pulls.close()
                    await self._driver.aclose()
                    await self._hot_primary.close()
                    if self._disk_witness:
                        await _quietly(self._disk_witness.take_receipt())
                if self.comes_back:
                    await self._prepare_keeping(authority, member)
            finally:
                await _quietly(authority.resign())
                reached = await _quietly(authority.deregister())
            recovers = self._store.tier is not None or self._receipt is not None
            last = await self._last_records(authority) if reached and recovers else {}
        finally:
            listeners.close()
        if recovers:
            self._replicas.bequeath(last, clock.monotonic())

    async def _last_records(self, authority: Authority) -> News:
        """Return etcd's bucket records as the node stops. It may just have been given a bucket."""
        known = self._cluster_view.view
        with suppress(P2PKVError, TimeoutError):
            async with asyncio.timeout(FAREWELL_S):
                view = await authority.load()
            if is_same_cluster(known.meta, view.meta) and view.history == known.history:
                return {b: v for b, v in view.buckets.items() if b < self._store.bucket_count}
        return {}

    # -- the parts. A lambda refers to a part that is created after the part that calls it.

    def _compose(
        self, authority: Authority, member: Member, meta: Meta, arena: Arena, view: View
    ) -> None:
        """Create all parts, each after those that it depends on, and give them etcd's records."""
        self._cluster_view = ClusterView(
            member,
            view,
            meta.fingerprint,
            on_news=self._adopt,
            on_change=self._on_ring_change,
            proposed=lambda bucket: self._replicas.proposed(bucket),
        )
        self._rhythm = Rhythm(idle_beacon_s(self.config), self._usage)
        self._published_until = 0
        self._compose_membership(member)
        self._compose_writing(member, meta)
        self._compose_server(member, meta, arena)
        self._compose_replication(authority, member)
        self._compose_placement(authority)
        self._compose_hot_copies()
        self._monitor = Monitor(self._make_metrics(), self._driver, self.http_url)
        self._site = Site(self._monitor, self._listeners.guard)
        self._route_requests()
        self._last_stats = None

        self._on_tenants()
        self._register_contacts(gap=True)
        self._link_prober.adopt(view)
        self._cluster_view.begin()

    def _compose_membership(self, member: Member) -> None:
        """Create the parts that know which nodes are alive, and whether this one may serve while
        etcd is silent."""
        config, gossip = self.config, self._listeners.gossip
        endpoint, is_newest = self._listeners.gossip_endpoint, self._cluster_view.is_newest
        self._fencing = Fencing(config, member)
        swim = Swim(config.swim, member, endpoint, self._random, clock.monotonic(), is_newest)
        self.liveness = FailureDetector(swim, gossip, self._digest, gossip.is_refused_by)
        self.liveness.subscribe(self._on_member)
        self._heartbeats = Heartbeats(
            self._contact_ns, self._fencing, self.liveness, gossip, config.heartbeat_s, is_newest
        )

    def _compose_writing(self, member: Member, meta: Meta) -> None:
        """Create the parts that keep the clients' sessions and decide on writes."""
        config = self.config
        self._sessions = Sessions(
            self._store,
            ttl_ns=clock.seconds(config.session_ttl_s),
            alloc_ns=clock.seconds(config.alloc_deadline_s),
            read_ns=clock.seconds(config.read_deadline_s),
            sessions_max=config.sessions_max,
            answers_max=2 * config.limits.inflight_max,
            on_end=self._on_session_end,
            guard=self._listeners.guard,
        )
        self._journal = Journal(
            self._store,
            self._sessions.pins,
            clock.monotonic,
            partial(self._make_replicas, member, meta),
            wake=lambda: self._replicator.wake(),
        )
        self._replicas: Replicas = self._journal.replicas
        self._quorum_leases = QuorumLeases(
            self._replicas,
            self._contact_ns,
            self._may_serve,
            after_ns=clock.seconds(CONTACTS_LATE * config.peer_contact_s / CONTACTS_PER_LIMIT),
            term_ns=clock.seconds(LEASE_MESSAGES_PER_TERM * config.heartbeat_s),
        )
        self._scrub = Scrubber(self._store, give=config.checksums != "never")

    def _make_replicas(self, member: Member, meta: Meta, objects: Objects) -> Replicas:
        config = self.config
        timing = Timing(slow_ns=clock.seconds(config.slow_s))
        provisional = Provisional(clock.seconds(config.reset_after_s))
        return Replicas(
            Settings(
                me=member, min_in_sync=meta.min_in_sync, timing=timing, provisional=provisional
            ),
            ReplicaPace(
                beacon_ns=clock.seconds(config.beacon_s),
                log=LogOptions(
                    message_bytes_max=config.limits.message_bytes_max,
                    head_bytes_max=config.limits.head_bytes_max,
                ),
                copies_max=config.moves_max,
            ),
            lease_ns=clock.seconds(config.lease_s),
            objects=objects,
            member_of=self._cluster_view.member_of,
            may_grant=self._may_serve,
        )

    def _compose_server(self, member: Member, meta: Meta, arena: Arena) -> None:
        """Create the parts that answer requests, and the driver by which this node asks others."""
        config, listeners = self.config, self._listeners
        self._handlers = Handlers(
            self._journal,
            self._sessions,
            config.limits,
            meta.bucket_count,
            self._may_serve,
            {Kind.STATS: self._on_stats},
            arriving=ARRIVING.get(config.checksums, Checksums.NONE),
            view_quota_bytes=config.view_quota_bytes,
            quarantine_ns=clock.seconds(config.ucx_quarantine_s),
            one_sided=self._fabric is not None,
            quorum_leased=self._quorum_leases.covers,
        )
        self._frontend = Frontend(
            config, self._handlers, self._sessions, self._cluster_view, listeners.server,
            self._welcome(member, arena),
        )  # fmt: skip
        self._router = Router()
        self._driver = AsyncDriver(
            self._client_config(TIMEOUT_S),
            self._router,
            listeners.context,
            member,
            "off" if self._fabric is None else config.ucx,
        )
        self._load = Load(self._store, listeners.data, self._driver)

    def _compose_replication(self, authority: Authority, member: Member) -> None:
        """Create the parts that make copies, keep them in sync, and watch their links."""
        config, replicas, driver = self.config, self._replicas, self._driver
        self._learning = Learning(self._store, replicas, check=config.checksums in ARRIVING)
        data, slow_ns = self._listeners.data, clock.seconds(config.slow_s)
        self._pulls = data.pulls = Pulls(
            self._store, driver, self._learning, data.is_pulling, slow_ns
        )
        pulling = PullingPeers(driver, None if self._fabric is None else self._welcome_of)
        copied, random = self._journal.copied, self._random
        left = self._left_behind = LeftBehind(self._cluster_view, self._store, self._has_disk)
        self._copier = Copier(
            config,
            self._store,
            replicas,
            driver,
            random,
            copied,
            self._has_disk,
            left.note,
            pulling,
            self._abilities_of,
        )
        timeouts = LinkTimeouts.within(slow_ns, clock.seconds(config.beacon_s))
        self._link_monitor = LinkMonitor(
            replicas, timeouts, self._listeners.data.remote_client_ns, clock.monotonic()
        )
        self._link_prober = LinkProber(member, self._link_monitor, driver, authority, self._random)
        self._replicator: Replicator = Replicator(
            config, replicas, self._learning, self._cluster_view, driver, self._listeners.data,
            self._listeners.control_messages, self._copier, self._link_prober, authority,
            self._random, self._rhythm, self._publish_serving_deadlines, self._quorum_leases,
            pulling,
        )  # fmt: skip
        self._anti_entropy = AntiEntropy(
            config, self._journal, driver, self._random, has_disk=self._has_disk
        )
        self._used_values = UsedValues(self._journal, self._anti_entropy, driver, self._welcome_of)

    def _compose_placement(self, authority: Authority) -> None:
        """Create the parts that record in etcd where buckets belong."""
        view = self._cluster_view
        limits = PlannerLimits(
            rebuild_delay_s=self.config.rebuild_delay_s, reset_after_s=self.config.reset_after_s
        )
        self._planner = ElectedPlanner(
            authority, view, self._fencing, self._link_monitor, limits, self.config.balance_every_s
        )
        self._reporter = LoadReporter(
            self.config, self._store, self._listeners.data, view, authority.loads, self._random
        )
        tier = self._store.tier if self._disk_is_witnessed else None
        self._disk_witness = tier and DiskWitness(
            self.config, authority.disks, self._store, tier, view
        )
        self._write_back = WriteBack(authority, view, self._renewed, self._random)
        self._draining = Draining(
            authority, view, self._sessions, self.liveness, self._left_behind, self._random
        )
        self._restarting = Restarting(
            self.config, authority, view, self._replicas, self._store, self._sessions,
            self._listeners,
        )  # fmt: skip
        self._late_return = LateReturn(authority, view, self._store, self._driver)
        self._reach = ReachReports(
            authority, view, self._driver, self._listeners, self._handlers.requests
        )

    def _compose_hot_copies(self) -> None:
        self._hot_holder = HotHolder(
            self._store, self._router, self._driver, self._reporter.ratio,
            self._pulls.connect if self._fabric is not None else lambda _: None,
        )  # fmt: skip
        self._hot_primary = HotPrimary(
            self.config, self._replicas, self._cluster_view, self._router, self._driver,
            self._reporter, self._contact_ns, self._random,
        )  # fmt: skip

    def _route_requests(self) -> None:
        """Register the handlers for the kinds of request that are not about keys."""
        for handlers in (
            self._frontend.handlers,
            self._scrub.handlers,
            self._draining.handlers,
            self._reach.handlers,
            self._late_return.handlers,
            self._hot_primary.handlers,
            self._hot_holder.handlers,
            self._monitor.handlers,
            self._used_values.handlers,
            self._pulls.handlers,
            replica_requests.handlers(self._learning, self._anti_entropy),
            OneSided(self._fabric, self._sessions, self._store).handlers,
        ):
            self._handlers.answer_also(handlers)

    def _make_metrics(self) -> Metrics:
        return Metrics(
            config=self.config,
            cluster_view=self._cluster_view,
            detector=self.liveness,
            heartbeats=self._heartbeats,
            store=self._store,
            keeping=self._keeping,
            journal=self._journal,
            copier=self._copier,
            left_behind=self._left_behind,
            learning=self._learning,
            anti_entropy=self._anti_entropy,
            used_values=self._used_values,
            listeners=self._listeners,
            frontend=self._frontend,
            handlers=self._handlers,
            sessions=self._sessions,
            scrub=self._scrub,
            reach=self._reach,
            planner=self._planner,
            reporter=self._reporter,
            hot_primary=self._hot_primary,
            hot_holder=self._hot_holder,
            fabric=self._fabric,
            started_ns=clock.monotonic(),
            contact_ns=self._contact_ns,
            may_serve=self._may_serve,
        )

    def _welcome(self, member: Member, arena: Arena) -> wire.Welcome:
        """Return the message that a client receives when its session begins."""
        limits = self.config.limits
        return wire.Welcome(
            member,
            round(self.config.session_ttl_s * 1000),
            {
                "key_bytes_max": limits.key_bytes_max,
                "value_bytes_max": limits.value_bytes_max,
                "batch_keys_max": limits.batch_keys_max,
                "message_bytes_max": limits.message_bytes_max,
                "inflight_max": limits.inflight_max,
                wire.PULLS: int(self._fabric is not None),
                wire.DORMANT: int(bool(self._store.tier or self._keeping.adopted)),
                **host_facts(),
            },
            (self._listeners.data_endpoint, *self._listeners.data.local_endpoints),
            arena=(str(arena.path), arena.size, arena.proof),
            index=(*arena.index_place, clock.namespace()) if self.config.published_index else None,
            ucx=Ability.NONE if self._fabric is None else self._fabric.ability,
        )

    # -- tasks

    async def _serve(self, authority: Authority) -> None:
        """Run all tasks until ``stop``, or until one of them fails."""
        self._listeners.start(self._frontend, self._handlers)
        self._http.start(self._site.respond)
        assert self._ready is not None
        at_rest = self._rhythm.for_chores
        eager = self.config.compare_every_s < default(NodeConfig, "compare_every_s")
        async with asyncio.TaskGroup() as group:
            jobs = [
                self._rhythm.run(),
                self._follow(),
                self._keep_house(),
                self._follow_keys(),
                self._heartbeats.run(self._rhythm, self.config.peer_contact_s / CONTACTS_PER_LIMIT),
                self._planner.run(),
                self._planner.balance(),
                self._reporter.run(),
                self._write_back.run(),
                self._draining.run(),
                self._late_return.run(),
                self._hot_primary.run(at_rest(60)),
                self._hot_holder.run(),
                self._reach.run(at_rest(4)),
                self._replicator.run(),
                self._anti_entropy.run(asyncio.sleep if eager else at_rest(COMPARING_STRETCH)),
                self._used_values.run(at_rest(CHORES_STRETCH)),
                self._scrub.run(),
                self.liveness.run(),
                self._link_prober.run(),
                self._monitor.run(self._rhythm.for_events(MONITOR_STRETCH, CHORES_STRETCH)),
            ]
            jobs += [self._handlers.disk.run()] if self._handlers.disk else []
            jobs += [self._disk_witness.run(at_rest(4))] if self._disk_witness else []
            tasks = [group.create_task(job) for job in jobs]
            if not self._ready.done():
                self._ready.set_result(None)
            await self._stopping.wait()
            if self.comes_back:
                await self._restarting.stop_serving()
            self.liveness.leave()
            for task in tasks:
                task.cancel()
        if self.comes_back:
            # The tasks have ended, so that no hand-over begins to a node that is stopping too.
            await self._restarting.announce()
        if authority.superseded:
            raise Conflict(
                f"node {self.config.node_id!r} was started elsewhere or forgotten by an operator; "
                "this process has stopped"
            )
        if self._cluster_view.is_refounded and not self._ended:
            raise _Refounded(
                f"cluster {self.config.cluster!r}: another one with this name has its place in "
                "etcd, as when etcd had lost its data and nodes of before write them back; this "
                "node gives up what it holds, and joins that one"
            )

    def _authority_of(self) -> Authority:
        assert self._authority is not None
        return self._authority

    async def _follow(self) -> None:
        """Apply the changes that etcd reports."""
        view = self._cluster_view.view
        async with aclosing(self._authority_of().follow(view)) as deltas:  # type: ignore[type-var]
            async for delta in deltas:
                self._cluster_view.take_delta(delta)
                if self._cluster_view.is_refounded:
                    self._stopping.set()
                elif delta.tenants is not msgspec.UNSET:
                    self._on_tenants()
                if delta.nodes or delta.links:
                    self._link_prober.adopt(view)
                if delta.nodes or delta.gap:
                    self._left_behind.follow_record()
                    self._register_contacts(delta.gap)
                else:
                    self._fencing.unchanged(self._cluster_view.view.revision)

    async def _follow_keys(self) -> None:
        await keying.follow(self._key_file, self._listeners, self._sessions)

    async def _keep_house(self) -> None:
        # Even an idle node must renew its serving deadlines well before they pass.
        stretch = min(CHORES_STRETCH, self.config.fence_after_s / 4 / HOUSEKEEPING_S)
        while True:
            now = clock.monotonic()
            self._journal.reap(now)
            self._sessions.note_transfers(self._listeners.transfers())
            self._sessions.reap(now)
            self._handlers.sharing.quarantine.reap(now)
            self._listeners.data.drop_stalled(now)
            for recovery in self._store.recoveries:
                recovery.log_outcome(now)
            self._keeping.release_returned(self._store)
            self._publish_serving_deadlines()
            if self._store.erase():
                await asyncio.sleep(ERASING_PAUSE_S)
            else:
                await self._rhythm.pause_chore(HOUSEKEEPING_S, stretch)

    def _publish_serving_deadlines(self) -> None:
        """Tell native threads and local readers until when they may serve each bucket.

        This only grants time. A deadline is cleared at the place where its bucket stops being
        served.
        """
        until = self._fencing.serves_until(self._contact_ns())
        if (
            until == self._published_until
            and self._rhythm.undisturbed
            and not self._replicas.partners
        ):
            return  # No lease was renewed and no bucket has changed, so the deadlines are the same.
        self._published_until = until
        self._store.set_serving_deadlines(
            self._replicas.served_until(until, self._cluster_view.bucket_count)
        )

    def _stop_serving_all(self) -> None:
        """Stop native threads and local readers from serving. They must ask Python from now on."""
        self._store.withdraw()
        for bucket in self._store.buckets:
            self._store.clear_serving_deadline(bucket)

    # -- events

    def _adopt(self, news: News) -> None:
        """Apply changed bucket records. A record for a bucket that the cluster does not have was
        written by hand, and is ignored."""
        # The revision goes first, because a smaller in-sync set lets threads answer writes at once.
        self._handlers.core.tell_revision(self._cluster_view.revision)
        count = self._cluster_view.bucket_count
        ours = {bucket: record for bucket, record in news.items() if bucket < count}
        self._monitor.hear(ours)
        self._left_behind.follow_buckets(ours)
        now = clock.monotonic()
        may_be_lost = self._fencing.may_be_lost(now, self._contact_ns())
        self._replicas.follow_history(self._cluster_view.view, now, may_be_lost)
        self._replicas.follow_restarts(self._cluster_view.view.restarting)
        self._replicas.adopt(ours, now)

    def _on_tenants(self) -> None:
        """Apply the record of the tenants, and have it written back if etcd has lost it."""
        tenants = self._cluster_view.view.tenants
        self._listeners.guard.set_tenants(tenants)
        keying.enforce(self._listeners, self._sessions)
        self._store.set_tenants(tenants)
        if self._cluster_view.has_lost_tenants:
            self._renewed.set()

    def _on_ring_change(self) -> None:
        self._router.install(self._cluster_view.table(), trusted=True)
        self._rhythm.wake()
        self._planner.wake()
        self._replicator.wake()

    def _register_contacts(self, gap: bool) -> None:
        view = self._cluster_view.view
        members = [Member(n, r.boot) for n, r in view.nodes.items()]
        self._fencing.register(members, view.revision, gap)
        self._replicator.forget_superseded()
        known = {m: self._cluster_view.address_of(m) for m in self._fencing.peers()}
        addresses = {m: r.gossip[0] for m, r in known.items() if r and r.gossip}
        met = {e.member: e.address for e in self.liveness.entries()}
        self._listeners.gossip.connect(met | addresses)
        self.liveness.register({m: addresses[m] for m in members if m in addresses})
        control_messages = {m: r.replication[0] for m, r in known.items() if r and r.replication}
        self._listeners.control_messages.connect(control_messages)
        self._suspect_gone(
            e.member for e in self.liveness.entries() if e.status == MemberStatus.LEFT
        )

    def _on_member(self, event: Event) -> None:
        """React to a member that is suspected, dead, gone or back. Gossip is only a reason to look
        at the cluster again, and decides nothing."""
        self._rhythm.wake()
        self._planner.wake()
        if isinstance(event, Left):
            self._suspect_gone([event.member])

    def _suspect_gone(self, left: Iterable[Member]) -> None:
        """Stop waiting for members that gossip reports as gone and etcd no longer lists."""
        for member in left:
            if self._cluster_view.member_of(member.node) != member:
                self._replicas.suspect(member)

    def _on_session_end(self, session: Session) -> None:
        if self._fabric is not None:
            self._fabric.forget(session)

    def _usage(self) -> object:
        stats = self._store.stats()
        asked = self._handlers.admission.refused + self._hot_primary.renewals
        return stats.counters, stats.readers, stats.allocated, asked

    def _digest(self) -> Digest:
        revision = self._fencing.reported_revision(clock.monotonic())
        return self._load.digest(int(revision), clock.monotonic())

    def _lineage(self) -> Lineage:
        return Lineage(self._cluster_view.view.history.mark, self._authority_of().restored)

    def _welcome_of(self, member: Member) -> wire.Welcome | None:
        return self._router.welcomes.of.get(member)

    def _abilities_of(self, member: Member) -> dict[str, int] | None:
        welcome = self._welcome_of(member)
        return None if welcome is None else welcome.limits

    def _has_disk(self, member: Member) -> bool:
        return bool((self._abilities_of(member) or {}).get(wire.DISK))

    def _contact_ns(self) -> int:
        return self._authority_of().contact_ns

    def _may_serve(self, now: int) -> bool:
        return self._fencing.may_serve(now, self._contact_ns())

    # -- what others see and ask

    def _on_stats(self, session: Session, body: wire.Empty, frames: Any, now: int) -> Response:
        if session.tenant is not None:
            return Kind.NODE_STATS, self._monitor.stats_for(session.tenant, now), ()
        return Kind.NODE_STATS, self.stats(), ()

    def stats(self) -> wire.NodeStats:
        """Return this node's labels and metrics. A metric's name ends in its unit, and a counter's
        in ``_total``."""
        if self._last_stats:
            return self._last_stats
        self._reporter.ratio(clock.monotonic())  # Routers need a fresher load than scrapes do.
        return self._monitor.stats()

    def client(self, timeout: float = TIMEOUT_S) -> AsyncClient:
        """Return a client of this node's cluster, with the node's key, limits, checksum policy and
        RDMA adapters.

        Calls with the same ``timeout`` share one client. The node closes it when it stops, so the
        client's own ``close`` does nothing. Raises ClosedClient unless the node is running.
        """
        return self._client(AsyncClient, timeout)

    def _client(self, kind: type[C], timeout: float) -> C:
        if self._clients is None:
            raise ClosedClient("the node is not running")
        return self._clients.get(kind, self._client_config(float(timeout)), self._router.table)

    def hosting(self, timeout: float) -> tuple[ClientConfig, Router, AsyncDriver]:
        """Return the configuration of this node's clients, and the node's own router and driver."""
        return self._client_config(timeout), self._router, self._driver

    def _client_config(self, timeout_s: float) -> ClientConfig:
        return client_config_of(self.config, self.endpoint, self._key_file.path, timeout_s)


class _Refounded(Conflict):
    """Another cluster of the same name has replaced the one that this node is in."""


async def _quietly(ending: Coroutine[Any, Any, None]) -> bool:
    """Make one of a stopping node's last calls to etcd. Returns whether it has succeeded."""
    try:
        async with asyncio.timeout(FAREWELL_S):
            await ending
    except (P2PKVError, TimeoutError) as e:
        log.info("could not tell etcd: %s", e)
        return False
    return True
