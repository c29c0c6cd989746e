"""Today's code opens what each release has stored. README.md says what a sample holds."""

import json
import tarfile
from pathlib import Path

import pytest
from sample_hosts import (
    DISKS,
    INIT,
    RELEASES,
    ROOT,
    SHM,
    TAKE_OVER,
    TENANTS,
    SampleHost,
    archive_of,
    has,
    prepare,
    start_plain_etcd,
)
from sample_values import values_of, write_once_keys

from p2pkv import Client, ClusterMismatch, PermissionDenied
from p2pkv.config import NodeConfig, load
from p2pkv.testing.waiting import wait_for

CHECKOUT = Path(__file__).parents[2]


def connect(host, key_file):
    return Client(seeds=host.seed, cluster="sample", key_file=str(key_file), timeout=60)


def check_values(kv, owner):
    wanted = values_of(owner)
    assert dict(zip(wanted, kv.batch_get(list(wanted)), strict=True)) == wanted
    listed = {key.decode(): size for key, size in kv.scan_keys()}
    assert listed == {key: len(value) for key, value in wanted.items() if value is not None}
    assert not any(kv.batch_put(dict.fromkeys(write_once_keys(), b"other bytes")))


def check_tenants(host):
    listed = json.loads(host.administer("tenants", "list", "--json"))["tenants"]
    tenants = {tenant["name"]: tenant for tenant in listed}
    assert {name: tenant["trusted"] for name, tenant in tenants.items()} == {
        "team": False,
        "rotated": True,
    }
    shares = [tenants["team"][f"{of}_{end}"] for of in ("memory", "disk") for end in ("min", "max")]
    assert shares == [0.2, 0.7, 0.1, 0.9]
    for owner in tenants:
        with connect(host, ROOT / f"{owner}.key") as kv:
            check_values(kv, owner)
    with connect(host, ROOT / "team-read.key") as kv:
        assert kv.get("key-1") == values_of("team")["key-1"]
        with pytest.raises(PermissionDenied):
            kv.delete("key-1")
    for revoked in ("rotated-retired", "removed"):
        with connect(host, ROOT / f"{revoked}.key") as kv, pytest.raises(ClusterMismatch):
            kv.get("key-1")


@pytest.mark.isolated
@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_a_cluster_starts_from_the_data_of_each_release(release):
    prepare()
    with tarfile.open(archive_of(release)) as archive:
        archive.extractall(SHM)
    first, second = hosts = [SampleHost(number, CHECKOUT) for number in (1, 2)]
    settings = [load(NodeConfig, {}, environ=host.variables) for host in hosts]
    with_etcd = second if has(release, TAKE_OVER) else first
    ticket = (with_etcd.folder / "ticket").read_bytes() if has(release, INIT) else b""
    if not ticket:
        start_plain_etcd()
    for host in sorted(hosts, key=lambda host: host is not with_etcd):
        host.start()

    assert [load(NodeConfig, {}, environ=host.variables) for host in hosts] == settings
    with connect(first, settings[0].key_file) as kv:
        wait_for(lambda: len(kv.stats()) == 2, "both nodes serve")
        assert all(stats.member.boot > 1 for stats in kv.stats().values())
        if has(release, DISKS):
            check_values(kv, "cluster")
    if has(release, TENANTS):
        check_tenants(first)
    if ticket:
        (SHM / "ticket").write_bytes(ticket)
        third = SampleHost(3, CHECKOUT)
        options = f"--address={third.address}", "--memory=8MiB"
        third.run("join", SHM / "ticket", *options, P2PKV_NODE_ID=third.name)
