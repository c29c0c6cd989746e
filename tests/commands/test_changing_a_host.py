"""What ``p2pkv init`` and ``join`` do to the files of a host. No node runs in these tests."""

import os
import shutil

import pytest
from typer.testing import CliRunner

from p2pkv.cli import app
from p2pkv.commands.hosts import changing, joining, requirements, services, settings
from p2pkv.commands.hosts.installation import HostFolders, Installation, InstallRecord
from p2pkv.commands.output import USAGE, Failure
from p2pkv.config import ClientConfig, NodeConfig, host_files, replace
from p2pkv.errors import ConfigError
from p2pkv.host import local_state
from p2pkv.transport import cluster_key


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Returns a host with the files of release 0.5."""
    for name in list(os.environ):
        if name.startswith(("P2PKV_", "UCX_")):
            monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv(host_files.VARIABLE, str(tmp_path / "host"))
    host = Installation.new(HostFolders.find(), InstallRecord(user="any"))
    host.begin()
    flags = {"memory_limit_bytes": "16MiB", "bind": "127.0.0.1", "key_file": host.path("key")}
    config = settings.compose(flags | {"etcd.endpoints": "http://127.0.0.1:1"}, set())
    host.write("key", cluster_key.render((cluster_key.Key.new(),)))
    host.write("p2pkv.env", settings.node_file(config) + "# mine\nexport P2PKV_ZONE=a\n")
    settings.write_seeds(host, config, ["tcp://127.0.0.9:1"])
    host.complete()
    return host


def change(host, task=None, **flags):
    planned = changing.plan(host, flags, None, task)
    with changing.applied(host, planned):
        return planned.variables


def test_options_and_variables_change_their_lines_and_no_others(host, monkeypatch):
    monkeypatch.setenv("P2PKV_PREFAULT", "no")
    monkeypatch.setenv("UCX_TLS", "rc,sm")
    assert change(host, memory_limit_bytes="32MiB", bind="127.0.0.2")
    config, text = settings.installed(host), host.path("p2pkv.env").read_text()
    assert (config.memory_limit_bytes, config.prefault, config.zone) == (32 << 20, False, "a")
    assert config.bind == config.http[0] == "127.0.0.2"
    assert text.endswith("# mine\nP2PKV_ZONE=a\nUCX_TLS=rc,sm\n")
    assert ClientConfig().seeds == (f"tcp://127.0.0.2:{config.control_port}", "tcp://127.0.0.9:1")
    assert not change(host, memory_limit_bytes="32m", bind="127.0.0.2")


@pytest.mark.parametrize(
    ("limit", "gib"), [(None, [128, 64, 4]), ("32GiB", [32, 16, 4]), ("5GiB", [5, 5, 5])]
)
def test_only_a_default_sized_metadata_limit_scales_with_the_memory(host, limit, gib):
    variables = {"P2PKV_MEMORY_LIMIT_BYTES": "1TiB", "P2PKV_METADATA_LIMIT_BYTES": limit}
    settings.edit_node_file(host, variables)
    for memory, expected in zip(("1TiB", "512GiB", "32GiB"), gib, strict=True):
        change(host, memory_limit_bytes=memory)
        assert settings.installed(host).metadata_bytes == expected << 30


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"memory_limit_bytes": "much"}, "number of bytes"),
        ({"memory_limit_bytes": "100TiB"}, "lower --memory"),
        ({"bind": "fe80::1"}, "cannot listen"),
        ({"cluster": "other"}, "after the cluster is created"),
        ({"bucket_count": "8"}, "after the cluster is created"),
        ({"replication_factor": "2"}, "p2pkv replicas"),
        ({"task": "--take-over"}, "without --take-over"),
    ],
)
def test_bad_input_changes_nothing(host, flags, message):
    before = host.path("p2pkv.env").read_text()
    with pytest.raises((Failure, ConfigError), match=message):
        change(host, **{"memory_limit_bytes": "32MiB"} | flags)
    assert host.path("p2pkv.env").read_text() == before


def test_a_cluster_with_the_operators_etcd_refuses_a_take_over(host):
    def files():
        return {p: p.read_bytes() for p in host.folders.settings.rglob("*") if p.is_file()}

    before = files()
    result = CliRunner().invoke(app, ["init", "--take-over", "--yes"])
    assert result.exit_code == USAGE
    assert "uses an external etcd" in result.output
    assert files() == before


def test_stale_exported_variables_do_not_revert_changed_settings(host, monkeypatch):
    for name, value in settings.read_variables(host.path("p2pkv.env")).items():
        monkeypatch.setenv(name, value)
    assert change(host, memory_limit_bytes="32MiB")
    assert not change(host)


@pytest.mark.parametrize("text", ["export A=1", "\ufeffA=1\r\n", " A = '1' \n\n; B=2"])
def test_an_env_file_may_have_export_quotes_comments_and_a_bom(tmp_path, text):
    (tmp_path / "env").write_text(text)
    assert settings.read_variables(tmp_path / "env") == {"A": "1"}


@pytest.mark.parametrize("line", ["B: 2", "B=2 # two", "B='2"])
def test_an_ambiguous_env_line_is_rejected_with_its_line_number(tmp_path, line):
    (tmp_path / "env").write_text(f"A=1\n{line}\n")
    with pytest.raises(Failure, match="line 2: "):
        settings.read_variables(tmp_path / "env")


def test_only_the_option_changes_a_hosts_encryption(host, monkeypatch):
    monkeypatch.setenv("P2PKV_ENCRYPT", "true")
    assert not change(host)
    assert change(host, encrypt="true") == {"P2PKV_ENCRYPT": "true"}
    assert settings.ticket_for(settings.installed(host)).settings["encrypt"].lower() == "true"


@pytest.mark.parametrize("line", ["encrypt = true", "ENCRYPT=true", "export encrypt=true"])
def test_a_setting_without_its_prefix_is_rejected_with_the_right_spelling(tmp_path, line):
    (tmp_path / "env").write_text(f"UCX_TLS=rc\nPATH=/bin\n{line}\n")
    with pytest.raises(ConfigError, match=r"line 3: .* write P2PKV_ENCRYPT"):
        settings.read_variables(tmp_path / "env")


def test_a_node_under_systemd_rejects_a_setting_without_its_prefix():
    variables = {"SYSTEMD_EXEC_PID": str(os.getpid()), "CLUSTER": "another", "encrypt": "true"}
    result = CliRunner().invoke(app, ["node"], env=variables)
    assert result.exit_code == USAGE
    assert "encrypt has no effect; write P2PKV_ENCRYPT" in " ".join(result.output.split())


def test_a_mounted_key_follows_the_new_layout_and_a_change_of_key(host):
    with host.path("key").open("rb") as mounted:  # A mount holds the inode as a descriptor does.
        host.grant_access()
        for step in ("add", "require"):
            assert CliRunner().invoke(app, ["keys", step, str(host.path("key"))]).exit_code == 0
            assert os.pread(mounted.fileno(), 999, 0) == host.path("client/key").read_bytes()


def test_a_key_that_has_replaced_its_link_moves_into_the_clients_folder(host):
    host.grant_access()
    host.path("key").unlink()
    host.path("key").write_text("new")
    host.grant_access()
    assert host.path("key").read_text() == host.path("client/key").read_text() == "new"


@pytest.mark.parametrize("inside", ["client", ""])
def test_a_client_needs_only_the_clients_folder(host, tmp_path, inside):
    host.grant_access()
    seeds = ClientConfig().seeds
    outside = host.folders.settings.rename(tmp_path / "outside")
    shutil.copytree(outside / "client", host.path(inside), symlinks=True)
    assert sorted(os.listdir(host.path(inside))) == ["client.toml", "key"]
    assert (ClientConfig().seeds, ClientConfig().key_file) == (seeds, f"{host.path(inside)}/key")


def test_a_running_trial_cluster_is_reported_as_a_conflict(host):
    lock = local_state.Lock.take("default")
    local_state.write(local_state.LocalState("default", 1, ("http://127.0.0.1:4",)))
    assert "`p2pkv down`" in requirements.trial_in_the_way(host, NodeConfig(cluster="prod"))
    lock.release()
    assert not requirements.trial_in_the_way(host, NodeConfig(cluster="prod"))


def test_behind_nat_etcd_listens_on_the_inner_address(host):
    config = replace(settings.installed(host), **{"etcd.endpoints": "https://[fe80::1]:7479"})
    assert "LISTEN_CLIENT_URLS=https://127.0.0.1:7479\n" in settings.etcd_file(host, config, set())


@pytest.mark.parametrize("has_node", [True, False])
def test_a_new_unit_gets_no_program_from_tmp(tmp_path, monkeypatch, has_node):
    monkeypatch.setattr(HostFolders, "has_systemd", True)
    monkeypatch.setattr(services, "UNITS", tmp_path)
    monkeypatch.setattr("sys.executable", "/tmp/venv/bin/python")
    record = InstallRecord(user="any", has_node=has_node, etcd_program="/var/tmp/etcd")
    with pytest.raises(Failure, match=f"{'python' if has_node else 'etcd'}, because systemd hides"):
        services.require_access(Installation(HostFolders(tmp_path, tmp_path, True), record))


def test_the_drop_in_follows_the_settings_and_keeps_the_operators_lines():
    former = services.drop_in_for(NodeConfig(), "one", "") + "Nice=5\n"
    config = NodeConfig(drain_timeout_s=900, disk_path=["/home/two/disk"], disk_limit="1GiB")
    lines = services.drop_in_for(config, "two", former).splitlines()
    assert {"User=two", "TimeoutStopSec=930", "ProtectHome=no", "Nice=5"} <= set(lines)


def test_the_units_follow_their_programs_but_keep_the_operators_command(monkeypatch):
    ours, own = 'ExecStart="/old/python" "-P" "-m" "p2pkv" "node"', "ExecStart=numactl p2pkv node"
    monkeypatch.setattr("sys.executable", "/new/python")
    assert services.drop_in_for(NodeConfig(), "one", ours) == ours.replace("old", "new")
    assert services.drop_in_for(NodeConfig(), "one", own) == own
    monkeypatch.setattr("sys.executable", "/tmp/python")
    assert services.drop_in_for(NodeConfig(), "one", ours) == ours
    assert services.with_program('ExecStart="/a b" -x', "/c") == 'ExecStart="/c" -x'


def test_on_a_full_disk_no_node_is_stopped_or_started(host, monkeypatch):
    monkeypatch.setattr(services, "LOG_ROOM_BYTES", 1 << 60)
    for options in ([], ["--memory=32MiB"]):
        said = CliRunner().invoke(app, ["init", *options]).output
        assert "free some space" in said
        assert "Changing" not in said
        assert not list(host.folders.background.iterdir())


@pytest.mark.parametrize(
    ("running", "failed", "finished_bytes", "is_busy"),
    [(4, 2, 100, True), (4, 9, 200, True), (4, 9, 100, False), (0, 2, 100, False)],
)
def test_join_distinguishes_slow_copies_from_closed_ports(running, failed, finished_bytes, is_busy):
    earlier = joining.CopyCounts(running=4, failed=2, finished_bytes=100)
    assert joining.CopyCounts(running, failed, finished_bytes).is_busy_since(earlier) == is_busy


def test_the_key_stays_a_regular_file_and_a_replaced_one_is_noticed(host, tmp_path):
    host.grant_access()
    key, inner = host.path("key"), host.path("client/key")
    (tmp_path / "backup").hardlink_to(key)
    assert "differ" not in CliRunner().invoke(app, ["keys", "add", str(inner)]).output
    assert not key.is_symlink()
    assert key.samefile(inner)
    (tmp_path / "backup").replace(key)
    assert "differ" in CliRunner().invoke(app, ["keys", "show", str(key)]).output


def test_a_former_user_who_holds_the_key_open_sees_no_new_one(host):
    host.grant_access()
    with host.path("key").open() as held:
        host.change_user("other")
        host.write("key", "new")
        assert held.read() != host.path("client/key").read_text() == "new"


@pytest.mark.parametrize("name", ["lock", "state.json"])
def test_a_fifo_among_a_trial_clusters_state_files_does_not_block(host, name):
    lock = local_state.Lock.take("default")
    path = local_state.directory("default") / name
    path.unlink(missing_ok=True)
    os.mkfifo(path)
    assert not requirements.trial_in_the_way(host, NodeConfig())
    lock.release()


def test_the_drives_target_requires_the_mounts_and_the_node_only_wants_it(
    host, tmp_path, monkeypatch
):
    folder = tmp_path / "units"
    folder.mkdir()
    monkeypatch.setattr(services, "UNITS", folder)
    monkeypatch.setattr(services, "run", lambda *_: "")
    host.update(user="root")
    systemd = services.SystemdServices(host)
    for paths, quoted in (["/a", "/b c"], '"/a" "/b c"'), ([], ""), (["/d"], '"/d"'):
        systemd.start_node(NodeConfig(disk_path=paths, disk_limit="1GiB" if paths else 0))
        drop_ins = "".join(file.read_text() for file in folder.glob("*/*.conf"))
        assert "Requires" not in drop_ins
        assert ("Wants=p2pkv-drives.target" in drop_ins) == bool(paths)
        if paths:
            assert f"RequiresMountsFor={quoted}\n" in (folder / "p2pkv-drives.target").read_text()
    systemd.remove_node(NodeConfig())
    assert not list(folder.iterdir())


def test_an_upgrade_removes_only_the_required_mounts_that_0_9_wrote():
    ours = '# The drives of disk_path. `p2pkv init` rewrites the next line.\nRequiresMountsFor="/a"'
    own, config = "RequiresMountsFor=/own\n", NodeConfig(disk_path=["/a"], disk_limit="1GiB")
    assert services.drop_in_for(config, "one", f"[Unit]\n{ours}\n{own}") == f"[Unit]\n{own}"


def test_the_writable_paths_of_an_earlier_drop_in_follow_the_disk():
    former, own = 'ReadWritePaths="/old"\n', "ReadWritePaths=/own\n"
    config = NodeConfig(disk_path=["/new"], disk_limit="1GiB")
    drop_in = services.drop_in_for(config, "one", former + own)
    assert drop_in == 'ReadWritePaths="-/new"\n' + own
    assert services.drop_in_for(NodeConfig(), "one", former + own) == own
