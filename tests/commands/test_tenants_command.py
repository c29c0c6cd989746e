"""``p2pkv tenants``, and changes of keys while a tenant's clients run."""

import asyncio
import json
import os
import shutil
import stat
from contextlib import closing
from pathlib import Path

import pytest
from clusters import Cluster
from keyside import NEW, OLD, OTHER, key_file, load
from typer.testing import CliRunner
from ways import Blocking

from p2pkv import Client, Node
from p2pkv.cli import app
from p2pkv.cluster.metadata.authority import EtcdAuthority
from p2pkv.cluster.metadata.records import FORMAT_VERSION, FORMAT_WITH_TENANTS, NodeRecord
from p2pkv.commands import survey
from p2pkv.config import ClientConfig
from p2pkv.config import load as load_config
from p2pkv.errors import ClusterMismatch, ConfigError
from p2pkv.protocol import tenants
from p2pkv.testing.etcd import restore
from p2pkv.testing.waiting import TIMEOUT_S
from p2pkv.transport.cluster_key import KeyFile, ids

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    file = key_file(tmp_path_factory.mktemp("keys") / "key", OLD)
    with Cluster(1, key_file=file, bucket_count=4, memory_limit_bytes=128 << 20) as cluster:
        yield cluster


def invoke(cluster, *words, key=None):
    where = [f"--cluster={cluster.name}", f"--etcd-endpoints={cluster.etcd.endpoints[0]}"]
    where.append(f"--timeout={TIMEOUT_S}")
    key = cluster["n0"].config.key_file if key is None else key
    return CliRunner().invoke(app, ["tenants", *map(str, words), *where, f"--key-file={key}"])


