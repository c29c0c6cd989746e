"""Stops a node for a planned restart: notifies the cluster, and moves no values.

The node announces the restart in etcd (``Restart`` in ``cluster/metadata/records.py``), and that
record triggers everything else. The planner keeps the node's buckets assigned to it. Buckets of
which the node is a backup continue without it, and those of which it is the primary are handed over
to their backups, if they have any. This module waits for these steps with a timeout, since stopping
before they finish costs no more than a failover.

A backup that is still catching up extends the wait by at most the smaller of ``drain_timeout_s``
and ``restart_timeout_s``. If etcd is unavailable, backups take over only when etcd recovers.
"""

from __future__ import annotations

import asyncio
import logging

from p2pkv.clock import MILLISECOND_NS, SECOND_NS, monotonic, seconds
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.config import NodeConfig
from p2pkv.errors import AuthorityUnavailable, Conflict
from p2pkv.server.lifecycle.draining import until_forgotten
from p2pkv.server.lifecycle.exit_limits import EtcdBudget
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.server.requests.listeners import Listeners
from p2pkv.server.requests.sessions import Sessions
from p2pkv.store.store import Store

log = logging.getLogger("p2pkv.node")

POLL_S = 0.005
HAND_OVER_NS = 2 * SECOND_NS
"""The handover times out if no further bucket is handed over for this long."""
FORGOTTEN_MAX_NS = 400 * MILLISECOND_NS
"""The longest wait for clients to learn the new primaries."""
IN_FLIGHT_NS = 500 * MILLISECOND_NS
"""The longest wait for the requests that were admitted before the node stopped serving."""


class Restarting:
    """Stops a node for a restart: ``prepare`` while it still serves, then ``stop_serving``."""

    def __init__(
        self,
        config: NodeConfig,
        authority: Authority,
        cluster_view: ClusterView,
        replicas: Replicas,
        store: Store,
        sessions: Sessions,
        listeners: Listeners,
        budget: EtcdBudget,
    ) -> None:
        self._config = config
        self._authority = authority
        self._cluster_view = cluster_view
        self._replicas = replicas
        self._store = store
        self._sessions = sessions
        self._listeners = listeners
        self._budget = budget

    async def prepare(self) -> bool:
        """Announces the restart and hands over. Returns True if no other member needs this node."""
        owned = self._cluster_view.owned
        if not await self.announce():
            return False
        done = await self._hand_over()
        if self._cluster_view.owned < owned:
            await until_forgotten(self._sessions, FORGOTTEN_MAX_NS)
        return done

    async def announce(self) -> bool:
        """Records the planned restart in etcd. Returns True if the write succeeded."""
        self._store.keeps_dropped = True
        try:
            async with self._budget.timeout():
                await self._authority.announce_restart(self._config.restart_timeout_s)
        except (AuthorityUnavailable, Conflict, TimeoutError) as e:
            why = str(e) or "etcd is not responding"
            log.warning(
                "could not announce the restart, so the cluster may treat this node as failed and "
                "reassign its buckets: %s",
                why,
            )
            return False
        return True

    async def _hand_over(self) -> bool:
        """Waits until this node holds only the buckets that have no other member.

        A backup that is still catching up may finish first, so that it can take over. In a rolling
        restart that is the node that has just come back.
        """
        replicas, config, now = self._replicas, self._config, monotonic()
        catch_up_end = now + seconds(min(config.drain_timeout_s, config.restart_timeout_s))
        end, held, logged = now + HAND_OVER_NS, self._cluster_view.held, False
        while True:
            learners, now = replicas.await_learners, monotonic()
            if not (learners or replicas.are_needed):
                return True
            if self._cluster_view.held < held:
                end, held = now + HAND_OVER_NS, self._cluster_view.held
            if learners and now < catch_up_end:
                end = now + HAND_OVER_NS
                if not logged:
                    logged = True
                    log.info("waiting for backups to catch up before stopping")
            if now >= end:
                log.warning(
                    "the handover timed out, so this node is stopping while some buckets still "
                    "depend on it; requests for them may stall until failover or restart"
                )
                return False
            await asyncio.sleep(POLL_S * (10 if learners else 1))

    async def stop_serving(self) -> None:
        """Rejects new requests with a retryable status, and completes the requests in flight.

        A write without a response has then not been executed, so its client may resend it to the
        next process.
        """
        self._replicas.close(monotonic())
        end, done = monotonic() + IN_FLIGHT_NS, False
        while not done:
            done = not self._has_open_requests() or monotonic() >= end
            await asyncio.sleep(POLL_S)  # Responses that have just become ready are sent meanwhile.

    def _has_open_requests(self) -> bool:
        tier, replicas = self._store.tier, self._replicas
        return (
            bool(self._listeners.transfers())
            or (tier is not None and not tier.disk.settled)
            or any(replicas.by_bucket[bucket].log for bucket in replicas.shared)
        )
