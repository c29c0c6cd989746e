"""Checks that a host's node can restart, before a settings change stops it.

If the node fails to start with new settings, ``changing.py`` restores the previous ones. These
checks catch the problems that such a rollback cannot fix, because they would also prevent a start
with the previous settings.
"""

from __future__ import annotations

import asyncio

from p2pkv.cluster.etcd.client import EtcdClient
from p2pkv.cluster.etcd.terms import Term
from p2pkv.commands.hosts import addresses, own_etcd, settings, taking_over
from p2pkv.commands.hosts.changing import HostChange
from p2pkv.commands.hosts.installation import NODE_SETTINGS, Installation
from p2pkv.commands.hosts.services import require_node_access, services_of
from p2pkv.commands.output import UNREACHABLE, Failure
from p2pkv.commands.secret_files import check_writable
from p2pkv.config import EtcdConfig, NodeConfig
from p2pkv.errors import P2PKVError
from p2pkv.transport import cluster_key


def require_possible(host: Installation, change: HostChange, heard: Term | None = None) -> None:
    """Raises Failure or ConfigError if the change would stop a node that cannot start again.

    As a side effect it starts this host's etcd, which is the only way to test that etcd works.
    """
    if not (change.summary and addresses.is_own(change.before.bind)):
        return
    check_writable(str(host.path(NODE_SETTINGS)))
    config = own_etcd.catch_up(host, change.before, heard)
    if host.record.etcd_program and change.config.advertised != config.advertised:
        own_etcd.require_reachable(change.config)
        if not addresses.is_own(config.advertised):  # The former external address may be gone.
            config = settings.with_present_etcd(change.config)
    if not host.record.has_node:
        return
    services_of(host).require_room(change.user)
    require_node_access(host, change.user)
    cluster_key.KeyFile(config.key_file).reload()
    try:
        if host.record.etcd_program:
            config = _start_own_etcd(host, config)
        own_etcd.read_filled(host, config)
        asyncio.run(_try_a_lease(config.etcd))
    except (P2PKVError, Failure) as e:
        why = f"nothing was changed, because the node cannot restart without etcd: {e}"
        if host.record.etcd_program:
            why += f"\n{own_etcd.IF_DAMAGED}"
        raise Failure(why, UNREACHABLE) from None


def _start_own_etcd(host: Installation, config: NodeConfig) -> NodeConfig:
    was_empty = not own_etcd.has_data(host)
    host.grant_access()
    config = own_etcd.start(host, config, advises=False)
    if was_empty:
        taking_over.refill(host, config)
    return config


async def _try_a_lease(etcd: EtcdConfig) -> None:
    """Tests that etcd grants a lease, which a starting node needs.

    A read is not a sufficient test, because an etcd that is over its quota still serves reads.
    """
    async with EtcdClient(etcd, patient=False) as client:
        await client.revoke((await client.grant(etcd.session_ttl_s)).id)
