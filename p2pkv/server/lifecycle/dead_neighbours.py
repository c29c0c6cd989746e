"""Forgets nodes that have died on this host, as an operator would with ``p2pkv forget``.

The buckets of a dead node are normally reset only with the help of half of the nodes, since it may
merely be partitioned. Nodes that are embedded in a job often die together, and are the majority.
But a node's host lock proves to its neighbours that its process has ended
(``cluster/membership/fencing.py``).
"""

from __future__ import annotations

import asyncio
import logging
from random import SystemRandom

from p2pkv import clock
from p2pkv.cluster.membership.hot_leases import HOT_LEASE_NS
from p2pkv.cluster.membership.read_leases import grace_ns
from p2pkv.cluster.membership.timer_coalescing import Pause
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.cluster.metadata.records import View, registered
from p2pkv.errors import P2PKVError
from p2pkv.host.node_lock import HostLock
from p2pkv.store.arena import remove_stale
from p2pkv.types import BootId, Member, NodeId

log = logging.getLogger("p2pkv.node")

INTERVAL_S = 1.0
_RETRY_MAX_S = 5.0


async def forget_dead_neighbours(
    authority: Authority, view: View, lock: HostLock, pause: Pause
) -> None:
    """Checks the host's unregistered nodes after each change in etcd, until cancelled."""
    checked_revision, is_failing = None, False
    while True:
        # Comparing the members would miss a node that has come and gone during one pause.
        if checked_revision != (revision := view.revision):
            try:
                checked_revision = revision if await _check(authority, view, lock) else None
                is_failing = False
            except (OSError, P2PKVError) as e:
                log.log(
                    logging.DEBUG if is_failing else logging.WARNING,
                    "cannot forget this host's dead nodes, so their keys may stay blocked; "
                    "retrying: %s",
                    e,
                )
                is_failing = True
        await pause(SystemRandom().uniform(INTERVAL_S, _RETRY_MAX_S) if is_failing else INTERVAL_S)


async def _check(authority: Authority, view: View, lock: HostLock) -> bool:
    """Forgets the dead nodes. Returns False if an unregistered one may yet die."""
    present = registered(view)
    recorded = {Member(NodeId(node), BootId(boot)) for node, boot in lock.recorded_boots()}
    absent = recorded - present
    dead = [m for m in absent if m.node not in view.restarting and lock.has_ended(m.node, m.boot)]
    if not dead:
        return not absent
    await asyncio.to_thread(remove_stale)
    # Other nodes may serve hot copies of the dead nodes' values until their leases have expired.
    await asyncio.sleep(grace_ns(HOT_LEASE_NS) / clock.SECOND_NS)
    for member in dead:
        if await authority.forget_boot(member):
            log.warning("%s has died on this host, so the cluster no longer waits for it", member)
        lock.remove_record(member.node, member.boot)
    return len(dead) == len(absent)
