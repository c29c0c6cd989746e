"""The cluster metadata store (the *authority*), which records the nodes and each bucket's replicas.

``Authority`` is the interface that the rest of p2pkv uses, and ``EtcdAuthority`` implements it with
etcd. Every change of a bucket's record is a compare-and-swap, *guarded* by the state that the
caller last saw, so the loser of a race learns that it lost. Buckets are not protected by time-based
locks in etcd. Instead, replication messages carry the bucket's epoch (a counter that rises with
each new primary) as a fencing token, and the receiver drops those of older epochs.
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from random import Random
from typing import Any, Protocol

import msgspec

from p2pkv.clock import SECOND_NS, Clock, monotonic, seconds
from p2pkv.cluster.etcd.client import EtcdClient, LeaseLost, delete, get, if_revision, if_value, put
from p2pkv.cluster.etcd.terms import Term
from p2pkv.cluster.metadata import etcd_buckets, etcd_view
from p2pkv.cluster.metadata.claim_board import ClaimBoard
from p2pkv.cluster.metadata.disk_board import DiskBoard
from p2pkv.cluster.metadata.etcd_buckets import ChangeOutcome
from p2pkv.cluster.metadata.etcd_follower import EtcdFollower
from p2pkv.cluster.metadata.load_board import LoadBoard
from p2pkv.cluster.metadata.provisional import has_provisional_records
from p2pkv.cluster.metadata.records import (
    FORMAT_VERSION,
    FORMAT_WITH_TENANTS,
    BucketChange,
    Delta,
    EtcdHistory,
    LinkReport,
    Meta,
    NodeRecord,
    View,
)
from p2pkv.cluster.metadata.registration import Registration
from p2pkv.cluster.metadata.voter_board import VoterBoard
from p2pkv.config import EtcdConfig
from p2pkv.errors import (
    AuthorityUnavailable,
    ClusterMismatch,
    ConfigError,
    Conflict,
    InvalidArgument,
)
from p2pkv.protocol.tenants import Change, Tenants
from p2pkv.types import BootId, Member, NodeId

log = logging.getLogger("p2pkv.node")

CLUSTERS_LISTED_MAX = 20
FORGOTTEN_S = 600
"""The time to live of ``forgotten/<id>``. The key is temporary because nodes cache its value."""
LAST_WRITE_S = 1.0
"""The timeout for clearing a stopping node's voter record. An etcd that is out of space rejects
that write, but can still revoke the session, which is the next step.
"""


class Authority(Protocol):
    """The store of the cluster's records, as a node uses it.

    Each method raises AuthorityUnavailable if there is no definite response.
    """

    loads: LoadBoard
    disks: DiskBoard
    claims: ClaimBoard
    voters: VoterBoard

    async def open(self) -> None:
        """Prepares the connection. This succeeds even while the authority is down."""

    async def close(self) -> None:
        """Closes the connection. The session then expires, unless ``deregister`` has ended it."""

    async def alarms(self) -> list[str]:
        """Returns the names of etcd's alarms, such as NOSPACE.

        Raises ConfigError or InvalidArgument if this user may not read them.
        """
        ...

    async def turn_to(self, term: Term) -> None:
        """Switches to the etcd of this term, if the term is higher than the current one."""

    async def ensure_meta(self, wanted: Meta, *, adopts_count: bool = False) -> Meta:
        """Creates the cluster with these parameters, or joins the one that exists.

        Returns the parameters in force: replication_factor, min_in_sync and cluster_id are those of
        the existing cluster. Raises ClusterMismatch if its hash_scheme or format_version differs,
        or if its bucket_count differs and ``adopts_count`` is not set.
        """
        ...

    async def register(self, node: NodeId, record: NodeRecord) -> BootId:
        """Registers the next boot of ``node`` with ``record`` under a session. Returns the boot.

        Waits up to the session's TTL + 2 s for a predecessor's session to expire. Raises
        ConfigError if it does not, because another live process then has this node id. Until
        ``close`` the session is kept alive, and renewed with the same boot if it is lost. After
        this call, a rejection by the authority also raises AuthorityUnavailable.
        """
        ...

    async def update_node(self, **changes: Any) -> None:
        """Changes fields of this node's record, such as ``draining=True``.

        Raises Conflict if this boot is superseded.
        """

    async def report_links(self, report: LinkReport | None) -> None:
        """Publishes the link report under this node's session, or deletes it if it is None.

        Raises Conflict if this boot is superseded.
        """

    async def announce_restart(self, timeout_s: float) -> None:
        """Asks the cluster to wait ``timeout_s`` from now for the next boot of this node.

        Raises Conflict if this boot is superseded.
        """

    async def deregister(self) -> None:
        """Clears this boot's voters and revokes its session. The node must no longer serve."""

    async def make_contact(self) -> None:
        """Checks now whether the session is alive, which advances ``contact_ns`` if it is."""

    async def sync_watch(self) -> None:
        """Waits until ``follow`` has yielded this node's registration, or a new history."""

    async def load(self) -> View:
        """Returns all records of the cluster, at one revision."""
        ...

    def follow(self, view: View) -> AsyncIterator[Delta]:
        """Yields the changes after ``view``, indefinitely and without gaps.

        Close it (``contextlib.aclosing``) when done.
        """
        ...

    async def update_buckets(self, changes: Sequence[BucketChange]) -> list[ChangeOutcome]:
        """Changes buckets, each under its own guard. Returns the outcomes in the same order."""
        ...

    async def change_tenants(self, change: Change) -> Tenants:
        """Replaces the tenant record with the result of ``change``, and returns the new record.

        ``change`` is called again after a concurrent change or an unknown outcome. Its exceptions
        propagate. Raises InvalidArgument if the cluster does not exist.
        """
        ...

    async def campaign(self, member: Member) -> bool:
        """Stands for election, and returns True if ``member`` is the planner now.

        Leadership expires with this node's session. The call may be repeated.
        """
        ...

    async def resign(self) -> None:
        """Stops being the planner, if this node is."""

    async def forget(self, node: NodeId) -> BootId:
        """Declares all past boots of ``node`` dead (``p2pkv forget``). Returns the new boot number.

        A process that still runs as that node becomes ``superseded``. Raises InvalidArgument for a
        node that was never registered. After etcd has lost data, the call works once the nodes have
        declared a new history. It then lets the surviving replicas keep their write-once values
        when their buckets are reset (``provisional``).
        """
        ...

    async def forget_boot(self, member: Member) -> bool:
        """Like ``forget``, for a process that has provably ended. Returns False, and changes
        nothing, unless ``member`` is its node's last boot.

        No replica keeps values because of it, since only an operator may accept that deleted ones
        return.
        """
        ...

    @property
    def superseded(self) -> bool:
        """True if a higher boot of this node exists, so that this process must stop."""
        ...

    @property
    def restored(self) -> int:
        """Nonzero if etcd had been restored from a backup when this node registered.

        The value is how far etcd's revision was ahead of what its Raft index accounts for.
        """
        ...

    @property
    def contact_ns(self) -> int:
        """The latest monotonic time at which the session was certainly alive, or 0 if none.

        It is the time at which the request that confirmed the session was *sent*. After the session
        was lost and renewed, it does not advance until ``affirm``.
        """
        ...

    def affirm(self, asked_ns: int) -> None:
        """Reports that this node has rewritten its bucket records after recreating a lost session.

        The rewriting began at ``asked_ns``. Any reset of these buckets that was decided earlier now
        fails its compare-and-swap, so ``contact_ns`` may advance again.
        """

    @property
    def last_contact_ns(self) -> int | None:
        """The monotonic send time of the latest request that got a response, or None."""
        ...


