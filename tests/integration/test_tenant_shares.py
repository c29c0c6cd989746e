"""The tenants' shares of memory on real nodes, and where an operator sees them."""

import json
import re
from contextlib import closing
from pathlib import Path

import pytest
from clusters import Cluster
from keyside import NEW, key_file
from msgspec.structs import replace
from onduty import Browser, get, urls
from prometheus_client.parser import text_string_to_metric_families
from typer.testing import CliRunner

from p2pkv import Client, NodeThread
from p2pkv.cli import app
from p2pkv.errors import OutOfMemory, QuotaExceeded
from p2pkv.protocol import tenants
from p2pkv.server.monitoring import catalog

KIB, MIB = 1 << 10, 1 << 20
QUIET = {f"k{i}": bytes([i]) * 60 * KIB for i in range(50)}


def client_of(cluster, name, path="tcp"):
    seeds = tuple(record.control[0] for record in cluster.view().nodes.values())
    config, key = cluster.client_config(timeout_s=30.0, path=path), str(cluster.tenant_key(name))
    return Client.from_config(replace(config, etcd=None, seeds=seeds, key_file=key))


def figures(cluster, name):
    with cluster.client() as kv:
        return [stats.figures.get(name) for stats in kv.stats().values()]


@pytest.fixture(scope="module")
def cluster(etcd, tmp_path_factory):
    """Both nodes have a copy of everything. The tenant `loud` has flooded them."""
    folder = tmp_path_factory.mktemp("shares")
    config = {"bucket_count": 4, "replication_factor": 2, "memory_limit_bytes": 8 * MIB}
    with Cluster(0, etcd=etcd, key_file=key_file(folder / "key", NEW), **config) as cluster:
        cluster.add_node("n0", wait=False)
        cluster.add_node("n1", wait=False, disk_path=[str(folder / "disk")], disk_limit=256 * MIB)
        cluster.wait_settled()
        cluster.wait_copied()
        cluster.key_file = folder / "key"
        cluster.add_tenant("quiet", memory_min=0.4, memory_max=0.5)
        cluster.add_tenant("loud", memory_min=0.1, trusted=True)
        with client_of(cluster, "quiet") as quiet, client_of(cluster, "loud") as loud:
            quiet.batch_put(QUIET)
            for number in range(300):
                loud.put(f"k{number}", bytes(100 * KIB))
            assert quiet.batch_get([*QUIET, "absent"]) == [*QUIET.values(), None]
        yield cluster


def test_a_flooding_tenant_evicts_only_its_own_values_on_all_replicas(cluster):
    assert figures(cluster, "tenant/quiet/evictions_total") == [0, 0]
    assert min(figures(cluster, "tenant/loud/evictions_total")) > 200


def test_a_reservation_counts_against_the_tenant_of_its_client(cluster):
    with client_of(cluster, "loud", "auto") as loud:
        loud.batch_delete([f"k{number}" for number in range(300)])

        def has_reserved():
            loud.put("small", bytes(8 * KIB))
            return any(figures(cluster, "memory_rooms_bytes"))

        cluster.wait(has_reserved, "a reservation")
        assert figures(cluster, "tenant/(cluster)/memory_bytes") == [0, 0]


def test_a_put_beyond_the_maximum_share_names_the_option_to_raise(cluster):
    with client_of(cluster, "quiet") as quiet, pytest.raises(OutOfMemory, match="--memory-max"):
        quiet.put("large", bytes(5 * MIB))


