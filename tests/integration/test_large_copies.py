"""Values that no message holds, between nodes that cannot read each other's memory."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pytest
from clusters import Cluster
from support import client_of, figure

from p2pkv import P2PKVError
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for

MESSAGE = 1 << 20
LIMITS = {"message_bytes_max": MESSAGE}
VALUE = bytes(range(256)) * (3 * MESSAGE // 256)
HUGE = 96 * MESSAGE
OWN_MEMORY = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /dev/shm && exec "$@"', "sh")
"""What comes after it has a /dev/shm of its own, as on another host."""
DYING_NODE = f"""
import signal
from p2pkv.commands.bare_node import main
from p2pkv.server.replicas.staged_values import Oversized

def take(self, *arguments, take=Oversized.take):
    if self.staged_bytes > {MESSAGE}:
        signal.raise_signal(signal.SIGKILL)
    return take(self, *arguments)

Oversized.take = take
main(as_json=True)
"""
"""This node kills itself between two pieces. A signal from the test might come after the last."""


def _why_not() -> str:
    if os.geteuid() or not shutil.which("unshare"):
        return "own mounts need root and the program unshare"
    done = subprocess.run([*OWN_MEMORY, "true"], capture_output=True, text=True, check=False)
    return done.stderr if done.returncode else ""


pytestmark = pytest.mark.skipif(bool(_why_not()), reason=_why_not() or "none")


@contextmanager
def apart(etcd: EtcdCluster, prefix_of_n1: Sequence[str] = ()) -> Iterator[Cluster]:
    """Nodes with memory of their own, and two copies of each bucket."""
    copies: dict[str, Any] = {"replication_factor": 2, "rebuild_delay_s": 0.5, "limits": LIMITS}
    memory = {"memory_limit_bytes": 256 << 20}
    with Cluster(0, etcd=etcd, **copies, **memory) as cluster:
        cluster.add_node("n0", wait=False, prefix=OWN_MEMORY)
        cluster.add_node("n1", wait=False, prefix=(*OWN_MEMORY, *prefix_of_n1))
        cluster.wait_copied()
        cluster.wait_settled()  # A node that came late takes buckets over once it has their copies.
        cluster.wait_copied()
        yield cluster


def client(cluster: Cluster) -> Any:
    return client_of("Client", cluster, limits=LIMITS, timeout_s=30.0)


def staged_bytes(kv: Any) -> float:
    return figure(kv, "bytes_staged_total")


class Put(threading.Thread):
    """One put, and what became of it."""

    def __init__(self, kv: Any, key: str, value: bytes) -> None:
        super().__init__(daemon=True)
        self.outcome: int | P2PKVError | None = None
        self._arguments = (key, value)
        self._kv = kv
        self.start()

    def run(self) -> None:
        try:
            self.outcome = self._kv.put(*self._arguments)
        except P2PKVError as e:
            self.outcome = e

    def ended(self) -> int | P2PKVError:
        wait_for(lambda: self.outcome is not None, "the put ends")
        assert self.outcome is not None
        return self.outcome


@pytest.mark.long
def test_a_value_larger_than_a_message_is_replicated_without_a_bucket_resync(
    etcd: EtcdCluster,
) -> None:
    with apart(etcd) as cluster, client(cluster) as kv:
        epochs = {b: v.mod_revision for b, v in cluster.view().buckets.items()}
        assert kv.put("three", VALUE, min_replicas=2) == 2
        assert staged_bytes(kv) == len(VALUE)
        assert kv.batch_put({f"k{i}": VALUE for i in range(5)}) == [2] * 5
        assert {b: v.mod_revision for b, v in cluster.view().buckets.items()} == epochs
        cluster["n1"].kill()
        cluster.wait(lambda: cluster.owned("n0") == 64, "n0 has taken over")
        assert kv.batch_get(["three", "k0", "k4"]) == [VALUE] * 3


def test_a_primary_killed_in_the_middle_leaves_nothing_half_written(etcd: EtcdCluster) -> None:
    with apart(etcd) as cluster, client(cluster) as kv:
        key = cluster.key_of("n1")
        assert kv.put(key, VALUE) == 2
        put = Put(kv, key, bytes(HUGE))
        before = len(VALUE)
        wait_for(lambda: staged_bytes(kv) > before + 4 * MESSAGE, "pieces are under way")
        cluster["n1"].kill()
        outcome = put.ended()
        cluster.wait(lambda: cluster.owned("n0") == 64, "n0 has taken over")
        found = kv.get(key)
        possible = [bytes(HUGE)] if isinstance(outcome, int) else [VALUE, bytes(HUGE)]
        assert found in possible
        wait_for(lambda: figure(kv, "values_staged") == 0, "what was staged is freed")


@pytest.mark.long
def test_a_put_succeeds_with_one_copy_if_the_backup_dies_mid_transfer(etcd: EtcdCluster) -> None:
    with apart(etcd, (sys.executable, "-c", DYING_NODE)) as cluster, client(cluster) as kv:
        key = cluster.key_of("n0")
        assert kv.put(key, VALUE) == 1
        assert cluster["n1"].wait() == -signal.SIGKILL
        cluster["n1"].start_as(OWN_MEMORY)
        cluster.wait_copied()
        cluster["n0"].kill()
        cluster.wait(lambda: cluster.owned("n1") == 64, "n1 has taken over")
        assert kv.get(key) == VALUE