class EtcdAuthority:
    """The authority in etcd, below ``/p2pkv/<cluster>/``.

    ``on_superseded`` is called once, and ``on_renewed`` whenever the session was lost and
    recreated, both from the event loop. The session is renewed, which advances ``contact_ns``, at
    least every ``contact_every_s``. ``calendar`` returns the seconds since 1970. Raises ConfigError
    for a bad configuration. ``Authority`` describes the methods.
    """

    def __init__(
        self,
        config: EtcdConfig,
        cluster: str,
        *,
        clock: Clock = monotonic,
        on_superseded: Callable[[], None] = lambda: None,
        on_renewed: Callable[[], None] = lambda: None,
        contact_every_s: float = math.inf,
        calendar: Callable[[], float] = time.time,
    ) -> None:
        self._cluster = cluster
        self._keys = etcd_view.Keys(cluster)
        self._decoder = etcd_view.Decoder(self._keys)
        self._rng = Random()
        self._clock = clock
        self._calendar = calendar
        self._total_timeout_s = config.total_timeout_s
        self._client = EtcdClient(config, clock, self._rng)
        self._registration = Registration(
            self._client,
            self._keys,
            config.session_ttl_s,
            clock,
            self._rng,
            on_superseded,
            on_renewed,
            contact_every_s,
            calendar,
            lambda: not self._follower.in_doubt,
        )
        self._follower = EtcdFollower(
            self._client,
            self._keys,
            self._decoder,
            clock,
            self._rng,
            lambda: self._registration.registered,
        )
        self.loads = LoadBoard(self._client, cluster, lambda: self._registration.lease)
        self.disks = DiskBoard(self._client, cluster)
        self.claims = ClaimBoard(self._client, cluster, FORGOTTEN_S)
        self.voters = VoterBoard(self._client, cluster, lambda: self._history.mark)
        self._history = etcd_view.FIRST
        self._node = NodeId("")
        self._campaigned: bytes = b""

    @property
    def last_contact_ns(self) -> int | None:
        """The send time of the latest completed request, as in ``EtcdClient.last_contact_ns``."""
        return self._client.last_contact_ns

    @property
    def contact_ns(self) -> int:
        """When the session was last certainly alive, as in ``Authority.contact_ns``."""
        return self._registration.contact_ns

    def affirm(self, asked_ns: int) -> None:
        self._registration.affirm(asked_ns)

    @property
    def superseded(self) -> bool:
        """True if a higher boot of this node exists."""
        return self._registration.superseded

    @property
    def restored(self) -> int:
        return self._registration.restored

    @property
    def malformed_records(self) -> int:
        """The number of records in etcd that were skipped because they could not be read."""
        return self._decoder.malformed

    @property
    def session_losses(self) -> int:
        """How often the session was lost while this process lived."""
        return self._registration.losses

    async def open(self) -> None:
        await self._client.open()

    async def alarms(self) -> list[str]:
        errors = (await self._client.status()).errors
        return sorted(set(re.findall(r"alarm: *(\w+)", " ".join(errors))))

    async def close(self) -> None:
        await self._registration.close()
        await self._client.close()

    async def turn_to(self, term: Term) -> None:
        await self._client.turn_to(term)

    async def __aenter__(self) -> EtcdAuthority:
        await self.open()
        return self

    async def __aexit__(self, *reason: object) -> None:
        await self.close()

    # -- the cluster

    async def ensure_meta(self, wanted: Meta, *, adopts_count: bool = False) -> Meta:
        key = self._keys.meta
        done = await self._client.txn(
            [if_revision(key, 0)], [put(key, msgspec.json.encode(wanted))], [get(key)]
        )
        if done.succeeded:
            log.info(
                "created the cluster %r with %d buckets and replication_factor = %d",
                self._cluster,
                wanted.bucket_count,
                wanted.replication_factor,
            )
            meta = wanted
        else:
            meta = _joined(self._cluster, done.reads[0][0].value, wanted, adopts_count)
        self._decoder.bucket_count = meta.bucket_count
        return meta

    async def set_replication_factor(self, copies: int) -> None:
        """Sets the replication factor for an operator. Raises Conflict if another change wins.

        The factor has a key of its own, since ``meta`` is written only once.
        """
        key, value = self._keys.copies, b"%d" % copies
        kv = await self._client.get(key)
        guard = if_revision(key, kv.mod_revision if kv else 0)
        done = await self._client.txn([guard], [put(key, value)], [get(key)])
        if not done.succeeded and [found.value for found in done.reads[0]] != [value]:
            raise Conflict("the number of copies was changed concurrently; check it and retry")

    async def change_tenants(self, change: Change) -> Tenants:
        names = self._keys.tenants, self._keys.meta
        reads, wanted = [get(name) for name in names], None
        done = await self._client.txn([], reads)
        while True:
            kvs = [kv for found in done.reads for kv in found]
            view = self._decoder.view(done.revision, kvs, View())
            if view.meta is None:
                raise InvalidArgument(f"there is no cluster {self._cluster!r} in etcd")
            if view.tenants != wanted:  # Otherwise an attempt without a response has succeeded.
                wanted = change(view.tenants)
            meta = view.meta.with_format_for(wanted)
            if (wanted, meta) == (view.tenants, view.meta):
                return wanted
            revisions = {kv.key: kv.mod_revision for kv in kvs}
            done = await self._client.txn(
                [if_revision(name, revisions.get(name, 0)) for name in names],
                [
                    put(n, msgspec.json.encode(v))
                    for n, v in zip(names, (wanted, meta), strict=True)
                ],
                reads,
            )
            if done.succeeded:
                return wanted

    async def load(self) -> View:
        view = await etcd_view.load(self._client, self._keys, self._decoder, View())
        self._history = view.history
        self._observe_boots(view.boots)
        return view

    async def follow(self, view: View) -> AsyncGenerator[Delta, None]:
        async with aclosing(self._follower.run(view, self._observe_boots)) as changes:
            async for delta in changes:
                if not isinstance(delta.history, msgspec.UnsetType):
                    self._history = delta.history
                    self._registration.disown()
                elif (own := delta.nodes.get(self._node)) is not None:
                    self._registration.adopt(own)
                yield delta

    async def update_buckets(self, changes: Sequence[BucketChange]) -> list[ChangeOutcome]:
        """Changes buckets, each under its own guard. Returns the outcomes in the same order.

        If the watch breaks during the request, etcd may have been restored or emptied. The response
        is then discarded, and the changes are retried.
        """
        follower, end = self._follower, self._clock() + seconds(self._total_timeout_s)
        while await follower.is_sure((end - self._clock()) / SECOND_NS):
            breaks = follower.breaks
            outcomes = await etcd_buckets.update(
                self._client, self._keys, self._decoder, changes, self._history
            )
            # Let the watch task run, in case the watch has broken and it has not noticed yet.
            await asyncio.sleep(0)
            if follower.breaks == breaks:
                won = (o.current.mod_revision for o in outcomes if o.won and o.current)
                follower.note_answer(max(won, default=0))
                return outcomes
        return list(etcd_buckets.unknown(changes).values())

    # -- nodes

    async def register(self, node: NodeId, record: NodeRecord) -> BootId:
        self._node = node
        await self.voters.check_access(node)
        boot = await self._registration.register(node, record, self.voters.first_record)
        self._follower.newcomer = self._registration.restored > 0
        self._client.endure()
        return boot

    async def update_node(self, **changes: Any) -> None:
        try:
            await self._registration.update(changes)
        except (ConfigError, LeaseLost) as e:
            # These errors are about what is in etcd, not about the caller.
            raise AuthorityUnavailable(str(e)) from None

    async def report_links(self, report: LinkReport | None) -> None:
        key, lease = self._keys.links(self._node), self._registration.lease
        change = delete(key) if report is None else put(key, msgspec.json.encode(report), lease)
        try:
            await self._client.txn([], [change])
        except LeaseLost as e:
            raise AuthorityUnavailable(str(e)) from None

    async def announce_restart(self, timeout_s: float) -> None:
        try:
            await self._registration.announce_restart(timeout_s)
        except (ConfigError, LeaseLost) as e:
            raise AuthorityUnavailable(str(e)) from None

    async def drain(self, node: NodeId, draining: bool) -> None:
        """Sets ``draining`` in a node's record, for an operator who can reach only etcd.

        Raises InvalidArgument if the node is not registered.
        """
        key = self._keys.node(node)
        while (kv := await self._client.get(key)) is not None:
            record = self._decoder.view(kv.mod_revision, [kv], View()).nodes.get(node)
            if record is None:
                break
            value = msgspec.structs.replace(record, draining=draining).encode()
            with suppress(LeaseLost):
                guard = if_revision(key, kv.mod_revision)
                if (await self._client.txn([guard], [put(key, value, kv.lease)])).succeeded:
                    return
        raise InvalidArgument(f"node {node!r} is not up in cluster {self._cluster!r}")

    async def deregister(self) -> None:
        member = self._registration.member
        if member is not None and self.voters.is_allowed:
            with suppress(Conflict, AuthorityUnavailable, TimeoutError):
                async with asyncio.timeout(LAST_WRITE_S):
                    await self.voters.write(member, frozenset())
        await self._registration.end()

    async def make_contact(self) -> None:
        await self._registration.make_contact()

    async def sync_watch(self) -> None:
        if registration := await self._client.get(self._keys.node(self._node)):
            with suppress(TimeoutError):
                async with asyncio.timeout(self._total_timeout_s):
                    return await self._follower.reach(registration.mod_revision)
        raise AuthorityUnavailable("etcd's watch has not reported this node's registration")

    def _observe_boots(self, boots: Mapping[NodeId, BootId | None]) -> None:
        if self._node in boots:
            self._registration.observe(boots[self._node])

    async def forget(self, node: NodeId) -> BootId:
        """Raises the node's boot number in etcd, superseding all earlier boots, and returns it.

        If etcd has ever lost data, the node may have used boot numbers that are no longer recorded,
        or may register more with a former etcd. The new number is then at least the Unix time in
        seconds, which exceeds all of them (``Registration``).

        Retrying after an unknown outcome is safe: any sufficiently high boot number supersedes the
        node, whoever wrote it.
        """
        return (await self.forget_all([node]))[node]

    async def forget_all(self, nodes: Sequence[NodeId]) -> dict[NodeId, BootId]:
        """Like ``forget`` for each node, but reads the cluster's records only once."""
        view = await etcd_view.load(self._client, self._keys, self._decoder, View())
        return {node: await self._forget(node, view) for node in nodes}

    async def _forget(self, node: NodeId, view: View) -> BootId:
        key = self._keys.boot(node)
        kv = await self._client.get(key)
        if kv is None:
            raise InvalidArgument(f"node {node!r} was never registered in {self._cluster!r}")
        boot = self._boot_after(etcd_view.boot_of(kv), view.history)
        puts = [put(key, b"%d" % boot)]
        if has_provisional_records(view):
            lease = await self._client.grant(FORGOTTEN_S)
            puts.append(put(self._keys.forgotten(node), b"%d" % boot, lease.id))
        while etcd_view.boot_of(kv) < boot:
            try:
                done = await self._client.txn([if_revision(key, kv.mod_revision)], puts, [get(key)])
            except LeaseLost as e:
                raise AuthorityUnavailable(str(e)) from None
            if done.succeeded:
                return boot
            if not done.reads[0]:
                raise AuthorityUnavailable(f"etcd lost its data while {node!r} was being forgotten")
            kv = done.reads[0][0]
        return etcd_view.boot_of(kv)

    async def forget_boot(self, member: Member) -> bool:
        key, boot = self._keys.boot(member.node), self._boot_after(member.boot, self._history)
        guard = if_value(key, b"%d" % member.boot)
        return (await self._client.txn([guard], [put(key, b"%d" % boot)])).succeeded

    def _boot_after(self, last: BootId, history: EtcdHistory) -> BootId:
        return BootId(max(last + 1, int(self._calendar()) if history.mark else 0))

    # -- the planner

    async def campaign(self, member: Member) -> bool:
        key, lease = self._keys.planner, self._registration.lease
        value = msgspec.json.encode(member)
        try:
            done = await self._client.txn(
                [if_revision(key, 0)], [put(key, value, lease)], [get(key)]
            )
        except LeaseLost:
            return False
        ours = done.succeeded or any(
            kv.lease == lease and kv.value == value for kv in done.reads[0]
        )
        self._campaigned = value if ours else b""
        return ours

    async def resign(self) -> None:
        if self._campaigned:
            key = self._keys.planner
            await self._client.txn([if_value(key, self._campaigned)], [delete(key)])
            self._campaigned = b""


