"""``p2pkv init``, ``join`` and ``leave``, and the file that they leave for clients.

Each host is a temporary folder and a loopback address. tests/deploy/systemd/ has the scenarios that
need root's folders, accounts and units.
"""

import base64
import fcntl
import hashlib
import json
import os
import shutil
import socket
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from loopback_hosts import loopback_hosts, make_cluster
from typer.testing import CliRunner

from p2pkv import Client, P2PKVError
from p2pkv.cli import app
from p2pkv.commands import mooncake
from p2pkv.commands.hosts import addresses, installation, leaving, own_etcd, settings, ticket, units
from p2pkv.commands.hosts.installation import HostFolders, Installation, InstallRecord, engines_user
from p2pkv.commands.output import UNREACHABLE, USAGE, Failure
from p2pkv.config import ClientConfig, NodeConfig, config_sources, host_files, load, replace
from p2pkv.host import SHM_DIRECTORY, local_state

DEPLOY = Path(__file__).parents[2] / "deploy/systemd"
SEEDS = ("tcp://127.0.0.1:1",)
TICKET = ticket.JoinTicket({"etcd.endpoints": "https://127.0.0.1:1"}, {"key_file": "secret"})


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    for name in list(os.environ):
        if name.startswith("P2PKV_") and name != "P2PKV_ETCD":
            monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv(host_files.VARIABLE, str(tmp_path / "host"))
    return tmp_path / "host"


# -- the file for clients


@pytest.fixture
def joined(folder):
    folder.mkdir()
    node = NodeConfig(cluster="prod", key_file="/no/key")
    (folder / "client.toml").write_text(settings.client_file(node, SEEDS))


@pytest.mark.parametrize("given", [{}, {"timeout_s": 9}, {"cluster": "prod"}])
def test_a_client_finds_its_hosts_cluster(joined, given):
    config = ClientConfig(**given)
    assert (config.cluster, config.seeds, config.key_file) == ("prod", SEEDS, "/no/key")
    assert config.etcd is None


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("cluster", "other"),
        ("key_file", "/other/key"),
        ("seeds", "tcp://127.0.0.1:2"),
        ("etcd.endpoints", "http://127.0.0.1:2"),
        ("etcd.attempt_timeout_s", "2"),
    ],
)
def test_a_client_with_explicit_cluster_settings_ignores_the_hosts_client_file(
    joined, folder, name, value
):
    file = folder / "named.toml"
    file.write_text(f'{name} = "{value}"')

    def in_all_ways():
        variables = {config_sources.variable_of(name): value}
        ways = [({name: value}, None, {}), ({}, None, variables), ({}, file, {})]
        return [load(ClientConfig, *way) for way in ways]

    with_the_file = in_all_ways()
    (folder / "client.toml").unlink()
    assert with_the_file == in_all_ways()


def test_a_running_trial_cluster_overrides_the_hosts_client_file(joined):
    lock = local_state.Lock.take("default")
    local_state.write(local_state.LocalState("default", 1, ("http://127.0.0.1:4",)))
    config = ClientConfig()
    lock.release()
    assert (config.cluster, config.key_file) == ("default", "")
    assert config.etcd.endpoints == ("http://127.0.0.1:4",)


def test_nodes_and_down_and_the_shim_ignore_the_file(joined):
    assert (NodeConfig().cluster, NodeConfig().key_file) == ("default", "")
    assert mooncake.environment(ClientConfig()) == {}
    assert "no cluster 'default' runs here" in CliRunner().invoke(app, ["down"]).output


def test_a_command_that_needs_etcd_names_the_nodes_settings(joined, folder):
    assert f"{folder}/p2pkv.env" in CliRunner().invoke(app, ["drain", "n1"]).output


def test_keys_add_requires_an_explicit_path_for_the_hosts_cluster_key(joined):
    assert "pass the key file's path" in CliRunner().invoke(app, ["keys", "add"]).output


