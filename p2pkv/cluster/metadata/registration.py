"""Registers a node in etcd, and keeps its session (an etcd lease) alive while the process runs."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

import msgspec

from p2pkv.clock import Clock, seconds
from p2pkv.cluster.etcd import _etcd_pb2 as pb
from p2pkv.cluster.etcd.client import (
    EtcdClient,
    EtcdLease,
    LeaseLost,
    get,
    if_revision,
    if_value,
    put,
)
from p2pkv.cluster.metadata.etcd_view import NAME, UNREVISED_MIN, Keys, boot_of, written_to
from p2pkv.cluster.metadata.records import NodeRecord, Restart
from p2pkv.errors import AuthorityUnavailable, ConfigError, Conflict, InvalidArgument, P2PKVError
from p2pkv.types import NAME_IN_WORDS, BootId, Member, NodeId

log = logging.getLogger(__name__)

_VACANCY_SLACK_S = 2.0

AlsoWritten = Callable[[Member], list[pb.RequestOp]]
"""Returns the further changes of the transaction that registers a member."""


class _Registry(NamedTuple):
    """The records that etcd has under one node id."""

    boot: BootId
    boot_revision: int
    node: pb.KeyValue | None


class Registration:
    """Maintains a node's record ``nodes/<id>`` under an etcd lease, and its ``boots/<id>``.

    The lease can expire while the process is alive, if the disk of etcd's leader stalls or the
    process is paused. The node still has its data, so it registers again with the same boot number,
    provided that ``boots/<id>`` is unchanged. A higher number means that another process has taken
    the node id, or that an operator has forgotten the node. Then ``superseded`` is set permanently,
    the lease is left to expire, and ``on_superseded`` is called once.
    """

    def __init__(
        self,
        client: EtcdClient,
        keys: Keys,
        ttl_s: int,
        clock: Clock,
        rng: Random,
        on_superseded: Callable[[], None],
        on_renewed: Callable[[], None],
        contact_every_s: float,
        calendar: Callable[[], float],
        trusted: Callable[[], bool],
    ) -> None:
        self._client = client
        self._keys = keys
        self._ttl_s = ttl_s
        self._clock = clock
        self._rng = rng
        self._on_superseded = on_superseded
        self._on_renewed = on_renewed
        self._contact_every_s = contact_every_s
        self._calendar = calendar
        self._trusted = trusted
        self._changing = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self._node = NodeId("")
        self._record: NodeRecord | None = None
        self._lease: EtcdLease | None = None
        self._affirmed = True
        self.superseded = False
        self.restored = 0
        """Nonzero if etcd was restored from a backup, as in ``Authority.restored``."""
        self.losses = 0
        self.contact_ns = 0
        """When the session was last certainly alive, as in ``Authority.contact_ns``."""

    @property
    def lease(self) -> int:
        """The lease's id. Raises Conflict if there is no session."""
        if self._lease is None or self.superseded:
            raise Conflict("this node has no session in etcd")
        return self._lease.id

    @property
    def registered(self) -> bool:
        """True if this process has registered a node, and is not superseded."""
        return self._record is not None and not self.superseded

    @property
    def member(self) -> Member | None:
        """The member that this process has registered, or None unless it is ``registered``."""
        return Member(self._node, self._own.boot) if self.registered else None

    def disown(self) -> None:
        """Handles an etcd data loss: freezes ``contact_ns`` until the records are rewritten."""
        if self.registered:
            self._affirmed = False
            self._on_renewed()

    def affirm(self, asked_ns: int) -> None:
        """Lets ``contact_ns`` advance again after a renewal, as in ``Authority.affirm``."""
        self._affirmed = True
        self._alive(asked_ns)

    async def make_contact(self) -> None:
        """Checks whether the session is alive, as in ``Authority.make_contact``."""
        lease, requested_ns = self.lease, self._clock()
        found = await self._client.get(self._keys.node(self._node))
        if found is not None and found.lease == lease:
            self._alive(requested_ns)

    def _alive(self, requested_ns: int) -> None:
        """Notes that a request sent at ``requested_ns`` found the session alive.

        After a gap longer than the TTL, the contact counts only once an etcd rollback has been
        ruled out. A restored backup may have revived an expired session, after the node was
        declared lost.
        """
        recent = requested_ns - self.contact_ns <= seconds(self._ttl_s)
        if self._affirmed and (recent or self._trusted()):
            self.contact_ns = max(self.contact_ns, requested_ns)

    # -- registration and deregistration

    async def register(self, node: NodeId, record: NodeRecord, also: AlsoWritten) -> BootId:
        """Takes the next boot and publishes ``record`` with it; see ``Authority.register``."""
        if self._lease is not None:
            raise InvalidArgument(f"node {self._node} is registered already")
        if self.superseded:
            raise Conflict(f"node {self._node} was superseded: it needs a new process")
        if not NAME.fullmatch(node):
            raise ConfigError(f"node_id = {node!r}: must be {NAME_IN_WORDS}")
        self._node = node
        deadline = self._clock() + seconds(self._ttl_s + _VACANCY_SLACK_S)
        while True:
            found = await self._read()
            if found.node is None and await self._claim(found, record, also):
                break
            if self._clock() > deadline:
                raise _name_taken(node, found.node)
            await asyncio.sleep(self._rng.uniform(0.1, 0.2))
        self._task = asyncio.create_task(self._keep(), name=f"etcd session of {node}")
        return self._own.boot

    async def end(self) -> None:
        """Revokes the session, which deletes the node's record and all else under its lease."""
        await self.close()
        lease, self._lease, self._record = self._lease, None, None
        if lease is not None:
            await self._client.revoke(lease.id)

    async def close(self) -> None:
        """Stops keeping the session alive, so that it expires."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def update(self, changes: dict[str, Any]) -> None:
        """Publishes the record with changed fields; see ``Authority.update_node``."""
        if "boot" in changes:
            raise InvalidArgument("boot: must not be changed")
        async with self._changing:
            lease = self.lease
            self._record = _changed(self._own, changes)
            try:
                published = await self._publish(lease)
            except LeaseLost:
                try:
                    published = await self._renew()
                except LeaseLost:
                    raise AuthorityUnavailable(
                        "etcd lost a session that was just created"
                    ) from None
        if not published:
            raise Conflict(f"node {self._node} was superseded")

    async def announce_restart(self, timeout_s: float) -> None:
        """Writes ``restarts/<id>`` under a new lease; see ``Authority.announce_restart``."""
        own = self._own
        lease = await self._client.grant(math.ceil(timeout_s))
        until = self._calendar() + math.ceil(timeout_s)
        restart = Restart(
            boot=own.boot,
            weight=own.weight,
            host=own.host,
            zone=own.zone,
            until=until,
            capacity_bytes=own.capacity_bytes,
            sizing=own.sizing or None,
        )
        done = await self._client.txn(
            [if_value(self._keys.boot(self._node), b"%d" % own.boot)],
            [put(self._keys.restart(self._node), restart.encode(), lease.id)],
        )
        if not done.succeeded:
            raise Conflict(f"boot {own.boot} of node {self._node} is no longer registered in etcd")

    def observe(self, boot: BootId | None) -> None:
        """Handles an update of ``boots/<id>``. A higher boot number supersedes this process."""
        if self._record is not None and boot is not None and boot > self._record.boot:
            self._supersede(boot)

    def adopt(self, record: NodeRecord) -> None:
        """Copies ``draining`` from this node's record in etcd, where an operator may set it."""
        if self._record is not None and record.boot == self._record.boot:
            self._record = msgspec.structs.replace(self._record, draining=record.draining)

    # -- steps

    @property
    def _own(self) -> NodeRecord:
        if self._record is None:
            raise Conflict("this node is not registered")
        return self._record

    async def _read(self) -> _Registry:
        boot_key, node_key = self._keys.boot(self._node), self._keys.node(self._node)
        boots, nodes = (await self._client.txn([], [get(boot_key), get(node_key)])).reads
        boot, revision = (boot_of(boots[0]), boots[0].mod_revision) if boots else (BootId(0), 0)
        return _Registry(boot, revision, nodes[0] if nodes else None)

    async def _claim(self, found: _Registry, record: NodeRecord, also: AlsoWritten) -> bool:
        """Tries to register in one guarded transaction. Returns True if that succeeded.

        If the guard fails but the record is under the lease made here, an earlier attempt of this
        call wrote it, because nobody else has that lease.
        """
        lease = await self._client.grant(self._ttl_s)
        claimed = msgspec.structs.replace(record, boot=await self._next_boot(found.boot))
        boot_key, node_key = self._keys.boot(self._node), self._keys.node(self._node)
        requested_ns = self._clock()
        value = claimed.encode()
        puts = [put(boot_key, b"%d" % claimed.boot), put(node_key, value, lease.id)]
        try:
            done = await self._client.txn(
                [if_revision(boot_key, found.boot_revision), if_revision(node_key, 0)],
                [*puts, *also(Member(self._node, claimed.boot))],
                [get(node_key)],
            )
        except LeaseLost:
            return False
        if not done.succeeded and not any(kv.lease == lease.id for kv in done.reads[0]):
            await self._client.revoke(lease.id)
            return False
        self._record, self._lease = claimed, lease
        self._alive(requested_ns)
        return True

    async def _next_boot(self, highest: BootId) -> BootId:
        """Returns a boot number that this node has never had.

        An etcd that was restored from a backup may have forgotten some, and the nodes that know
        them may not have written them back yet. The Unix time in seconds exceeds all of them, since
        no node starts more than once a second.
        """
        revision = (await self._client.txn([], [get(self._keys.meta)])).revision
        written = await written_to(self._client)
        self.restored = 0 if written is None else max(0, revision + UNREVISED_MIN - written)
        return BootId(max(highest + 1, int(self._calendar()) if self.restored else 0))

    async def _publish(self, lease: int) -> bool:
        """Puts the record under ``lease``. Returns False if a higher boot supersedes this one.

        An etcd whose data were replaced by older ones may have forgotten this boot. It is then
        written back with the record.
        """
        own = self._own
        boot_key, node_key = self._keys.boot(self._node), self._keys.node(self._node)
        guard = if_value(boot_key, b"%d" % own.boot)
        puts: list[pb.RequestOp] = []
        while True:
            done = await self._client.txn(
                [guard], [*puts, put(node_key, own.encode(), lease)], [get(boot_key)]
            )
            if done.succeeded:
                return True
            boots = done.reads[0]
            boot = boot_of(boots[0]) if boots else BootId(0)
            if boot > own.boot:
                self._supersede(boot)
                return False
            guard = if_revision(boot_key, boots[0].mod_revision if boots else 0)
            puts = [put(boot_key, b"%d" % own.boot)]

    async def _renew(self) -> bool:
        """Registers the same boot again under a new lease. Returns False if it is superseded."""
        self._affirmed = False
        lease = await self._client.grant(self._ttl_s)
        if not await self._publish(lease.id):
            await self._client.revoke(lease.id)
            return False
        self._lease = lease
        self.losses += 1
        self._affirmed = False  # A rewrite for the lost session may have called ``affirm`` since.
        self._on_renewed()
        return True

    def _supersede(self, boot: BootId) -> None:
        if self.superseded:
            return
        self.superseded = True
        log.error(
            "node %s@%d is superseded by boot %d, so it is stopping: its node_id was reused or "
            "forgotten",
            self._node,
            self._own.boot,
            boot,
        )
        if self._task is not None and self._task is not asyncio.current_task():
            self._task.cancel()
        self._on_superseded()

    # -- keep-alive

    async def _keep(self) -> None:
        lost: EtcdLease | None = None
        while not self.superseded and (lease := self._lease) is not None:
            try:
                if lease is not lost:
                    await self._client.hold(lease, self._alive, self._contact_every_s)
                    lost = lease
                await self._restore(lease)
            except AuthorityUnavailable as e:  # The client has logged it already.
                log.debug(
                    "could not renew the etcd session of node %s; retrying: %s", self._node, e
                )
            except (P2PKVError, LeaseLost) as e:
                log.warning(
                    "could not renew the etcd session of node %s; retrying: %s", self._node, e
                )
            await asyncio.sleep(self._rng.uniform(0.1, 0.5))

    async def _restore(self, lost: EtcdLease) -> None:
        """Renews a lost session, unless ``update`` has noticed the loss first and done so."""
        async with self._changing:
            if self._lease is lost and await self._renew():
                log.warning("node %s lost its etcd session and has registered again", self._node)


def _changed(record: NodeRecord, changes: dict[str, Any]) -> NodeRecord:
    if unknown := changes.keys() - NodeRecord.__struct_fields__:
        raise InvalidArgument(f"node record: has no field {min(unknown)!r}")
    try:
        return msgspec.convert(msgspec.to_builtins(record) | changes, NodeRecord)
    except msgspec.ValidationError as e:
        raise InvalidArgument(f"node record: {e}") from None


def _name_taken(node: NodeId, kv: pb.KeyValue | None) -> ConfigError:
    try:
        other = NodeRecord.decode(kv.value if kv else b"")
        who = f"boot {other.boot} at {', '.join(other.control)}"
    except msgspec.DecodeError:
        who = "unreadable record"
    return ConfigError(
        f"node_id = {node!r}: must be unique, and a live process has it ({who}); "
        "give this one another node_id or stop that one"
    )
