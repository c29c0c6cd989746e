"""Queue pairs, regions and locked memory stay within bounds."""

from __future__ import annotations

import os
import secrets
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import fabric
from hosts import Engine, Fork, KiB, Lab, MiB, value_of

from p2pkv.transport.rdma import ucx_library

CGROUPS = Path("/sys/fs/cgroup")
CLIENTS = 200


def usage(pid: int, adapter: str) -> tuple[int, int, int]:
    """Returns the queue pairs, the regions and the locked bytes of an adapter's only user."""
    queue_pairs, regions = (fabric.resources(kind, adapter) for kind in ("qp", "mr"))
    return queue_pairs, regions, fabric.locked_bytes(pid)


def test_locked_memory_does_not_grow_with_the_threads_of_a_client(lab: Lab) -> None:
    lab.start_nodes()
    engine = Engine(lab).wait_for_rdma()
    value = value_of("key", 64 * KiB)
    engine.put("key", value)

    def usage_after(threads: int) -> tuple[int, int, int]:
        together = threading.Barrier(threads)

        def read(_: int) -> bool:
            together.wait()
            return all(engine.kv.get("key") == value for _ in range(4))

        copied = engine.metrics()["copied_bytes"]
        with ThreadPoolExecutor(threads) as pool:
            assert all(pool.map(read, range(threads)))
        assert engine.metrics()["copied_bytes"] - copied >= threads * len(value)
        return usage(os.getpid(), "client0")

    few = usage_after(8)
    assert min(few) > 0
    assert usage_after(32) == few


def test_client_churn_leaks_no_rdma_resources_on_the_node(lab: Lab) -> None:
    """Every other client ends without closing. The node frees queue pairs in batches, so the test
    compares the peaks of the first and the last third of the clients."""
    lab.start_nodes(session_ttl_s=2)  # The node notices a silent departure only after this long.
    ucx_library.load()  # Each client would otherwise spend most of its time on this.

    def visit(closes: bool) -> None:
        engine = Engine(lab, size=64 * KiB).wait_for_rdma()
        if closes:
            engine.kv.close()

    samples = []
    for number in range(CLIENTS):
        assert Fork(lambda number=number: visit(number % 2 == 0)).wait() == 0
        samples.append(usage(lab["n0"].pid, "node0"))
        print(f"after client {number}: {samples[-1]}")
    first, last = (
        [max(column) for column in zip(*part, strict=True)]
        for part in (samples[: CLIENTS // 3], samples[-CLIENTS // 3 :])
    )
    print(f"peaks of queue pairs, regions and locked bytes: first {first}, last {last}")
    assert min(first) > 0
    assert all(late <= early * 1.3 for early, late in zip(first, last, strict=True)), samples


def test_a_node_locks_no_more_than_its_cgroup_allows(lab: Lab) -> None:
    (CGROUPS / "cgroup.subtree_control").write_text("+memory")
    cgroup = CGROUPS / secrets.token_hex(4)
    cgroup.mkdir()
    (cgroup / "memory.max").write_text(str(200 * MiB))
    lab.start_nodes(cgroup=cgroup, memory_limit_bytes=512 * MiB)
    engine = Engine(lab)
    value = value_of("key", MiB)
    assert engine.put("key", value) == 1
    is_right = engine.get("key") == value
    assert is_right
    assert "oom_kill 0" in (cgroup / "memory.events").read_text()
    assert lab["n0"].said("WARNING")