def test_a_pin_beyond_the_share_is_blamed_on_the_tenant_and_not_on_a_node(cluster):
    def notes():
        with pytest.raises(QuotaExceeded, match="this tenant's share"):
            quiet.put("pinned", bytes(3 * MIB // 2), hard_pin=True)
        text = get(urls(cluster)["n0"], "/status", Authorization=f"Bearer {NEW.token}")[1]
        return "hard pins of tenant quiet" in text

    with client_of(cluster, "quiet") as quiet:
        cluster.wait(notes, "a note about the tenant")
    assert figures(cluster, "refused_quota_total") == [0, 0]


def test_the_metrics_show_each_tenant_as_the_catalog_says(cluster):
    text = get(urls(cluster)["n1"], "/metrics", Authorization=f"Bearer {NEW.token}")[1]
    families = [f for f in text_string_to_metric_families(text) if "tenant" in f.name]
    assert {f.name: set(f.samples[0].labels) for f in families} == {
        catalog.PREFIX + metric.name.removesuffix("_total"): set(metric.labels)
        for metric in catalog.TOPICS["Tenants"]
    }
    [most] = (f.samples for f in families if f.name == "p2pkv_tenant_memory_max_bytes")
    wanted = {"(cluster)": 8 * MIB, "quiet": 4 * MIB, "loud": 8 * MIB}
    assert {sample.labels["tenant"]: sample.value for sample in most} == wanted


def test_status_sums_the_tenants_over_the_nodes(cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    command = ["status", f"--cluster={cluster.name}", f"--key-file={cluster.key_file}"]
    command.append(f"--etcd-endpoints={cluster.etcd.endpoints[0]}")
    listed = json.loads(CliRunner().invoke(app, [*command, "--json"]).stdout)["tenants"]
    assert [tenant["name"] for tenant in listed] == ["(cluster)", "loud", "quiet"]
    assert listed[2]["hits_total"] >= len(QUIET) > listed[2]["misses_total"] > 0
    assert re.search(r"quiet +5.9 MiB +6.4 MiB +8", CliRunner().invoke(app, command).stdout)


def test_the_page_shows_the_tenants(cluster, tmp_path):
    with closing(Browser(tmp_path)) as tab:
        tab.call("Page.navigate", url=urls(cluster)["n0"].replace("//", f"//any:{NEW.token}@"))
        cluster.wait(lambda: "6.4 MiB guaranteed, at most 8 MiB" in tab.text("#tenants"), "a row")
        assert tab.value("document.querySelector('#tenants').checkVisibility()")
        assert not tab.errors


def test_each_node_erases_a_removed_tenant(cluster):
    cluster.add_tenant("leaving", memory_min=0.1)
    with client_of(cluster, "leaving") as leaving:
        leaving.put("key", b"a secret prompt" * 1000)
    with cluster.client() as kv:
        arenas = [Path(stats.labels["arena"]) for stats in kv.stats().values()]

    def holding():
        return sum(b"a secret prompt" in arena.read_bytes()[: 8 * MIB] for arena in arenas)

    assert holding() == 2
    cluster.change_tenants(lambda old: tenants.without(old, "leaving"))
    cluster.wait(lambda: not holding(), "the value is zeroed")
    assert figures(cluster, "tenant/leaving/memory_bytes") == [None, None]


def test_guarantees_outlast_a_restart_with_half_the_memory_and_disk(etcd, tmp_path):
    config = {"bucket_count": 1, "replication_factor": 1}
    with Cluster(0, etcd=etcd, key_file=key_file(tmp_path / "key", NEW), **config) as cluster:

        def node(memory):
            disk = {"disk_path": (str(tmp_path / "disk"),), "disk_limit": 2 * memory}
            return NodeThread(replace(cluster.node_config("n0"), memory_limit_bytes=memory, **disk))

        def written():
            return figures(cluster, "disk_writes_waiting") == [0]

        with node(16 * MIB) as first:
            cluster.add_tenant("in-memory", memory_min=0.5, disk_max=0.0)
            cluster.add_tenant("on-disk", disk_min=0.5)
            for name in ("in-memory", "on-disk"):
                with client_of(cluster, name) as tenant:
                    tenant.batch_put(QUIET)
            with cluster.client() as kv:
                for batch in range(5):
                    cluster.wait(written, "the disk has all values")
                    kv.batch_put({f"{batch}/{n}": bytes(100 * KIB) for n in range(40)})
            first.prepare_restart()
        with node(8 * MIB):
            for name in ("in-memory", "on-disk"):
                with client_of(cluster, name) as tenant:
                    assert all(tenant.batch_exists(list(QUIET))), name