class _Format(msgspec.Struct):
    """The one field that every version of Meta has."""

    format_version: int


def _joined(cluster: str, text: bytes, wanted: Meta, adopts_count: bool) -> Meta:
    """Returns the parameters of the existing cluster. Raises ClusterMismatch if they conflict."""
    try:
        found = msgspec.json.decode(text, type=_Format)
        if (found.format_version, wanted.format_version) != (FORMAT_WITH_TENANTS, FORMAT_VERSION):
            _compare(cluster, found, wanted, "format_version")
        existing = msgspec.json.decode(text, type=Meta)
    except msgspec.DecodeError as e:
        raise ClusterMismatch(
            f"cluster {cluster!r}: its meta record in etcd cannot be read ({e}); repair it, "
            "or set another cluster name"
        ) from None
    if not adopts_count:
        _compare(cluster, existing, wanted, "bucket_count")
    _compare(cluster, existing, wanted, "hash_scheme")
    return existing


def _compare(cluster: str, existing: Meta | _Format, wanted: Meta, field: str) -> None:
    theirs, ours = getattr(existing, field), getattr(wanted, field)
    if theirs == ours:
        return
    remedy = (
        f"set bucket_count = {theirs} here"
        if field == "bucket_count"
        else "run the version of p2pkv that created it"
    )
    raise ClusterMismatch(
        f"cluster {cluster!r} was created with {field} = {theirs!r}, this node has {ours!r}: "
        f"{remedy}, or set another cluster name"
    )


