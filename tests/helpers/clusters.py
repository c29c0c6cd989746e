"""The tests' clusters, which give nobody up merely because the machine is busy.

No node of theirs is fenced, dropped from a bucket or given up unless the test brings that about. A
test that needs a killed node's session to end says when, by ``expire``. A test of a timer shortens
that timer with one of the settings below, and has the mark ``timed``:

    @pytest.mark.timed
    def test_a_lost_bucket_starts_again(etcd):
        with Cluster(3, etcd=etcd, **SOON_RESET) as cluster:
            cluster["n1"].kill()
            cluster["n1"].expire()
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, Self

import forked
import tiers

from p2pkv import AsyncClient, Client
from p2pkv.cluster.etcd.client import EtcdClient
from p2pkv.cluster.metadata.etcd_view import Keys
from p2pkv.cluster.planning.planner import Planner, PlannerLimits, registered
from p2pkv.config import ClientConfig, EtcdConfig, NodeConfig, build
from p2pkv.testing import cluster as released
from p2pkv.testing.waiting import TIMEOUT_S

LONG_S = 900
"""No test lasts this long."""
FAILURE_TIMERS = {"slow_s": LONG_S, "fence_after_s": LONG_S, "reset_after_s": 2 * LONG_S}
"""With these, and with ``etcd.session_ttl_s``, nodes take a slow peer for a failed one."""
PATIENT: dict[str, Any] = {
    **FAILURE_TIMERS,
    **dict.fromkeys(("session_ttl_s", "alloc_deadline_s", "read_deadline_s"), LONG_S),
    "heartbeat_s": 0.5,
    "peer_contact_s": 30.0,
    "swim": {"preset": "lan", "suspicion_mult": 64},
}
PATIENT_ETCD = {"attempt_timeout_s": 5.0, "total_timeout_s": TIMEOUT_S}

SOON_SLOW = {"slow_s": 2.0}
"""A silent backup is dropped, and a silent primary is replaced."""
SOON_FENCE = {"heartbeat_s": 0.2, "peer_contact_s": 1.0, "fence_after_s": 2.0}
"""Nodes notice that etcd is away."""
SOON_RESET = SOON_FENCE | {"reset_after_s": 4.0}
"""Buckets without a copy start again. Their old holders have to be fenced before that."""
SOON_EXPIRY = {"etcd_session_ttl_s": 2}
"""etcd ends the session of a silent node by itself."""
SOON_GOSSIP = {"swim": {"preset": "local"}}
"""Gossip declares a silent node dead."""


class NodeProcess(released.NodeProcess):
    """A node whose session in etcd ends when the test says so."""

    def start(self, **changes: Any) -> None:
        # The next process waits until its predecessor's session has ended.
        if self._pids and not self.running and self.config.etcd.session_ttl_s == LONG_S:
            self.expire()
        super().start(**changes)

    def start_as(self, prefix: Sequence[str]) -> None:
        """Starts the node with another prefix, which its later starts keep."""
        self._prefix = list(prefix)
        self.start()

    def expire(self) -> None:
        """Ends the node's session in etcd, as its time to live would."""
        asyncio.run(_revoke_session(self.config.etcd, self.config.cluster, self.name))


async def _revoke_session(config: EtcdConfig, cluster: str, node: str) -> None:
    async with EtcdClient(config) as etcd:
        if record := await etcd.get(Keys(cluster).node(node)):
            await etcd.revoke(record.lease)


class Cluster(released.Cluster):
    """Takes the arguments of ``p2pkv.testing.cluster.Cluster``, and ``etcd_session_ttl_s``."""

    _node_class = NodeProcess

    def __init__(self, nodes: int = 3, **config: Any) -> None:
        super().__init__(nodes, **PATIENT | config)
        forked.install()

    def start(self) -> Self:
        """Also waits until no backup moves to a node that came late.

        Until then a put may report a copy too many, and a bucket's members may change.
        """
        super().start()
        if 1 < self._config.get("replication_factor", 1) < self._count:
            try:
                self.wait(self._is_as_planned, "copies are still moving")
            except BaseException:
                self.stop(check=False)
                raise
        return self

    def _is_as_planned(self) -> bool:
        planner, view = Planner(PlannerLimits(settle_s=0)), self.view()
        planner.step(view, registered(view), lost=(), now=0)
        return planner.at_rest

    def node_config(self, name: str, **changes: Any) -> NodeConfig:
        fields = self._config | changes
        session = {"session_ttl_s": fields.pop("etcd_session_ttl_s", LONG_S)}
        etcd = {"endpoints": self.etcd.endpoints} | PATIENT_ETCD | session | fields.pop("etcd", {})
        config = build(NodeConfig, {"cluster": self.name, "node_id": name, "etcd": etcd} | fields)
        short = [timer for timer in FAILURE_TIMERS if getattr(config, timer) < LONG_S]
        if short or config.etcd.session_ttl_s < LONG_S:
            tiers.require("timed", f"it shortens {', '.join(short) or 'the session in etcd'}")
        return config

    def expire(self, node: str) -> None:
        """Ends the session of a node that has run in this process."""
        asyncio.run(_revoke_session(self.etcd_config(), self.name, node))

    def etcd_config(self) -> EtcdConfig:
        return self.etcd.config(**PATIENT_ETCD)

    def client_config(self, **changes: Any) -> ClientConfig:
        return super().client_config(**{"timeout_s": TIMEOUT_S} | changes)

    def client(self, **changes: Any) -> Client:
        return super().client(**_with_timeout(changes))

    def async_client(self, **changes: Any) -> AsyncClient:
        return super().async_client(**_with_timeout(changes))


class ReusableCluster(ExitStack):
    """Gives tests the same cluster until one of them stops, pauses, restarts or adds a node."""

    def __init__(self, nodes: int, **config: Any) -> None:
        super().__init__()
        self._new = lambda: Cluster(nodes, **config)
        self._cluster: Cluster | None = None

    def emptied(self) -> Cluster:
        """Returns a cluster without values. Its metrics may include earlier tests."""
        if self._cluster and self._state() == self._state_at_start:
            with self._cluster.client() as kv:
                kv.batch_delete([key for key, _ in kv.scan_keys()])
        else:
            self.close()
            self._cluster = self.enter_context(self._new())
            self._state_at_start = self._state()
        return self._cluster

    def _state(self) -> list[tuple[int, bool, bool]]:
        return [(node.pid, node.running, node.paused) for node in self._cluster]


def _with_timeout(arguments: dict[str, Any]) -> dict[str, Any]:
    return arguments if "timeout_s" in arguments else {"timeout": TIMEOUT_S} | arguments
