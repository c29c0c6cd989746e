"""Names of seeds and of etcd stand for all their addresses, and are resolved again."""

import asyncio
import socket
import subprocess
import threading

import pytest
from clusters import Cluster
from typer.testing import CliRunner

from p2pkv import AsyncClient, Client, Unreachable
from p2pkv.cli import app
from p2pkv.cluster.discovery import seeds
from p2pkv.cluster.etcd.client import EtcdClient
from p2pkv.config import EtcdConfig
from p2pkv.errors import AuthorityUnavailable
from p2pkv.etcd_server import EtcdCluster


@pytest.fixture
def hosts(tmp_path):
    """Covers /etc/hosts, in the namespaces of an isolated test."""
    (tmp_path / "hosts").write_text("127.0.0.1 localhost\n")
    subprocess.run(["mount", "--bind", tmp_path / "hosts", "/etc/hosts"], check=True)
    return tmp_path / "hosts"


@pytest.mark.isolated
async def test_etcd_is_found_at_the_new_address_of_its_name(hosts):
    hosts.write_text("127.0.0.1 localhost\n127.0.0.9 etcd.test\n")
    with EtcdCluster(1) as etcd:
        named = etcd.endpoints[0].replace("127.0.0.1", "etcd.test")
        async with EtcdClient(EtcdConfig(endpoints=(named,), total_timeout_s=0.5)) as client:
            with pytest.raises(AuthorityUnavailable):
                await client.keep_alive(1)
            hosts.write_text("127.0.0.1 localhost etcd.test\n")
            # By itself gRPC would keep to the old address for 30 s.
            assert await client.keep_alive(1, total_s=20) == 0, "etcd has no such lease"


@pytest.mark.isolated
def test_a_seed_stands_for_all_addresses_of_its_name(hosts):
    async def get(seed):
        async with AsyncClient(seeds=seed, cluster=cluster.name) as akv:
            return await akv.get("k")

    with EtcdCluster(1) as etcd, Cluster(1, etcd=etcd, bind="127.0.0.3") as cluster:
        seed = cluster.endpoint("n0").replace("127.0.0.3", "nodes.test")
        status = ["status", f"--seeds={seed}", f"--cluster={cluster.name}"]
        with Client(seeds=seed, cluster=cluster.name) as kv:
            with pytest.raises(Unreachable, match=r"'nodes\.test' cannot be resolved"):
                kv.get("k")
            result = CliRunner().invoke(app, status)
            assert (result.exit_code, "cannot be resolved" in result.stderr) == (4, True)
            hosts.write_text("".join(f"127.0.0.{n} nodes.test\n" for n in (1, 2, 3)))
            assert kv.put("k", b"v")
        assert asyncio.run(get(seed.upper() + "/")) == b"v"
        assert CliRunner().invoke(app, status).exit_code == 0


def test_a_slow_dns_lookup_blocks_no_other_seed_and_is_not_repeated(monkeypatch):
    answers, asked = threading.Event(), []

    def getaddrinfo(host, port, **options):
        asked.append(host)
        answers.wait()
        return [(socket.AF_INET6, socket.SOCK_STREAM, 0, "", ("::1", port, 0, 0))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    try:
        both = ["tcp://slow.test:1", "tcp://127.0.0.1:1"]
        assert seeds.resolve_blocking(both, 0.01) == both[1:]
        assert asyncio.run(seeds.resolve(both[:1], 0.01)).passing
    finally:
        answers.set()
    assert seeds.resolve_blocking(both, 60) == ["tcp://[::1]:1", both[1]]
    assert asked == ["slow.test"]