async def discover(config: EtcdConfig, cluster: str) -> View:
    """Reads the cluster's state once. Raises AuthorityUnavailable or ConfigError."""
    keys = etcd_view.Keys(cluster)
    async with EtcdClient(config, patient=False) as client:
        view = await etcd_view.load(client, keys, etcd_view.Decoder(keys), View())
    if view.meta:  # ``Decoder.bucket_count`` says where further records come from.
        view.buckets = {b: v for b, v in view.buckets.items() if b < view.meta.bucket_count}
    return view


async def discover_nodes(config: EtcdConfig, cluster: str) -> View:
    """Reads the node records, or ``meta`` if there are none. Skips the many bucket records."""
    keys = etcd_view.Keys(cluster)
    async with EtcdClient(config, patient=False) as client:
        found = await client.get_prefix(keys.node(NodeId("")))
        if not found.kvs:
            found = await client.get_prefix(keys.meta)
        return etcd_view.Decoder(keys).view(*found, View())


async def clusters(config: EtcdConfig) -> list[str]:
    """Returns up to ``CLUSTERS_LISTED_MAX`` cluster names, or none if etcd denies access.

    Raises AuthorityUnavailable.
    """
    async with EtcdClient(config, patient=False) as client:
        try:
            names = await client.children(etcd_view.ROOT, CLUSTERS_LISTED_MAX)
        except ConfigError:
            return []
    return [name.decode(errors="replace") for name in names if b":" not in name]