def run(cluster, *words):
    result = invoke(cluster, *words, "--json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def accept(cluster, *keys):
    def accepted():
        with cluster.client() as kv:
            return [stats.labels["keys"] for stats in kv.stats().values()] == [",".join(ids(keys))]

    key_file(Path(cluster["n0"].config.key_file), *keys)
    cluster.wait(accepted, "the node has read its key file")


def test_a_tenant_is_added_changed_and_removed(cluster, tmp_path):
    file, reader = tmp_path / "a.key", tmp_path / "reader.key"
    shares = "--memory-min=25%", "--memory-max=60%", "--disk-max=80%"
    added = run(cluster, "add", "a", *shares, "--out", file, "--read-only-out", reader)
    assert (added["files"], added["pending"]) == ([str(file), str(reader)], [])
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert OLD.secret.hex() not in file.read_text()
    assert KeyFile(str(reader)).tenant.read_only
    assert cluster.view().meta.format_version == FORMAT_WITH_TENANTS
    with Client(key_file=str(file)) as kv:  # The file alone leads to the cluster.
        kv.put("k", b"1")
        assert kv.get("k") == b"1"
    run(cluster, "set", "a", "--memory-min=12.5%", "--trusted")
    (listed,) = run(cluster, "list")["tenants"]
    names = "memory_min", "memory_max", "disk_min", "disk_max", "trusted"
    assert [listed[name] for name in names] == [0.125, 0.6, 0.125, 0.8, True]
    assert "12.5%" in invoke(cluster, "list").stdout
    run(cluster, "remove", "a")
    assert run(cluster, "list") == {"tenants": []}
    assert cluster.view().meta.format_version == FORMAT_VERSION


async def test_rejected_commands_change_nothing(cluster, tmp_path):
    file, own = tmp_path / "b.key", cluster["n0"].config.key_file
    new = "--out", tmp_path / "new.key"

    def refused(*words, key=None):
        result = invoke(cluster, *words, key=key)
        assert result.exit_code in (2, 4), result.output
        return " ".join(result.stderr.split())

    def try_all():
        run(cluster, "add", "b", "--memory-min=70%", "--out", file)
        before = cluster.view().tenants
        assert "add up to 110%" in refused("add", "c", "--memory-min=40%", *new)
        assert "must not exceed the maximum" in refused("set", "b", "--memory-max=60%")
        assert "percent sign is missing" in refused("set", "b", "--memory-min=0.5")
        assert "--disk-min" in refused("add", "c", "--memory-min=30%", "--disk-max=0%", *new)
        assert "must be 1 to 64 of" in refused("add", "c d", *new)
        os.mkfifo(pipe := tmp_path / "pipe")
        assert "regular file" in refused("add", "c", *new, "--read-only-out", pipe)
        assert "cannot write" in refused("rotate", "b", "--out", tmp_path / "none" / "b.key")
        assert "exists already" in refused("add", "b", *new)
        assert "no tenant 'c'" in refused("remove", "c")
        assert "--out" in refused("add", "c")
        assert "choose another path" in refused("add", "c", "--out", own)
        assert "choose another path" in refused("key", "b", "--read-only-out", file)
        assert "needs the cluster's" in refused("set", "b", "--trusted", key=file)
        assert "requires its key" in refused("add", "c", *new, key="")
        assert "has another" in refused("add", "c", *new, key=key_file(tmp_path / "other", OTHER))
        for command in "add", "require", "token":
            assert CliRunner().invoke(app, ["keys", command, str(file)]).exit_code == 2
        assert cluster.view().tenants == before
        assert not (tmp_path / "new.key").exists()
        run(cluster, "remove", "b")
        accept(cluster, OLD, None)
        strict = key_file(tmp_path / "strict", OLD)
        assert "n0 accepts peers without a key" in refused("add", "c", *new, key=strict)
        accept(cluster, OLD)

    await asyncio.to_thread(try_all)
    with pytest.raises(ConfigError, match="needs the cluster's"):
        await Node(cluster.node_config("n9", key_file=str(file))).start()


@pytest.mark.long_unless("--no-trusted")
@pytest.mark.parametrize("trust", ["--no-trusted", "--trusted"])
def test_keys_are_changed_without_a_failed_request(cluster, tmp_path, trust, caplog):
    file, old = tmp_path / "busy.key", tmp_path / "old.key"

    def shut_out():
        with cluster.client(key_file=str(old)) as kv, pytest.raises(ClusterMismatch):
            kv.get("kept")
        go_on()

    run(cluster, "add", "busy", trust, "--out", file)
    with load(cluster, str(file)) as go_on, cluster.client(key_file=str(file)) as idle:
        idle.put("kept", b"kept")
        view = idle.get("kept", zero_copy=True)
        run(cluster, "key", "busy", "--out", old)
        assert run(cluster, "rotate", "busy", "--out", file)["tenant"]["rotating"]
        assert "middle of a rotation" in invoke(cluster, "rotate", "busy", "--out", file).stderr
        go_on()
        run(cluster, "rotate", "busy", "--retire")
        shut_out()

        (before,) = KeyFile(cluster["n0"].config.key_file).keys
        after = OLD if before == NEW else NEW
        run(cluster, "key", "busy", "--out", old)
        accept(cluster, after, before)
        run(cluster, "key", "busy", "--out", file)
        go_on()
        accept(cluster, after)
        shut_out()
        assert idle.get("kept") == view == b"kept"
    assert not [r for r in caplog.records if r.name == "p2pkv.client" and r.levelname != "INFO"]
    run(cluster, "remove", "busy")


def test_a_restore_of_etcd_brings_back_no_tenant_and_no_key(cluster, tmp_path):
    gone = cluster.add_tenant("gone")
    cluster.add_tenant("stays")
    cluster.etcd.ctl("snapshot", "save", str(tmp_path / "backup"))
    cluster.change_tenants(lambda t: tenants.without(t, "gone"))
    cluster.change_tenants(lambda t: tenants.changed(t, "stays", generation=1, oldest_generation=1))
    late = cluster.add_tenant("late")
    known = cluster.view().tenants
    restore(cluster.etcd, tmp_path / "backup")
    cluster.wait(lambda: cluster.view().tenants == known, "the tenants are written back")
    with cluster.client(key_file=str(gone)) as kv, pytest.raises(ClusterMismatch):
        kv.get("k")
    with cluster.client(key_file=str(late), timeout=30) as kv:
        assert kv.get("k") is None


@pytest.fixture
def warm_restart(tmp_path, monkeypatch):
    """Returns the settings of nodes that keep their memory, and have a state of their own."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return {"key_file": key_file(tmp_path / "key", OLD), "bucket_count": 4, "on_stop": "keep"}


def start(cluster, name, **changes):
    cluster[name].start(**changes)
    cluster.wait(lambda: cluster[name].serves, f"{name} serves")


def test_a_change_stays_pending_while_a_node_is_unavailable(warm_restart):
    with Cluster(2, **warm_restart) as cluster:
        cluster.add_tenant("team", generation=1)
        cluster["n1"].terminate()
        assert run(cluster, "rotate", "team", "--retire")["pending"] == ["n1"]
        assert "not complete on n1" in invoke(cluster, "remove", "team").stdout
        assert invoke(cluster, "check").exit_code == 1
        start(cluster, "n1")
        assert run(cluster, "check") == {"pending": []}


def test_a_removal_is_pending_on_a_stopped_node_with_a_disk_until_it_is_forgotten(warm_restart):
    with Cluster(1, **warm_restart) as cluster:
        cluster.add_tenant("team")

        async def stop_long_ago():
            async with EtcdAuthority(cluster.etcd_config(), cluster.name) as authority:
                await authority.register("old", NodeRecord(boot=0, control=(), weight=0))
                await authority.disks.new_receipt("old")
                await authority.deregister()

        asyncio.run(stop_long_ago())
        assert run(cluster, "remove", "team")["pending"] == ["old"]
        survey.change(cluster.client_config(), lambda authority: authority.forget("old"))
        assert run(cluster, "check") == {"pending": []}


def test_files_and_running_clients_follow_the_nodes_to_other_addresses(warm_restart, tmp_path):
    file = str(tmp_path / "team.key")
    with Cluster(1, **warm_restart) as cluster:
        run(cluster, "add", "team", "--out", file)
        config = load_config(ClientConfig, {"key_file": file, "timeout_s": TIMEOUT_S}, environ={})
        with Client.from_config(config) as kv, closing(Blocking(config)) as other:
            kv.put("k", b"v")
            assert other.get("k") == b"v"
            cluster["n0"].terminate()
            start(cluster, "n0", bind="127.0.0.2")
            assert "no node responds at" in invoke(cluster, "key", "team", "--out", file).stderr
            assert KeyFile(file).tenant.seeds == cluster.view().nodes["n0"].control
            assert kv.get("k") == other.get("k") == b"v"


def test_a_node_without_a_key_leaves_the_tenants_values_alone(warm_restart):
    with Cluster(1, **warm_restart) as cluster:
        file, node = str(cluster.add_tenant("team")), cluster["n0"]
        with cluster.client(key_file=file) as kv:
            kv.put("k", b"v")
        node.terminate()
        node.start(key_file="")
        assert node.wait() != 0
        assert "the cluster has tenants" in node.log()
        start(cluster, "n0", key_file=key_file(Path(warm_restart["key_file"]), OLD, None))
        with cluster.client(key_file="") as kv, pytest.raises(ClusterMismatch):
            kv.get("k")
        with cluster.client(key_file=file) as kv:
            assert kv.get("k") == b"v"


async def test_a_node_without_a_key_stops_when_tenants_appear(cluster):
    config = cluster.node_config("open", cluster="open", key_file="")
    await (node := Node(config)).start()
    async with EtcdAuthority(config.etcd, "open") as authority:
        await authority.change_tenants(lambda old: tenants.added(old, "team", bytes(5)))
    with pytest.raises(ConfigError, match="the cluster has tenants"):
        await asyncio.wait_for(node.wait(), TIMEOUT_S)


def test_a_restore_while_no_node_runs_brings_back_no_tenant_and_no_key(warm_restart, tmp_path):
    file = tmp_path / "team.key"

    def rotate():
        run(cluster, "rotate", "team", "--out", file)
        run(cluster, "rotate", "team", "--retire")

    def restore_and_start():
        restore(cluster.etcd, tmp_path / "backup")
        start(cluster, "n0")

    def check_keys(*revoked):
        with cluster.client(key_file=str(file)) as kv:
            assert kv.stats()
        for old in revoked:
            with cluster.client(key_file=str(old)) as kv, pytest.raises(ClusterMismatch):
                kv.get("k")

    with Cluster(1, **warm_restart) as cluster:
        gone, first = cluster.add_tenant("gone"), cluster.add_tenant("team")
        cluster.etcd.ctl("snapshot", "save", str(tmp_path / "backup"))
        run(cluster, "remove", "gone")
        rotate()
        leaked = cluster.tenant_key("team")
        rotate()
        cluster["n0"].kill()
        restore_and_start()
        check_keys(gone, first, leaked)

        cluster["n0"].kill()
        shutil.rmtree(tmp_path / "state")
        restore_and_start()
        rotate()
        check_keys(first, leaked)


def test_a_restore_and_further_changes_bring_back_no_trust(warm_restart, tmp_path):
    with Cluster(1, **warm_restart) as cluster:
        cluster.add_tenant("team", trusted=True)
        cluster.etcd.ctl("snapshot", "save", str(tmp_path / "backup"))
        run(cluster, "set", "team", "--no-trusted")
        cluster["n0"].kill()
        restore(cluster.etcd, tmp_path / "backup")
        cluster.change_tenants(lambda t: tenants.changed(t, "team", memory_max=0.6))
        cluster.change_tenants(lambda t: tenants.changed(t, "team", memory_max=0.5))
        start(cluster, "n0")
        team = cluster.view().tenants.named("team")
        assert (team.trusted, team.memory_max) == (False, 0.5)


def test_a_removal_is_complete_when_the_disk_has_no_block_left(warm_restart, tmp_path):
    def figure(name):
        return sum(stats.figures[name] for stats in admin.stats().values())

    disk = {"disk_path": [str(tmp_path / "disk")], "disk_limit": 64 << 20, "disk_writes_per_day": 0}
    with Cluster(1, **warm_restart, **disk) as cluster, cluster.client() as admin:
        with cluster.client(key_file=str(cluster.add_tenant("team"))) as kv:
            kv.batch_put({f"k{i}": bytes(1 << 16) for i in range(32)})
        cluster.wait(lambda: figure("disk_blocks") == 32, "all is written")
        assert run(cluster, "remove", "team")["pending"] == []
        assert [figure(name) for name in ("objects", "disk_blocks")] == [0, 0]
