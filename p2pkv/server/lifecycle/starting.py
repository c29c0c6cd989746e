"""Implements a node's startup steps, whose order is defined in ``server/lifecycle/life.py``."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from typing import NamedTuple

from p2pkv import clock, ring
from p2pkv.cluster.discovery import first_node
from p2pkv.cluster.membership.hot_leases import HOT_LEASE_NS
from p2pkv.cluster.membership.read_leases import grace_ns
from p2pkv.cluster.metadata.authority import Authority, EtcdAuthority
from p2pkv.cluster.metadata.cluster_view import News
from p2pkv.cluster.metadata.records import Meta, View
from p2pkv.config import NodeConfig, config_sources
from p2pkv.errors import ConfigError
from p2pkv.host.listening import is_any_listening
from p2pkv.protocol import versions
from p2pkv.server.background import key_reload
from p2pkv.server.lifecycle.warm_restart import WarmRestart
from p2pkv.server.replicas.replicator import CONTACT_MAX_NS
from p2pkv.server.requests.listeners import Listeners
from p2pkv.store.arena import Arena
from p2pkv.store.recovery import Lineage, Succession
from p2pkv.store.store import Store
from p2pkv.transport import tls
from p2pkv.transport.cluster_key import KeyFile
from p2pkv.transport.zeromq import open_key_file
from p2pkv.types import Member, NodeId

CONTACTS_PER_LIMIT = 4
"""etcd contacts per ``peer_contact_s``, so that peers always hear of a recent contact."""
CONTACTS_LATE = 1.6
"""etcd counts as unreachable after this many contact intervals without a contact."""
CONTACT_EVERY_MAX_S = CONTACT_MAX_NS / clock.SECOND_NS / CONTACTS_LATE
"""The longest interval between etcd contacts, since a bucket handover requires a recent one."""


class FoundCluster(NamedTuple):
    """etcd's state before the node registers, so the records still list its previous boot."""

    meta: Meta
    view: View
    expects_memory: bool
    """True if the node's previous process should have left kept memory for a warm restart."""


def open_keys(config: NodeConfig) -> KeyFile:
    """Returns the node's keys. Raises ConfigError if it cannot authenticate or encrypt as asked."""
    key_file = open_key_file(config.key_file, exposed=config.needs_key)
    key_file.require_cluster_key()
    tls.check(config.encrypt)
    return key_file


def connect(config: NodeConfig, superseded: asyncio.Event, renewed: asyncio.Event) -> Authority:
    """Returns the node's interface to the cluster metadata in etcd.

    It sets ``superseded`` if the node is forgotten or started elsewhere, and ``renewed`` if the
    node's records may have to be written to etcd again.
    """
    return EtcdAuthority(
        config.etcd,
        config.cluster,
        on_superseded=superseded.set,
        on_renewed=renewed.set,
        contact_every_s=min(config.peer_contact_s / CONTACTS_PER_LIMIT, CONTACT_EVERY_MAX_S),
    )


async def find_cluster(config: NodeConfig, key_file: KeyFile, authority: Authority) -> FoundCluster:
    """Creates the cluster if there is none, and checks that this node's settings are compatible."""
    is_given = "bucket_count" in config_sources.origins(config)
    meta = await authority.ensure_meta(
        Meta(
            bucket_count=config.bucket_count if is_given else config.new_bucket_count,
            hash_scheme=ring.HASH_SCHEME,
            replication_factor=config.replication_factor,
            min_in_sync=config.min_in_sync,
            cluster_id=secrets.token_hex(8),
        ),
        adopts_count=not is_given,
    )
    view = await authority.load()
    await _refuse_old_members(config, view)
    await key_reload.prepare(config, key_file, authority, meta, view)
    node = config.node_id
    is_assigned = any(node in found.record.assigned for found in view.buckets.values())
    expects_memory = node in view.restarting or (config.on_stop == "keep" and is_assigned)
    return FoundCluster(meta, view, expects_memory)


async def _refuse_old_members(config: NodeConfig, view: View) -> None:
    """Raises ConfigError if a node that is too old still runs. A killed one's record may remain."""
    old = {node: record for node, record in view.nodes.items() if record.is_too_old}
    old.pop(NodeId(config.node_id), None)
    if await is_any_listening(url for record in old.values() for url in record.control):
        why = versions.too_old(f"the node {min(old)}")
        raise ConfigError(f"cannot join cluster {config.cluster!r}: {why}")


def open_store(
    config: NodeConfig,
    found: FoundCluster,
    warm_restart: WarmRestart,
    arena: Arena,
    lineage: Callable[[], Lineage],
) -> Store:
    """Returns the node's store, with the values of its last process. The call blocks."""
    with warm_restart.earlier() as earlier:
        store = Store(
            arena,
            metadata_limit_bytes=config.metadata_bytes,
            hard_pin_quota=config.hard_pin_quota,
            key_bytes_max=config.limits.key_bytes_max,
            value_bytes_max=config.limits.value_bytes_max,
            bucket_count=found.meta.bucket_count,
            index_bytes=config.index_bytes,
            lineage=lineage,
            earlier=earlier,
            tenants=found.view.tenants,
        )
    warm_restart.log_adoption(store)
    return store


def confirm_successions(store: Store, node: str, buckets: News) -> None:
    """Notifies the store of the closed buckets whose primary is a boot of this node.

    A handover to an earlier boot may reach etcd at any time, so this applies to each new record.
    """
    for bucket, found in buckets.items():
        if found is None or bucket >= store.bucket_count or bucket in store.buckets:
            continue
        if (record := found.record).primary.node == node:
            actual = Succession(record.primary.boot, record.epoch, record.generation)
            for recovery in store.recoveries:
                recovery.confirm_succession(bucket, actual)


async def outlast_hot_leases(node: str, view: View, ended_ns: int) -> None:
    """Waits out the hot-copy leases of a crashed process, which had exited by ``ended_ns``.

    Registration waits for that process's etcd session, but etcd may have ended it early.
    """
    was_primary = any(found.record.primary.node == node for found in view.buckets.values())
    if was_primary and len(view.boots) > 1:
        rest_ns = ended_ns + grace_ns(HOT_LEASE_NS) - clock.monotonic()
        await asyncio.sleep(max(0, rest_ns) / clock.SECOND_NS)


async def register(config: NodeConfig, authority: Authority, listeners: Listeners) -> Member:
    """Registers a new boot of the node in etcd, and returns that member."""
    node = NodeId(config.node_id)
    boot = await authority.register(node, listeners.record())
    first_node.know(config.etcd, config.cluster, [listeners.control_endpoint])
    return Member(node, boot)
