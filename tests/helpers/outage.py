"""Leaves one node of a cluster alone, without etcd and without the other nodes."""

from __future__ import annotations

import sys

from clusters import Cluster


def leave_alone(cluster: Cluster, name: str) -> None:
    """Returns when the node is fenced. The others are silent, like hosts that are off."""
    cluster.etcd.members[0].kill()
    for node in cluster:
        if node is not cluster[name]:
            node.pause()

    def is_fenced() -> bool:
        # On a busy machine, the log may also tell of an earlier fence that has ended.
        log = cluster[name].log(sys.maxsize)
        return log.rfind("is fenced") > log.rfind("is no longer fenced")

    cluster.wait(is_fenced, f"{name} is not fenced")
