"""A node at its limits still serves its own host, and says what it has reached."""

from __future__ import annotations

import resource
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest
from clusters import Cluster

from p2pkv.calls.drivers import idle_connections
from p2pkv.errors import P2PKVError
from p2pkv.protocol import wire
from p2pkv.testing.waiting import wait_for
from p2pkv.transport import zeromq


@pytest.fixture(scope="module")
def cluster(etcd):
    """The node allows 16 sessions, 32 data connections and 64 control connections."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard - 1, hard))
    try:
        with Cluster(1, etcd=etcd, sessions_max=16, session_ttl_s=600) as cluster:
            yield cluster
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_a_node_raises_its_limit_of_open_files(cluster):
    soft, hard = resource.prlimit(cluster["n0"].pid, resource.RLIMIT_NOFILE)
    assert soft == hard


def path_of(kv):
    for _ in range(3):
        kv.put("key", b"value")
    return kv._driver.path_to(kv.router.table.members[0])


def test_connections_without_a_session_do_not_lock_out_new_clients(cluster):
    bye = wire.encode(wire.Kind.BYE, 0, 0, wire.Empty())
    with ExitStack() as stack:
        for _ in range(68):
            kv = stack.enter_context(cluster.client(path="tcp"))
            assert path_of(kv) == "tcp"
            assert kv.stats()
            for peer in kv._driver._channels.things[0].peers.values():
                peer.link.socket.send(bye)


def test_natively_served_connections_without_a_session_do_not_lock_out_new_clients(
    etcd, monkeypatch
):
    monkeypatch.setattr(idle_connections, "IDLE_NS", 1 << 62)
    with Cluster(1, etcd=etcd, sessions_max=3, session_ttl_s=1) as cluster, ExitStack() as stack:
        clients = [stack.enter_context(cluster.client(path="tcp")) for _ in range(7)]
        time.sleep(1.1)
        for kv in clients:
            wait_for(lambda kv=kv: path_of(kv) == "tcp", "a data connection")
            for peer in kv._driver._channels.things[0].peers.values():
                peer.link.leave()
            time.sleep(0.2)


def test_a_local_client_gets_a_session_after_remote_clients_reach_sessions_max(
    cluster, monkeypatch
):
    with ExitStack() as stack:

        def crowd():
            for _ in range(40):
                stack.enter_context(cluster.client(path="tcp", timeout=1)).exists("key")

        with monkeypatch.context() as elsewhere:
            elsewhere.setattr(zeromq, "host_id", lambda: 1)
            with pytest.raises(P2PKVError, match="sessions_max"):
                crowd()
        with cluster.client() as kv:
            assert path_of(kv) == "shm"
        where = ["--cluster", cluster.name, "--seeds", cluster.endpoint("n0")]
        command = [sys.executable, "-m", "p2pkv", "status", *where]
        said = subprocess.run(command, capture_output=True, text=True, check=False)
        assert "the limit of sessions on n0" in said.stdout, said