def test_the_users_file_comes_before_the_systems(tmp_path, monkeypatch):
    monkeypatch.delenv(host_files.VARIABLE)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "user"))
    monkeypatch.setattr(host_files, "SYSTEM", tmp_path / "system")
    assert host_files.client_file() is None
    for path in (tmp_path / "system/client.toml", tmp_path / "user/p2pkv/client.toml"):
        path.parent.mkdir(parents=True)
        path.touch()
        assert host_files.client_file() == path


# -- the parts


def test_the_units_and_recommended_settings_match_the_deploy_folder():
    assert (DEPLOY / "p2pkv.service").read_text() == units.NODE
    assert (DEPLOY / "system-p2pkv.slice").read_text() == units.SLICE
    assert (DEPLOY / "drives.conf").read_text() == units._NODE_WITH_DRIVES
    target = units._DRIVES_TARGET.format(paths='"/mnt/nvme0/p2pkv"')
    assert (DEPLOY / "p2pkv-drives.target").read_text() == target
    deployed = load(NodeConfig, {}, environ=settings.read_variables(DEPLOY / "p2pkv.env"))
    ours = settings.ADVICE | settings.NODE_PORTS | {"drain_timeout_s": settings.DRAIN_S_MIN}
    assert {name: getattr(deployed, name) for name in ours} == ours
    assert deployed.http[1] == settings.HTTP_PORT


def test_settings_are_read_as_they_were_written(tmp_path):
    flags = {"memory_limit_bytes": "256GiB", "zone": "rack 1", "etcd.password": "a'b $c #d"}
    config = settings.compose(flags, set())
    (tmp_path / "env").write_text(settings.node_file(config))
    variables = settings.read_variables(tmp_path / "env")
    assert load(NodeConfig, {}, environ=variables) == config
    assert variables["P2PKV_MEMORY_LIMIT_BYTES"] == "256GiB"
    assert (variables["P2PKV_PREFAULT"], variables["P2PKV_DRAIN_TIMEOUT_S"]) == ("true", "1024")


def test_a_port_in_use_is_skipped():
    with socket.create_server(("127.0.0.1", 0)) as server:
        used = server.getsockname()[1]
        assert addresses.free_port("127.0.0.1", used, set()) > used


def test_the_settings_of_another_host_are_refused(folder):
    addresses.require_own("127.0.0.1", folder)
    with pytest.raises(Failure, match="give each its own in P2PKV_DIRECTORY"):
        addresses.require_own("fe80::1", folder)  # No host can bind this without an interface.


def test_the_address_is_that_of_the_default_route_or_the_only_one():
    routes = "header\ndocker0 000011AC 0 1 0 0 0 0000FFFF 0 0 0\n"
    two = {"lo": "127.0.0.1", "docker0": "172.17.0.1", "eth0": "10.0.0.7"}
    assert addresses.choose_address(two, routes + "eth0 0 1 3 0 0 0 00000000 0 0 0") == "10.0.0.7"
    assert addresses.choose_address({"lo": "127.0.0.1", "ib0": "10.0.0.8"}, routes) == "10.0.0.8"
    with pytest.raises(Failure, match="pass --address"):
        addresses.choose_address(two, routes)


@pytest.mark.processes
def test_a_temporary_ipv6_address_is_skipped():
    network = """ip link set lo up; ip link add v0 type veth peer name v1
    cd /proc/sys/net/ipv6/conf/v0; echo 2 >use_tempaddr; echo 0 >accept_dad
    ip link set v0 up; ip link set v1 up; ip address add fd00::2/64 dev v0 nodad mngtmpaddr
    exec "$@" """
    program = """if True:
        import socket
        from p2pkv.commands.hosts.addresses import _stable_address
        from p2pkv.testing.waiting import wait_for
        def connection():
            made = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
            made.connect(("fd00::1", 1))
            return made
        wait_for(lambda: connection().getsockname()[0] != "fd00::2", "a temporary address")
        print(_stable_address(connection()))"""
    inside = ["unshare", "--map-root-user", "--net", "sh", "-ec", network, "-"]
    if subprocess.run([*inside, "true"], capture_output=True).returncode:
        pytest.skip("ip and a network namespace with IPv6 are needed")
    assert subprocess.check_output([*inside, sys.executable, "-c", program]) == b"fd00::2\n"


