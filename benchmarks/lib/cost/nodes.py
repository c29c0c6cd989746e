"""Starts the nodes of a run, with the p2pkv of its arm."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

from fleet import NODES

from lib.contest.busy.node import BATCH_VALUES, LOG_BYTES_MAX, VALUE_BYTES
from lib.contest.busy.workloads import BLOCK_TOKENS
from lib.cost.node_counts import HOST, TIMEOUT_S, Address
from lib.cost.workloads import WORKLOADS, Run
from lib.earlier import CURRENT, variables_for
from p2pkv.testing.cluster import Cluster

SETTINGS = NODES | {"lease_s": 20.0, "balance_every_s": 0, "prefault": True}
"""Both nodes prefault, so that they join together. Moving buckets to a late one takes seconds."""


def start(stack: ExitStack, run: Run, log: Path) -> Address:
    """Starts nodes that are full, as in the round busy. Their output is kept beside the ``log``."""
    memory_bytes = run.setup.memory_bytes
    cluster = stack.enter_context(Cluster(0, **SETTINGS | {"memory_limit_bytes": memory_bytes}))
    stack.callback(_keep_logs, cluster, log.with_suffix(".nodes.log"))
    # A node would take these for its own settings, and refuse those that it does not know.
    variables = {name: value for name, value in run.arm.settings if not name.startswith("P2PKV_")}
    variables |= variables_for(Path(run.arm.checkout or CURRENT))
    common = {
        "wait": False,
        "prefix": ["env", *(f"{name}={value}" for name, value in variables.items())],
        "etcd": {"endpoints": cluster.etcd.endpoints, "session_ttl_s": 60},
    }
    nodes = [cluster.add_node(host=HOST, **common)]
    if WORKLOADS[run.workload].has_neighbour:
        nodes.append(cluster.add_node(host="there", published_index=False, **common))
    cluster.wait_settled(timeout_s=2 * TIMEOUT_S)
    size = min(VALUE_BYTES, BLOCK_TOKENS * WORKLOADS[run.workload].token_bytes)
    if not run.checks_plans:  # A full node would evict redundant blocks.
        _fill(cluster, len(nodes) * (memory_bytes // (BATCH_VALUES * size) + 1), size)
    return Address(cluster.name, list(cluster.etcd.endpoints), [node.pid for node in nodes])


def _fill(cluster: Cluster, batches: int, size: int) -> None:
    value = bytes(size)
    with cluster.client(timeout=TIMEOUT_S) as kv:
        for batch in range(batches):
            kv.batch_put({f"filler-{batch}-{n}": value for n in range(BATCH_VALUES)})


def _keep_logs(cluster: Cluster, file: Path) -> None:
    file.write_text("\n".join(node.log(LOG_BYTES_MAX) for node in cluster))
