"""Runs an embedded node, through which a program contributes memory to the cluster.

This implements Mooncake's ``global_segment_size``, with which a client donates memory to the store.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

from p2pkv.adapters import logs
from p2pkv.cluster.metadata.authority import discover
from p2pkv.config import ClientConfig, NodeConfig, config_sources, load
from p2pkv.errors import ConfigError
from p2pkv.host.node_lock import NodeIdInUse
from p2pkv.node_thread import NodeThread
from p2pkv.transport.cluster_key import KeyFile

log = logs.logger("p2pkv.adapters.mooncake")

SLOTS_MAX = 64
"""The maximum number of programs per host that contribute memory concurrently."""
MEMORY_MIN = 16 << 20
DRAIN_TIMEOUT_S = 10.0


class Contribution:
    """An embedded node that runs for as long as the program contributes its memory."""

    def __init__(self, node: NodeThread, config: NodeConfig) -> None:
        self._node = node
        self.config = config

    @property
    def endpoint(self) -> str:
        return self._node.node.endpoint

    def end(self, timeout_s: float | None = None) -> bool:
        """Drains and stops the node. Returns True if other nodes have taken all its values."""
        try:
            return self._node.drain(timeout_s)
        finally:
            self._node.stop()

    def close(self) -> None:
        """Stops the node as at program exit. The node itself logs any loss."""
        self._node.__exit__(None, None, None)


def contribute(size: int, client: ClientConfig) -> Contribution:
    """Starts a node of ``size`` bytes. Raises ConfigError, AuthorityUnavailable, ClusterMismatch.

    The node id is the host name (or ``P2PKV_NODE_ID``) plus the lowest number that no running
    program on the host uses. A restarted program therefore gets its previous id, and that id's
    buckets are reset immediately. Every field of NodeConfig can be set by the environment
    (``P2PKV_BIND``, ``P2PKV_ADVERTISE``, ...).
    """
    if KeyFile(client.key_file).tenant:
        raise ConfigError(
            "global_segment_size: must be 0 with a tenant's key, since a node needs the cluster's "
            "key"
        )
    if client.etcd is None:
        raise ConfigError("global_segment_size: must be 0 with only seeds, since a node needs etcd")
    size = max(size, MEMORY_MIN)
    count = _bucket_count(client)
    flags = {"cluster": client.cluster, "etcd": client.etcd, "memory_limit_bytes": size}
    if count is not None:
        flags["bucket_count"] = count
    if client.rdma_devices:
        flags["rdma_devices"] = client.rdma_devices
    defaults = load(NodeConfig, flags)
    if "drain_timeout_s" not in config_sources.origins(defaults):
        flags["drain_timeout_s"] = DRAIN_TIMEOUT_S
    if "hard_pin_quota" not in config_sources.origins(defaults):
        flags["hard_pin_quota"] = 1.0  # In Mooncake, hard pins may fill a segment.
    for slot in range(SLOTS_MAX):
        node_id = f"{defaults.node_id[:48]}-engine-{slot}"
        config = load(NodeConfig, {**flags, "node_id": node_id})
        node = NodeThread(config)
        try:
            node.start()
        except NodeIdInUse:
            continue
        log.info("node %s contributes %d bytes to cluster %s", config.node_id, size, config.cluster)
        return Contribution(node, config)
    raise ConfigError(
        f"global_segment_size: {SLOTS_MAX} processes on this host already contribute memory, "
        "which is the limit"
    )


def _bucket_count(client: ClientConfig) -> int | None:
    """Returns the bucket count that a joining node must use, or None for a new cluster."""
    assert client.etcd is not None
    with ThreadPoolExecutor(1) as pool:  # the caller may be on an event loop
        view = pool.submit(asyncio.run, discover(client.etcd, client.cluster)).result()
    return view.meta.bucket_count if view.meta is not None else None