def test_a_ticket_survives_wrapping_and_no_damage_goes_unnoticed():
    text = TICKET.encode().strip()
    assert ticket.decode("\r\n".join(textwrap.wrap(text, 40)).encode(), "it") == TICKET
    for at in range(len(text) - 4):  # The last characters may have unused bits.
        changed = text[:at] + ("B" if text[at] == "A" else "A") + text[at + 1 :]
        for damaged in (changed, text[:at]):
            with pytest.raises(Failure, match="copy it again"):
                ticket.decode(damaged.encode(), "it")


@pytest.mark.parametrize("more", [{"disk_path": "/etc"}, {"cluster": "a\nExecStartPre=b"}])
def test_a_ticket_with_a_host_specific_setting_or_a_newline_is_rejected(more):
    forged = ticket.JoinTicket(TICKET.settings | more, TICKET.files)
    with pytest.raises(Failure, match="damaged"):
        ticket.decode(forged.encode().encode(), "it")


def test_a_ticket_that_is_nested_too_deeply_counts_as_damaged():
    body = b'{"unknown":' + b"[" * 100_000
    content = ticket.HEADER + base64.b64encode(hashlib.sha256(body).digest() + body)
    with pytest.raises(Failure, match="is damaged"):
        ticket.decode(content, "it")


def test_uninstalling_keeps_a_preexisting_state_folder():
    folders = HostFolders.find()
    folders.node_state.mkdir(parents=True)
    (folders.node_state / "mine").touch()
    host = Installation.new(folders, InstallRecord(user="any"))
    host.complete()
    host.remove()
    assert (folders.node_state / "mine").exists()


@pytest.mark.parametrize("by", ["this host", "another"])
def test_the_files_of_a_run_in_progress_are_left_alone(folder, by):
    folder.mkdir()
    record = {"is_first": False, "user": "any", "host": "" if by == "this host" else "elsewhere"}
    (folder / "installed.json").write_text(json.dumps(record))
    other = os.open(folder, os.O_RDONLY)
    if by == "this host":
        fcntl.flock(other, fcntl.LOCK_EX)
    result = CliRunner().invoke(app, ["leave"])
    os.close(other)
    assert (result.exit_code, (folder / "installed.json").exists()) == (USAGE, True)


def test_root_has_to_name_the_engines_user(folder):
    system = HostFolders(folder, folder, is_system=True)
    assert engines_user(system, "root") == "root"
    for given, message in (("no-such-user", "useradd"), (None, "pass --user")):
        with CliRunner().isolation(), pytest.raises(Failure, match=message):
            engines_user(system, given)


def test_a_closed_port_is_named_and_nothing_is_left(folder):
    result = CliRunner().invoke(app, ["join", "-", "--memory=64MiB"], input=TICKET.encode())
    assert (result.exit_code, folder.exists()) == (UNREACHABLE, False)
    assert "open TCP port 1 of 127.0.0.1" in result.output


def test_a_ticket_on_the_command_line_is_refused_and_not_shown():
    result = CliRunner().invoke(app, ["join", TICKET.encode()])
    assert result.exit_code == USAGE
    assert TICKET.encode()[20:40] not in result.output


@pytest.mark.parametrize("command", ["init", "leave"])
def test_an_installation_by_hand_is_left_alone(folder, command):
    folder.mkdir()
    (folder / "key").write_text("mine")
    assert CliRunner().invoke(app, [command]).exit_code == USAGE
    assert [(path.name, path.read_text()) for path in folder.iterdir()] == [("key", "mine")]


@pytest.mark.processes
@pytest.mark.parametrize(
    ("version", "memory", "message"),
    [("3.5.1", "64MiB", "apt-get install etcd-server"), ("3.6.14", "100TiB", "--shm-size")],
)
def test_init_rejects_a_bad_etcd_version_or_too_little_memory_with_a_remedy(
    tmp_path, folder, monkeypatch, version, memory, message
):
    etcd = tmp_path / "etcd"
    etcd.write_text(f"#!/bin/sh\necho etcd Version: {version}\n")
    etcd.chmod(0o755)
    monkeypatch.setenv("P2PKV_ETCD", str(etcd))
    result = CliRunner().invoke(app, ["init", "--address=127.0.0.1", f"--memory={memory}"])
    assert (result.exit_code, folder.exists()) == (USAGE, False)
    assert message in result.output


