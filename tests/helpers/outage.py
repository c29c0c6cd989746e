"""Leaves one node of a cluster alone, without etcd and without the other nodes."""

from __future__ import annotations

from clusters import Cluster


def leave_alone(cluster: Cluster, name: str) -> None:
    """Returns when the node is fenced. The others are silent, like hosts that are off."""
    cluster.etcd.members[0].kill()
    for node in cluster:
        if node is not cluster[name]:
            node.pause()
    cluster.wait(lambda: cluster[name].said("is fenced"), f"{name} is not fenced")
