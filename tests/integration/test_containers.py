"""Clients and nodes of one host in namespaces of their own, and what ``doctor`` says of them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from typing import Any

import pytest
from clusters import Cluster
from msgspec.structs import replace

from p2pkv import clock
from p2pkv.commands.shm_checks import check_of
from p2pkv.config import NodeConfig
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol import wire
from p2pkv.server.requests.frontend import abilities_of
from p2pkv.store.arena import Arena
from p2pkv.transport.shared_memory import arena_of
from p2pkv.types import Member, NodeId

DAY_S = 86400
MIB = 1 << 20

READER = """
import os, signal, sys
import p2pkv
from p2pkv.testing.waiting import wait_for
etcd, cluster, node = sys.argv[1:]
with p2pkv.Client(etcd_endpoints=etcd, cluster=cluster, timeout=60) as kv:
    def by_index():
        reader = kv._ops.router.published.reader
        return reader and reader.get(["k"]) == ([b"value"], [])
    kv.put("k", b"value", ttl=3600)
    wait_for(lambda: kv.get("k") and by_index(), "a read by the index")
    kv.expire("k", 0.5)
    os.kill(int(node), signal.SIGSTOP)  # so only this process's clock can tell that the value ends
    try:
        wait_for(lambda: not by_index(), "the end of the value")
    finally:
        os.kill(int(node), signal.SIGCONT)
"""


def in_time_namespace(offset_s: int | None) -> list[str]:
    """Returns what runs a command with its clock so far ahead; None: with the host's clock."""
    if offset_s is None:
        return []
    command = ["unshare", "--time", f"--boottime={offset_s}"]
    shown = subprocess.run([*command, "readlink", "/proc/self/ns/time"], capture_output=True)
    if shown.returncode or shown.stdout.decode().strip() == os.readlink("/proc/self/ns/time"):
        pytest.skip("a command cannot enter a time namespace here")
    return command


def doctor(cluster: Cluster, *more: str, prefix: Sequence[str] = ()) -> dict[str, str]:
    """Returns the check of the one node's shared memory."""
    where = ["--cluster", cluster.name, "--etcd-endpoints", *cluster.etcd.endpoints]
    command = [sys.executable, "-m", "p2pkv.cli", "doctor", "--no-measure", "--json", *where, *more]
    done = subprocess.run([*prefix, *command], capture_output=True, text=True)
    (check,) = [c for c in json.loads(done.stdout)["checks"] if c["check"].startswith("shm ")]
    return dict(check)


@pytest.mark.long_unless("86400--1")
@pytest.mark.parametrize(
    ("of_node", "of_client"),
    [
        (None, 0),
        (DAY_S, -1),
        (None, DAY_S),
        (0, None),
        (0, 0),
    ],
)
def test_index_reads_respect_ttls_across_time_namespaces(
    etcd: EtcdCluster, of_node: int | None, of_client: int | None
) -> None:
    container = in_time_namespace(of_client)
    with Cluster(0, etcd=etcd) as cluster:
        node = cluster.add_node(prefix=in_time_namespace(of_node))
        arguments = [*etcd.endpoints, cluster.name, str(node.pid)]
        subprocess.run([*container, sys.executable, "-c", READER, *arguments], check=True)


def test_the_clock_offset_is_unknown_after_unsharing_the_time_namespace() -> None:
    in_time_namespace(0)
    program = (
        "import ctypes; from p2pkv import clock; before = clock.offset_ns();"
        "assert ctypes.CDLL(None).unshare(0x80) == 0; print(before, clock.offset_ns())"
    )
    command = [*in_time_namespace(-1), sys.executable, "-c", program]
    assert subprocess.check_output(command, text=True).split() == [str(-(10**9)), "None"]


def test_doctor_reports_whether_local_clients_use_shared_memory(etcd: EtcdCluster) -> None:
    with Cluster(1, etcd=etcd) as cluster:
        assert doctor(cluster)["state"] == "ok"
        by_tcp = doctor(cluster, prefix=["env", "P2PKV_PATH=tcp"])
        assert (by_tcp["state"], "path = 'tcp'" in by_tcp["remedy"]) == ("note", True)


def test_doctor_names_the_setting_that_hides_the_index(etcd: EtcdCluster) -> None:
    with Cluster(1, etcd=etcd, published_index=False) as cluster:
        check = doctor(cluster)
    assert (check["state"], "published_index = false" in check["remedy"]) == ("note", True)


# -- welcomes of nodes that cannot be started here


@pytest.fixture
def welcome() -> Iterator[wire.Welcome]:
    """Of a node in a container with an address of its own, whose index is all zero."""
    with Arena.create(MIB, "contained", index_bytes=MIB) as arena:
        yield wire.Welcome(
            Member(NodeId("n"), 1),
            1000,
            abilities_of(NodeConfig(), has_rdma=False, has_dormant=False),
            ("tcp://192.0.2.1:1",),
            arena=(str(arena.path), arena.size, arena.proof),
            index=(*arena.index_place, clock.namespace()),
        )


def remedy(welcome: wire.Welcome, **changes: Any) -> str | None:
    check = check_of(replace(welcome, **changes), "auto")
    return None if check is None else check.remedy


def test_a_container_with_its_own_address_and_files_is_known_to_be_on_this_host(
    welcome: wire.Welcome,
) -> None:
    unseen = ("/dev/shm/p2pkv-of-another-container", MIB, bytes(16))
    assert "--ipc=host" in str(remedy(welcome, arena=unseen))
    assert remedy(welcome, arena=unseen, abilities=wire.Abilities(host=1)) is None
    assert remedy(welcome, arena=unseen, abilities=wire.Abilities()) is None
    assert "--ipc=host" in str(
        remedy(welcome, arena=unseen, abilities=wire.Abilities(), data=("tcp://127.0.0.1:1",))
    )


def test_doctor_and_the_log_report_a_node_in_an_unknown_time_namespace(
    welcome: wire.Welcome, caplog: pytest.LogCaptureFixture
) -> None:
    assert welcome.index is not None
    unknown = replace(
        welcome,
        abilities=wire.Abilities(),
        index=(*welcome.index[:2], "boottime time:[4026532999]"),
    )
    assert "another time namespace" in str(remedy(unknown))
    arena = arena_of(unknown)
    assert arena is not None
    assert arena.index is None
    assert "another time namespace" in caplog.text


def test_doctor_reports_an_incompatible_index_layout(welcome: wire.Welcome) -> None:
    assert "one version of p2pkv" in str(remedy(welcome))