# -- real processes


@pytest.fixture
def hosts(tmp_path):
    with loopback_hosts(tmp_path, 2) as made:
        yield made


@pytest.mark.processes
def test_the_ticket_of_a_new_cluster_specifies_4096_buckets(hosts):
    first = hosts[0]
    first.run("init", "--etcd-only", "--replicas=2", f"--address={first.address}")
    assert "a three-member etcd" in first.last_stderr
    assert ticket.read_ticket(first.ticket).settings["bucket_count"] == "4096"


@pytest.mark.processes
def test_etcd_rejects_the_certificate_of_a_revoked_ticket(hosts, tmp_path):
    first = hosts[0]
    make_cluster(first)
    files = {"etcd.cert_file": "etcd.crt", "etcd.key_file": "etcd.key"}
    leaked = {f: shutil.copy(first.folder / name, str(tmp_path)) for f, name in files.items()}
    assert own_etcd.read_cluster(replace(first.config, **leaked)).nodes
    first.run("init", "--revoke")
    first.run("init")
    assert own_etcd.read_cluster(first.config).nodes
    with pytest.raises(P2PKVError, match="cert"):
        own_etcd.read_cluster(replace(first.config, **leaked))


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_two_hosts_make_a_cluster_and_leave_it(hosts, monkeypatch):
    first, second = hosts
    path = json.loads(first.run("init", "--bucket-count=8", "--json", *first.options))["ticket"]
    assert Path(path).stat().st_mode & 0o077 == 0
    second.run("join", path, *second.options)

    values = {f"key-{n}": b"%d" % n for n in range(40)}
    monkeypatch.setenv(host_files.VARIABLE, str(second.folder))
    with Client(timeout=60) as client:
        client.batch_put(values)

    before = second.files()
    first.run("init", "--renew")
    second.run("join", path, *second.options)
    assert second.files() == before
    second.run("join", path, "--renew")
    assert [file.name for file, old in before.items() if file.read_bytes() != old] == ["etcd.crt"]

    # This is the state after Ctrl-C in `leave`.
    def interrupt(view, node):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(leaving, "held", interrupt)
        patch.setattr(installation, "_lock", lambda folder: None)
        with pytest.raises(KeyboardInterrupt):
            leaving.leave(force=False)
    second.run("join", path)
    config = load(NodeConfig, {}, environ=settings.read_variables(second.folder / "p2pkv.env"))
    view = own_etcd.await_view(config, 60, lambda v: not v.nodes[second.node_id].draining)
    assert not view.nodes[second.node_id].draining
    assert config.bind in (first.folder / "client.toml").read_text()

    assert f"{second.node_id} still need" in first.run("leave", code=1)
    second.run("leave")
    monkeypatch.setenv(host_files.VARIABLE, str(first.folder))
    with Client(timeout=60) as client:
        assert client.batch_get(values) == list(values.values())
    first.run("leave")
    for host in hosts:
        assert not host.folder.exists()
        assert not [name for name in os.listdir(SHM_DIRECTORY) if host.node_id in name]


@pytest.mark.processes
@pytest.mark.long
def test_a_host_leaves_at_its_limit_although_its_drain_would_take_hours(hosts):
    first, second = hosts
    second.variables |= {"P2PKV_MOVE_BYTES_PER_S": "1KiB", "P2PKV_DRAIN_TIMEOUT_S": "1d"}
    make_cluster(first, second)
    values = {f"key-{n}": bytes(64 << 10) for n in range(200)}
    with first.client() as client:
        client.batch_put(values)
        second.run("leave", "--limit=2s")
        assert "buckets have moved" in second.last_stderr
        assert "The time limit has expired" in second.last_stderr
        assert not second.folder.exists()
        assert 0 < client.batch_get(values).count(None) < len(values)
