"""The command line: what it refuses, what it prints, and what it does to real processes."""

from __future__ import annotations

import base64
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest
import yaml
from clusters import FAILURE_TIMERS, LONG_S, Cluster
from fakecuda import FakeCuda
from onduty import get
from typer.testing import CliRunner

from p2pkv import Client, errors
from p2pkv.calls.tensors import cuda
from p2pkv.cli import app
from p2pkv.cluster.metadata.records import (
    BucketRecord,
    LinkReport,
    Meta,
    NodeRecord,
    Versioned,
    View,
)
from p2pkv.commands import checks, measure, survey
from p2pkv.commands.connection import client_config
from p2pkv.commands.local_disks import LocalDisks
from p2pkv.commands.output import exit_code
from p2pkv.commands.parameters import field_options
from p2pkv.config import PORTS, NodeConfig
from p2pkv.etcd_server import EtcdCluster
from p2pkv.host import local_state as state
from p2pkv.host.orphans import remove_ownerless
from p2pkv.host.processes import start_time
from p2pkv.server.monitoring.findings import findings
from p2pkv.server.monitoring.observation import Buckets, Observation
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.rdma import ucx_library
from p2pkv.types import BootId, BucketId, Epoch, Member, NodeId, Revision

TIMEOUT_S = 60.0
NOBODY = "http://127.0.0.1:1"
PATIENT = {f"P2PKV_{name.upper()}": str(value) for name, value in FAILURE_TIMERS.items()} | {
    "P2PKV_ETCD__SESSION_TTL_S": str(LONG_S),
    "P2PKV_SWIM__PRESET": "lan",
}
"""With these variables, nodes do not take a slow peer for a failed one."""


def invoke(*arguments: str, **options: Any) -> Any:
    return CliRunner().invoke(app, list(arguments), **options)


@pytest.fixture(autouse=True)
def own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No cluster and no setting of whoever runs the tests."""
    for name in list(os.environ):
        if name.startswith("P2PKV_") and name not in ("P2PKV_ETCD", "P2PKV_DIRECTORY"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


COMMANDS: list[Command] = []


@pytest.fixture(autouse=True)
def nothing_stays() -> Iterator[None]:
    """A test that fails half-way leaves no process."""
    before = len(COMMANDS)
    yield
    for command in COMMANDS[before:]:
        if command.process.poll() is None:
            command.end(signal.SIGTERM if "up" in command.process.args else signal.SIGKILL)
    del COMMANDS[before:]


class Command:
    """``p2pkv`` as a process; its lines of JSON can be waited for."""

    def __init__(
        self, *arguments: str, environ: dict[str, str] | None = None, module: str = "p2pkv.cli"
    ) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-P", "-m", module, *arguments],  # as the installed command
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, **(environ or {})},
            text=True,
        )
        self.errors: list[str] = []
        self._reader = threading.Thread(target=self._read_errors, daemon=True)
        self._reader.start()
        COMMANDS.append(self)

    def _read_errors(self) -> None:
        assert self.process.stderr is not None
        self.errors.extend(self.process.stderr)

    def line(self) -> Any:
        assert self.process.stdout is not None
        text = self.process.stdout.readline()
        assert text, "".join(self.errors)
        return json.loads(text)

    def said(self, text: str) -> bool:
        return text in "".join(self.errors)

    def end(self, number: int | None = None) -> int:
        if number is not None:
            self.process.send_signal(number)
        try:
            return self.process.wait(TIMEOUT_S)
        finally:
            self.process.kill()
            self.process.wait()
            self._reader.join()
            assert self.process.stdout is not None
            assert self.process.stderr is not None
            self.process.stdout.close()
            self.process.stderr.close()


# -- help and refusals ----------------------------------------------------------------------------


@pytest.mark.processes
def test_help_imports_no_slow_modules() -> None:
    command = [sys.executable, "-X", "importtime", "-m", "p2pkv.cli", "--help"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "Exit codes: 0 done" in " ".join(done.stdout.split())
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert "typer" in imported
    assert not imported & {"grpc", "zmq", "asyncio", "numpy", "p2pkv._native"}


@pytest.mark.parametrize(
    ("arguments", "parts"),
    [
        (["up", "--nodes", "0"], ["nodes", "'0'", "1 to 64"]),
        (["up", "--nodes", "many"], ["nodes", "'many'", "1 to 64"]),
        (["up", "--memory", "lots"], ["memory", "'lots'", "64MiB"]),
        (["up", "--memory", "4096"], ["memory_limit_bytes", "4096", ">= 1048576"]),
        (["up", "--memory", "900t"], ["memory", str(900 << 40), "must be at most"]),
        (["up", "--bucket-count", "100"], ["bucket_count", "100", "a power of two"]),
        (["up", "--cluster", "a/b"], ["cluster", "'a/b'", "1 to 64 of"]),
        (["up", "--cluster", ""], ["cluster", "''", "1 to 64 of"]),
        (["down", "--cluster", ""], ["cluster", "''", "1 to 64 of"]),
        (["up", "--replicas", "4"], ["replication_factor = 4", "at most --nodes"]),
        (["replicas", "2", "--limit", "nan"], ["limit", "'nan'", "a number from 0"]),
        (["drain", "n1", "--limit=-1"], ["limit", "'-1'", "a number from 0"]),
        (["replicas", "0"], ["N", "'0'", "from 1 to 8"]),
        (["get", "k", "--seeds", "a:1"], ["seeds", "'a:1'", "tcp://host:port"]),
        (["node", "--data-port=7", "--gossip-port=7"], ["gossip_port = 7", "than data_port"]),
        (["node", "--bucket-count", "1000"], ["bucket_count", "1000", "a power of two"]),
        (["node", "--memory-limit-bytes", "1k"], ["memory_limit_bytes", "1024", ">= 1048576"]),
        (["node", "--bind", "0.0.0.0"], ["advertise", "an address"]),
        (["node", "--bind", "here"], ["bind", "'here'", "IPv4 or IPv6"]),
        (["node", "--node-id", "a b"], ["node_id", "'a b'", "1 to 64 of"]),
        (["node", "--etcd-loss", "pray"], ["etcd_loss", "'pray'", "serve|fence"]),
        (["node", "--weight=-1"], ["weight", "'-1'", ">= 0"]),
        (["node", "--etcd-session-ttl-s", "1"], ["session_ttl_s", "'1'", ">= 2"]),
        (["node", "--log-level", "loud"], ["--log-level", "'loud'", "debug, info"]),
        (["node", "--config", "/nowhere.toml"], ["/nowhere.toml", "No such file"]),
        (["put", "k", "v", "--ttl", "soon"], ["ttl", "'soon'", "a number from"]),
        (["put", "k", "v", "--file", "f"], ["VALUE and --file", "one of them"]),
        (["put", "k", "--file", "/nowhere"], ["--file", "'/nowhere'", "No such file"]),
        (["get", "xyz", "--hex"], ["KEY", "'xyz'", "hexadecimal"]),
        (["delete"], ["KEY... and --prefix"]),
        (["scan", "--limit", "0"], ["limit", "'0'", "a whole number from 1"]),
        (["scan", "--values"], ["--values", "needs --json"]),
        (["get", "k", "--timeout", "0"], ["timeout_s", "'0'", "> 0"]),
        (["get", "k", "--path", "pigeon"], ["path", "'pigeon'", "auto|tcp|zmq"]),
        (
            ["get", "k", "--etcd-endpoints", NOBODY, "--seeds", "tcp://a:1"],
            ["seeds", "exactly one of"],
        ),
        (["ring", "show", "--seeds", "tcp://127.0.0.1:1"], ["needs etcd", "--etcd-endpoints"]),
        (["bench", "--workloads", "dance"], ["workload", "'dance'", "must be one of"]),
        (["bench", "--clients", "1,x"], ["clients", "'x'", "from 1 to 256"]),
        (["bench", "--batch", "0"], ["batch", "'0'", "1 to 4096"]),
    ],
    ids=" ".join,
)
def test_a_wrong_option_is_refused_with_field_value_and_what_is_allowed(
    arguments: list[str], parts: list[str]
) -> None:
    result = invoke(*arguments)
    assert result.exit_code == 2, result.output
    for part in parts:
        assert part in result.stderr


@pytest.mark.parametrize(
    "url", ["http://u:hunter2@a:1", "u:hunter2@a:1", "http://u:hunter2/,@'@a:1"]
)
@pytest.mark.parametrize("option", ["node --etcd-endpoints", "up --etcd", "status --seeds"])
def test_a_password_in_an_address_is_not_printed(option: str, url: str) -> None:
    result = invoke(*option.split(), url)
    assert result.exit_code == 2
    assert "***@a:1" in result.stderr
    assert "hunter2" not in result.output


@pytest.mark.processes
@pytest.mark.parametrize("named", ["/", "http://me:hunter2@a:2379"])
def test_up_refuses_an_etcd_that_is_no_program_and_warns_of_seeds(named: str) -> None:
    environ = {"P2PKV_ETCD": named, "P2PKV_SEEDS": "tcp://127.0.0.1:1"}
    command = Command("up", "--nodes=1", "--memory=8m", environ=environ)
    assert command.end() == 2
    assert command.said("(from P2PKV_SEEDS) directs clients elsewhere")
    assert command.said("must be an executable file; to use a running etcd, pass `p2pkv up --etcd`")
    assert not command.said("hunter2")


def test_up_refuses_nodes_that_would_never_get_a_bucket() -> None:
    result = invoke("up", env={"P2PKV_WEIGHT": "0"})
    assert result.exit_code == 2
    assert "weight = 0.0 (from P2PKV_WEIGHT): must be above 0" in result.stderr


@pytest.mark.processes
def test_a_node_that_is_stopped_while_it_waits_for_etcd_prints_no_traceback() -> None:
    command = Command("node", f"--etcd-endpoints={NOBODY}", "--etcd-total-timeout-s=2")
    wait_for(lambda: command.said("trying for 2 s"))
    command.end(signal.SIGTERM)
    assert command.said("Connection refused")
    assert not command.said("Traceback")


@pytest.mark.processes
def test_a_startup_config_error_names_the_settings_source(tmp_path: Path) -> None:
    file = tmp_path / "p2pkv.toml"
    file.write_text(f'key_file = "{tmp_path}"')
    command = Command("node", f"--etcd-endpoints={NOBODY}", f"--config={file}")
    assert command.end() == 2
    assert command.said(f"(key_file is from {file})")


def test_a_wrong_cluster_name_is_reported_with_the_running_local_clusters(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def nobody(*_: object) -> None:  # the default address may be somebody's
        raise errors.AuthorityUnavailable("cannot reach etcd")

    monkeypatch.setattr(survey, "discover", nobody)
    lock = state.Lock.take("mine")
    assert lock is not None
    result = invoke("replicas")
    lock.release()
    assert "`p2pkv up` runs 'mine' here, not 'default'" in result.stderr


def test_a_state_folder_that_cannot_be_made_is_named(tmp_path: Path) -> None:
    (tmp_path / "p2pkv").touch()
    result = invoke("up", "--detach", "--memory=1MiB")
    assert result.exit_code == 2
    assert str(tmp_path) in result.stderr
    assert "set XDG_STATE_HOME" in result.stderr


def test_an_option_that_does_not_exist_is_refused() -> None:
    assert invoke("get", "k", "--colour").exit_code == 2


def test_every_field_of_a_node_is_an_option() -> None:
    names = {p.name for p in field_options(NodeConfig)}
    assert {"memory_limit_bytes", "etcd__endpoints", "limits__value_bytes_max"} <= names
    help_text = invoke("node", "--help", env={"COLUMNS": "200", "TERMINAL_WIDTH": "200"}).output
    for name in names:
        assert "--" + name.replace("__", "-").replace("_", "-") in help_text


# -- errors, exit codes, configuration ------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.OutOfMemory("x"), 1),
        (errors.Conflict("x"), 1),
        (errors.ConfigError("x"), 2),
        (errors.TooLarge("x"), 2),
        (errors.ClusterMismatch("x"), 2),
        (errors.Miss("x"), 3),
        (errors.Unreachable("x"), 4),
        (errors.DeadlineExceeded("x"), 4),
        (errors.AuthorityUnavailable("x"), 4),
        (errors.Stalled("x"), 4),
        (errors.Indeterminate("x"), 5),
        (errors.BatchError([errors.Miss("x")]), 1),
        (errors.BatchError([errors.Indeterminate("x")]), 5),
    ],
)
def test_an_error_has_its_exit_code(error: errors.P2PKVError, code: int) -> None:
    assert exit_code(error) == code


def test_with_json_an_error_is_json_as_well() -> None:
    result = invoke("get", "k", "--etcd-endpoints", NOBODY, "--timeout", "0.3", "--json")
    assert result.exit_code == 4
    said = json.loads(result.stdout)
    assert said["exit_code"] == 4
    assert said["error"] in ("Unreachable", "DeadlineExceeded", "AuthorityUnavailable")
    assert said["message"] in result.stderr


def options(**given: str | None) -> dict[str, str | None]:
    names = ("etcd_endpoints", "seeds", "cluster", "timeout", "path", "config")
    return {name: given.get(name) for name in names}


def test_an_option_overrides_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PKV_SEEDS", "tcp://a:1")
    monkeypatch.setenv("P2PKV_CLUSTER", "other")
    assert client_config(options()).seeds == ("tcp://a:1",)
    config = client_config(options(etcd_endpoints="http://b:1,http://c:1", cluster="mine"))
    assert config.etcd is not None
    assert config.etcd.endpoints == ("http://b:1", "http://c:1")
    assert (config.seeds, config.cluster) == ((), "mine")


def test_the_seeds_option_overrides_etcd_endpoints_from_the_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("P2PKV_ETCD__ENDPOINTS", NOBODY)
    config = client_config(options(seeds="tcp://a:1"))
    assert (config.etcd, config.seeds) == (None, ("tcp://a:1",))


def test_a_file_may_say_where_the_cluster_is(tmp_path: Path) -> None:
    file = tmp_path / "client.toml"
    file.write_text('cluster = "c"\n[etcd]\nendpoints = ["http://d:1"]\nca_file = "ca.pem"\n')
    config = client_config(options(config=str(file)))
    assert config.etcd is not None
    assert (config.cluster, config.etcd.ca_file) == ("c", "ca.pem")


def test_the_default_etcd_endpoint_is_on_localhost() -> None:
    config = client_config(options())
    assert config.etcd is not None
    assert config.etcd.endpoints == ("http://127.0.0.1:2379",)


# -- the state of a local cluster -----------------------------------------------------------------


def test_a_state_file_without_its_process_is_no_running_cluster() -> None:
    state.directory("c").mkdir(parents=True)
    state.write(state.LocalState("c", os.getpid(), ("http://a:1",), ready=True))
    assert state.running("c") is None
    lock = state.Lock.take("c")
    assert lock is not None
    assert state.Lock.take("c") is None
    running = state.running("c")
    assert running is not None
    assert running.endpoints == ("http://a:1",)
    lock.release()
    assert state.running("c") is None


def test_a_reused_pid_is_not_mistaken_for_the_old_process() -> None:
    started = start_time(os.getpid()) or 0
    assert state.ProcessIdentity("n1", os.getpid(), started, "").alive
    assert not state.ProcessIdentity("n1", os.getpid(), started - 1, "").alive


def test_a_corrupt_state_file_is_ignored() -> None:
    state.directory("c").mkdir(parents=True)
    (state.directory("c") / "state.json").write_text("{")
    assert state.read("c") is None


# -- what status makes of the records -------------------------------------------------------------


def record(primary: str, assigned: str) -> Versioned:
    member = Member.parse(primary)
    changed = BucketRecord(
        epoch=Epoch(1),
        generation=1,
        primary=member,
        in_sync=(member,),
        assigned=(NodeId(assigned),),
    )
    return Versioned(changed, Revision(1))


def a_view() -> View:
    view = View(meta=Meta(bucket_count=8, hash_scheme="h", cluster_id="f"))
    for name, boot in (("a", 2), ("b", 1)):
        view.nodes[NodeId(name)] = NodeRecord(boot=BootId(boot), control=(f"tcp://{name}:1",))
        view.boots[NodeId(name)] = BootId(boot)
    places = [("a@2", "a"), ("a@2", "b"), ("b@1", "b"), ("a@1", "a"), ("gone@1", "a")]
    for bucket, place in enumerate(places):
        view.buckets[BucketId(bucket)] = record(*place)
    return view


def test_buckets_are_counted_by_what_is_wrong_with_them() -> None:
    counted = Observation("c", a_view(), {}).buckets
    assert counted == Buckets(total=8, without_owner=3, moving=1, lost_owner=2, short_of_copies=2)


def test_status_says_what_to_do_about_buckets_without_a_copy() -> None:
    waiting, _, one_copy = map(str, findings(Observation("c", a_view(), {})))
    assert waiting.startswith("2 buckets have no copy")
    assert waiting.endswith("run `p2pkv forget gone`")
    assert "`p2pkv replicas 2`" in one_copy


def test_status_names_the_links_that_are_broken() -> None:
    view = a_view()
    view.links[NodeId("b")] = LinkReport(boot=1, unheard=((Member.parse("a@2"), 1),))
    assert "a and b cannot reach each other" in [
        f.message for f in findings(Observation("c", view, {}))
    ]


def test_ring_parts_count_arriving_and_leaving_buckets() -> None:
    parts = survey.ring_parts(a_view())
    assert parts[NodeId("a")] == survey.RingPart(owned=3, assigned=3, arriving=1, leaving=1)
    assert parts[NodeId("b")] == survey.RingPart(owned=1, assigned=2, arriving=1)
    assert parts[NodeId("gone")] == survey.RingPart(owned=1, leaving=1)


@pytest.mark.parametrize(
    ("version", "word"),
    [
        ("3.6.14", ""),
        ("3.7.0", ""),
        ("3.6.13", "3.6.14 or later is recommended"),
        ("3.4.23", "return stale reads"),
        ("3.5.1", "corrupt"),
        ("3.5.28", "3.6.14"),
        ("unknown", "unrecognized etcd version"),
    ],
)
def test_doctor_has_advice_on_the_version_of_etcd(version: str, word: str) -> None:
    advice = checks.etcd_advice(version)
    assert word in advice
    assert bool(advice) == bool(word)


@pytest.mark.parametrize(("registers", "state"), [(True, "ok"), (False, "note")])
@pytest.mark.processes
def test_doctor_says_whether_cuda_registers_shared_memory(registers: bool, state: str) -> None:
    gpu = FakeCuda(registers)
    with cuda.using(gpu):
        check = next(c for c in checks.machine(1 << 20) if c.check == "gpu")
    assert check.state == state
    assert ("operation not supported" in check.found) != registers
    assert bool(check.remedy) != registers
    assert gpu.registered_bytes == 0
    assert gpu.faults == []


@pytest.mark.processes
def test_doctor_says_what_this_machine_lacks() -> None:
    result = invoke(
        "doctor", "--json", "--memory", "900t", "--etcd-endpoints", NOBODY, "--timeout", "0.3"
    )
    assert result.exit_code == 1
    said = json.loads(result.stdout)
    found = {check["check"]: check for check in said["checks"]}
    assert found["msgspec"]["state"] == "ok"
    assert found["/dev/shm"]["state"] == "failed"
    assert "remount" in found["/dev/shm"]["remedy"]
    assert found[f"etcd {NOBODY}"]["state"] == "failed"
    assert said["failed"] == sum(check["state"] == "failed" for check in said["checks"])


@pytest.mark.processes
def test_doctor_does_not_count_a_running_node_s_memory_against_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checks, "SHM_DIRECTORY", str(tmp_path))
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((1,) * 10))

    def state_for(one_more: bool) -> str:
        found = checks.machine(2 << 30, one_more=one_more)
        return next(c.state for c in found if c.check == str(tmp_path))

    assert state_for(False) == "failed"
    (tmp_path / "p2pkv-n1-1").touch()
    assert (state_for(False), state_for(True)) == ("note", "failed")


@pytest.mark.processes
def test_doctor_checks_the_memory_that_is_configured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[int] = []
    monkeypatch.setattr(checks, "machine", lambda memory, **_: asked.append(memory) or ())
    monkeypatch.setattr(checks, "etcd", lambda _: ())
    monkeypatch.setattr("p2pkv.commands.doctor._check_cluster", lambda *_: ())
    file = tmp_path / "p2pkv.toml"
    file.write_text('memory_limit_bytes = "2GiB"\nseeds = ["tcp://127.0.0.1:1"]')
    invoke("doctor", "--config", str(file))
    monkeypatch.setenv("P2PKV_MEMORY_LIMIT_BYTES", "3GiB")
    invoke("doctor", "--config", str(file))
    invoke("doctor", "--memory", "4GiB")
    assert asked == [2 << 30, 3 << 30, 4 << 30]


# -- up and down ----------------------------------------------------------------------------------


def up(*more: str) -> Command:
    return Command(
        "up", "--json", "--memory", "32MiB", "--bucket-count", "16", *more, environ=PATIENT
    )


def pids_of(ready: dict[str, Any]) -> dict[str, int]:
    return {process["name"]: process["pid"] for process in ready["processes"]}


def gone(pid: int) -> bool:
    return start_time(pid) is None


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    """Two nodes, in the foreground of a process of its own."""
    home = tmp_path_factory.mktemp("state")
    command = Command(
        "up",
        "--json",
        "--nodes",
        "2",
        "--memory",
        "32MiB",
        "--bucket-count",
        "16",
        "--cluster",
        "shared",
        environ=PATIENT | {"XDG_STATE_HOME": str(home)},
    )
    try:
        ready = command.line()
        ready["home"] = str(home)
        ready["options"] = ["--cluster", "shared", "--etcd-endpoints", *ready["etcd_endpoints"]]
        yield ready
    finally:
        assert command.end(signal.SIGTERM) == 0
    assert all(gone(pid) for pid in pids_of(ready).values())


@pytest.mark.processes
def test_up_prints_how_to_connect_and_ctrl_c_stops_all_processes() -> None:
    command = Command("up", "--nodes", "1", "--memory", "32MiB", "--bucket-count", "16")
    assert command.process.stdout is not None
    lines: list[str] = []
    while not any("kv.get" in line for line in lines):
        lines.append(command.process.stdout.readline())
        assert lines[-1], "".join(command.errors)
    text = "".join(lines)
    running = state.running("default")
    assert running is not None
    assert running.endpoints[0] in text
    assert f"p2pkv.Client(etcd_endpoints={list(running.endpoints)!r}" in text
    assert command.end(signal.SIGINT) == 0
    assert all(not process.alive for process in running.processes)
    assert state.read("default") is None


@pytest.mark.processes
def test_ctrl_c_stops_up_at_every_step_of_its_watch_loop() -> None:
    program = """if True:
        import signal, sys, types
        from p2pkv.commands import up

        def interrupt(*_):
            if next(steps) == step:
                signal.raise_signal(signal.SIGINT)

        up.CHECK_INTERVAL_S = 0
        cluster = types.SimpleNamespace(deaths=list, anything_left=True, failed=False)
        for step in range(50):
            stopped, steps = up._catch_signals(), iter(range(1 << 30))
            sys.setprofile(interrupt)
            assert up._watch(cluster, stopped) == 0
            sys.setprofile(None)
    """
    subprocess.run([sys.executable, "-c", program], timeout=TIMEOUT_S, check=True)


@pytest.mark.processes
def test_a_detached_cluster_runs_until_down_and_a_second_up_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "random.py").write_text("raise SystemExit('a file of the user was run')")
    monkeypatch.chdir(tmp_path)
    arguments = ["up", "--nodes", "2", "--memory", "32MiB", "--bucket-count", "16"]
    command = Command(*arguments, "--detach", "--json")
    ready = command.line()
    assert command.end() == 0
    assert set(pids_of(ready)) == {"etcd", "n1", "n2"}
    try:
        second = invoke(*arguments)
        assert second.exit_code == 1
        assert "is already running here" in second.stderr
        assert invoke("put", "a", "1", "--ttl=5m").exit_code == 0  # finds the cluster by itself
        assert invoke("get", "a").stdout == "1"
    finally:
        stopped = invoke("down", "--json").stdout
    assert set(json.loads(stopped)["stopped"]) == {"etcd", "n1", "n2"}
    assert all(gone(pid) for pid in pids_of(ready).values())
    assert invoke("down").exit_code == 3


@pytest.mark.processes
def test_a_shared_trial_serves_whoever_has_its_folder(tmp_path: Path) -> None:
    command = Command("up", "--share", "--nodes=1", "--memory=32MiB", "--bucket-count=16", "--json")
    ready = command.line()
    assert invoke("put", "a", "1").exit_code == 0  # Its own user's commands find the key.
    mounted = shutil.copytree(ready["shared"], tmp_path / "mounted")
    elsewhere = {"XDG_STATE_HOME": str(tmp_path / "other"), "P2PKV_DIRECTORY": str(mounted)}
    assert invoke("get", "a", env=elsewhere).stdout == "1"
    assert invoke("engines", env=elsewhere).exit_code == 0
    keyless = invoke("get", "a", f"--etcd-endpoints={ready['etcd_endpoints'][0]}", env=elsewhere)
    assert keyless.exit_code == 2
    (job,) = yaml.safe_load((mounted / "prometheus.yml").read_text())["scrape_configs"]
    (target,), token = job["static_configs"][0]["targets"], job["authorization"]["credentials"]
    assert get(f"http://{target}", "/metrics", Authorization=f"Bearer {token}")[0] == 200
    assert not any(
        path.stat().st_mode & 0o77 for path in mounted.iterdir() if "toml" not in path.name
    )
    assert command.end(signal.SIGTERM) == 0
    assert [path.name for path in Path(ready["shared"]).iterdir()] == ["key"]


@pytest.mark.processes
def test_status_names_the_log_of_a_trials_last_node() -> None:
    command = Command("up", "--nodes=1", "--memory=32MiB", "--bucket-count=16", "--json")
    os.kill(pids_of(command.line())["n1"], signal.SIGKILL)
    assert command.end() == 1
    assert "no node was left: see " in (said := invoke("status", "--timeout=1").stderr)
    assert "n1.log" in said
    invoke("down")
    assert "n1.log" not in invoke("status", "--timeout=1").stderr


@pytest.mark.processes
def test_a_reader_that_has_left_causes_no_error(tmp_path: Path) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    command = [sys.executable, "-m", "p2pkv.cli", "keys", "new", str(tmp_path / "key")]
    buffered = os.environ | {"PYTHONUNBUFFERED": ""}
    done = subprocess.run(command, stdout=writer, stderr=subprocess.PIPE, env=buffered, check=False)
    os.close(writer)
    assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.long
@pytest.mark.processes
def test_up_recovers_its_disks_or_explains_why_it_cannot(tmp_path: Path) -> None:
    values = {f"k{i}": os.urandom(20_000) for i in range(140)}  # More than the memory holds.
    name, drives = f"disks-{os.getpid()}", [tmp_path / "a", tmp_path / "b"]
    paths = ",".join(map(str, drives))
    same = ["up", "--json", f"--cluster={name}", "--nodes=2", "--memory=2MiB", "--bucket-count=16"]
    disks = [*same, f"--disk-path={paths}", "--disk-limit=64MiB"]

    first = Command(*disks, "--detach", environ={"P2PKV_ON_STOP": "keep"})
    try:
        assert first.line()["disk_blocks"] == 0
        assert first.end() == 0
        with Client(cluster=name, timeout=TIMEOUT_S) as kv:
            for count, (key, value) in enumerate(values.items(), 1):
                kv.put(key, value)
                if count % 20 == 0:  # A value that is evicted before its write would be lost.
                    wait_for(lambda: disk_blocks(kv) == 2 * count)  # noqa: B023
            kv.delete("k0")
        other = Command(*disks, "--disk-wipe", "--cluster=other")
        assert "is in use by another `p2pkv up`" in other.line()["message"]
    finally:
        assert invoke("down", f"--cluster={name}").exit_code == 0
    assert first.said("on_stop = 'keep' (from P2PKV_ON_STOP) is ignored")
    assert not list(Path("/dev/shm").glob(f"*{name}*"))
    assert all((drive / node / "p2pkv.json").exists() for drive in drives for node in ("n1", "n2"))

    for option in "--nodes=3", "--bucket-count=32", "--replicas=1", "--cluster=other":
        refused = invoke(*disks, option)
        assert refused.exit_code == 2
        assert f"--cluster {name} --nodes 2 --replicas 2 --bucket-count 16" in refused.stdout

    again = Command(*same, environ={"P2PKV_DISK_PATH": paths, "P2PKV_DISK_LIMIT": "63MiB"})
    assert again.line()["disk_blocks"] >= 139
    with Client(cluster=name, timeout=TIMEOUT_S) as kv:
        assert {key: kv.get(key) for key in values} == values | {"k0": None}
        extra = Command(
            "node",
            f"--cluster={name}",
            "--node-id=x",
            "--bucket-count=16",
            "--memory-limit-bytes=2MiB",
            "--http-address=off",
        )
        wait_for(
            lambda: any(
                s.figures["buckets_owned"] for s in kv.stats().values() if s.member.node == "x"
            )
        )
    assert again.end(signal.SIGINT) == 0
    assert again.said("the oldest blocks that no longer fit are lost")
    extra.end(signal.SIGKILL)

    without_it = Command(*disks)
    assert without_it.line()["event"] == "ready"
    assert without_it.end(signal.SIGINT) == 0
    assert without_it.said("node x was not started by `up`")

    config = NodeConfig(disk_path=tuple(map(str, drives)), disk_limit=64 << 20, disk_wipe=True)
    with closing(LocalDisks(config, nodes=1)) as wiping:
        assert wiping.check().startswith("the disks start empty")
        assert [file.name for file in wiping.open().iterdir()] == ["up.json"]
    assert not list(tmp_path.glob("?/n?/p2pkv.*"))


def disk_blocks(kv: Client) -> float:
    return sum(stats.figures["disk_blocks"] for stats in kv.stats().values())


@pytest.mark.processes
def test_a_node_that_dies_is_reported_with_its_log() -> None:
    command = up("--nodes", "2")
    pids = pids_of(command.line())
    os.kill(pids["n2"], signal.SIGKILL)
    wait_for(lambda: command.said("node n2 exited (signal SIGKILL)"))
    wait_for(lambda: command.said("n2@1 serves at"))
    assert not command.said('{"event"')
    assert not gone(pids["n1"])
    assert command.end(signal.SIGTERM) == 1
    assert gone(pids["n1"])
    assert not list(Path("/dev/shm").glob(f"p2pkv-n2-{pids['n2']}-*"))


@pytest.mark.processes
def test_nodes_are_named_for_ps_and_end_with_the_process_that_forked_them() -> None:
    command = up("--nodes", "2", "--bucket-count", "16")
    pids = pids_of(command.line())
    node = psutil.Process(pids["n2"])
    assert " ".join(node.cmdline()).strip() == "p2pkv node n2"
    os.kill(node.ppid(), signal.SIGKILL)
    assert command.end() == 1
    assert command.said("node n1 exited (signal SIGKILL)")
    wait_for(lambda: all(gone(pid) for pid in pids.values()))


@pytest.mark.processes
def test_an_etcd_that_dies_is_reported_and_nodes_go_on() -> None:
    command = up("--nodes", "1")
    ready = command.line()
    pids = pids_of(ready)
    os.kill(pids["etcd"], signal.SIGKILL)
    wait_for(lambda: command.said("etcd exited"))
    result = invoke("status", "--json")
    said = json.loads(result.stdout)
    assert (result.exit_code, said["error"]) == (4, "AuthorityUnavailable")
    assert [(n["member"], n["serving"]) for n in said["nodes"]] == [("n1@1", True)]
    assert command.end(signal.SIGINT) == 1


@pytest.mark.long
@pytest.mark.processes
def test_up_gives_its_nodes_the_file_and_the_environment(tmp_path: Path) -> None:
    """On an address of their own, where the ports are free."""
    address = f"127.7.{os.getpid() >> 8 & 255}.{os.getpid() & 255}"
    ports = "".join(f"{name} = {17400 + n}\n" for n, name in enumerate(PORTS))
    ports += f'http_address = "{address}:17404"'
    file = tmp_path / "p2pkv.toml"
    file.write_text(f'cluster = "filed"\nbucket_count = 8\nbind = "{address}"\n{ports}')
    environ = {"P2PKV_CONFIG": str(file), "P2PKV_MEMORY_LIMIT_BYTES": "24Mi", "P2PKV_NODE_ID": "x"}
    command = Command("up", "--json", "--nodes=2", environ=environ)
    ready = command.line()
    assert ready["http"] == [f"http://{address}:17404", f"http://{address}:17409"]
    pids = pids_of(ready)
    said = json.loads(invoke("status", "--json", "--config", str(file)).stdout)
    assert said["buckets"]["total"] == 8
    assert [n["memory_limit_bytes"] for n in said["nodes"]] == [24 << 20] * 2
    for name, first in (("n1", 17400), ("n2", 17405)):
        sockets = psutil.Process(pids[name]).net_connections()
        listening = {s.laddr.port for s in sockets if s.status == psutil.CONN_LISTEN}
        assert listening == {*range(first, first + 5)}
    assert command.said("node_id = 'x' (from P2PKV_NODE_ID) is ignored")
    third = Command("node", "--http-address=off", environ=environ)
    assert third.end() == 2
    assert third.said(f"already in use: correct control_port = 17400 (from {file})")
    assert invoke("down", "--config", str(file)).exit_code == 0
    assert command.end() == 0


@pytest.mark.processes
def test_children_of_a_killed_up_exit_and_the_next_up_removes_their_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By SIGKILL, which it can do nothing about."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    command = up("--nodes", "2")
    pids = pids_of(command.line())
    assert [p.name[:11] for p in tmp_path.glob("p2pkv-etcd-*")] == ["p2pkv-etcd-"]
    arenas = list(Path("/dev/shm").glob(f"p2pkv-n1-{pids['n1']}-*"))
    assert len(arenas) == 1
    command.process.kill()
    command.end()
    wait_for(lambda: all(gone(pid) for pid in pids.values()))
    left = set(tmp_path.glob("p2pkv-etcd-*"))
    assert len(left) == 1
    again = up("--nodes", "1")
    pids_of(again.line())
    assert not left & set(tmp_path.glob("p2pkv-etcd-*"))
    assert not arenas[0].exists()
    assert again.end(signal.SIGINT) == 0
    assert not list(tmp_path.glob("p2pkv-etcd-*"))


@pytest.mark.processes
def test_etcds_data_outlives_its_owner_as_long_as_a_member_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    code = (
        "import os, sys; from p2pkv.etcd_server import EtcdCluster; "
        "print(EtcdCluster().start().members[0].pid, flush=True); os.kill(os.getpid(), 9)"
    )
    environ = {**os.environ, "TMPDIR": str(tmp_path)}
    said = subprocess.run([sys.executable, "-c", code], capture_output=True, env=environ)
    pid = int(said.stdout)
    try:
        assert remove_ownerless("p2pkv-etcd-") == []
    finally:
        os.kill(pid, signal.SIGKILL)
    wait_for(lambda: remove_ownerless("p2pkv-etcd-"))
    assert not list(tmp_path.glob("p2pkv-etcd-*"))


@pytest.mark.processes
def test_up_uses_a_running_etcd_and_leaves_it() -> None:
    with EtcdCluster() as etcd:
        command = up("--nodes", "1", "--etcd", etcd.endpoints[0], "--cluster", "guest")
        ready = command.line()
        assert ready["etcd_endpoints"] == list(etcd.endpoints)
        assert set(pids_of(ready)) == {"n1"}
        assert command.end(signal.SIGTERM) == 0
        assert etcd.members[0].healthy()


@pytest.mark.processes
def test_up_with_an_etcd_that_is_not_there_is_refused_and_leaves_nothing() -> None:
    result = Command("up", "--etcd", NOBODY, "--nodes", "1", "--memory", "32MiB", "--json")
    assert result.line()["exit_code"] == 4
    assert result.end() == 4
    assert state.read("default") is None


# -- a node ---------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def etcd() -> Iterator[EtcdCluster]:
    with EtcdCluster() as cluster:
        yield cluster


def node(etcd: EtcdCluster, cluster: str, node_id: str, *more: str) -> Command:
    return Command(
        "node",
        "--json",
        "--cluster",
        cluster,
        "--node-id",
        node_id,
        "--memory-limit-bytes",
        "32MiB",
        "--etcd-endpoints",
        etcd.endpoints[0],
        *more,
    )


def owned(etcd: EtcdCluster, cluster: str) -> dict[str, int]:
    """Buckets of each registered node; empty if not all have an owner."""
    result = invoke(
        "ring", "show", "--json", "--cluster", cluster, "--etcd-endpoints", *etcd.endpoints
    )
    said = json.loads(result.stdout)
    counts = {n["node"]: n["owned"] for n in said.get("nodes", ()) if n["registered"]}
    return counts if sum(counts.values()) == said.get("bucket_count") else {}


def both_own(etcd: EtcdCluster, cluster: str) -> dict[str, int]:
    counts = owned(etcd, cluster)
    return counts if counts.get("a") and counts.get("b") else {}


@pytest.mark.processes
def test_sigterm_hands_the_buckets_over_before_the_node_ends(etcd: EtcdCluster) -> None:
    name, buckets = "drains", ("--bucket-count", "8")
    first = node(etcd, name, "a", *buckets)
    assert first.line()["event"] == "ready"
    second = node(etcd, name, "b", *buckets)
    assert second.line()["member"] == "b@1"
    wait_for(lambda: both_own(etcd, name))
    values = {f"key-{number}": b"%d" % number for number in range(40)}
    with Client(etcd.endpoints, cluster=name, timeout=TIMEOUT_S) as kv:
        kv.batch_put(values)
    assert first.process.poll() is None
    first.process.send_signal(signal.SIGTERM)
    assert first.line() == {"event": "stopped", "drained": True}
    assert first.end() == 0
    with Client(etcd.endpoints, cluster=name, timeout=TIMEOUT_S) as kv:
        assert kv.batch_get(list(values)) == list(values.values())
    assert second.end(signal.SIGINT) == 0


@pytest.mark.processes
def test_a_second_signal_ends_a_drain_that_cannot_succeed(etcd: EtcdCluster) -> None:
    name = "stuck"
    options = ("--bucket-count", "8", "--drain-timeout-s", "600")
    first, second = node(etcd, name, "a", *options), None
    try:
        first.line()
        second = node(etcd, name, "b", *options)
        second.line()
        wait_for(lambda: both_own(etcd, name))
        second.process.send_signal(signal.SIGSTOP)
        first.process.send_signal(signal.SIGTERM)
        wait_for(lambda: first.said("handing the buckets over"))
        assert first.process.poll() is None
        first.process.send_signal(signal.SIGTERM)
        assert first.line() == {"event": "stopped", "drained": False}
    finally:
        assert first.end() == 0
        assert second is not None
        second.process.send_signal(signal.SIGCONT)
        assert second.end(signal.SIGINT) == 0


@pytest.mark.processes
def test_node_options_override_the_environment_which_overrides_the_file(
    etcd: EtcdCluster, tmp_path: Path
) -> None:
    file = tmp_path / "node.toml"
    file.write_text(
        'zone = "from file"\nhost = "from file"\nnode_id = "from-file"\n'
        'memory_limit_bytes = "16MiB"\n[etcd]\nendpoints = ["http://127.0.0.1:1"]\n'
    )
    command = Command(
        "node",
        "--json",
        "--config",
        str(file),
        "--node-id",
        "from-option",
        "--cluster",
        "order",
        environ={
            "P2PKV_HOST": "from environment",
            "P2PKV_NODE_ID": "from-environment",
            "P2PKV_ETCD__ENDPOINTS": etcd.endpoints[0],
        },
    )
    try:
        ready = command.line()
        assert ready["member"] == "from-option@1"
        status = json.loads(
            invoke("status", "--json", "--seeds", ready["endpoint"], "--cluster", "order").stdout
        )
        (shown,) = status["nodes"]
        assert (shown["host"], shown["zone"]) == ("from environment", "from file")
        assert shown["memory_limit_bytes"] == 16 << 20
        assert status["buckets"]["total"] == 1024
    finally:
        assert command.end(signal.SIGINT) == 0


@pytest.mark.processes
def test_a_node_with_another_bucket_count_exits_with_cluster_mismatch(etcd: EtcdCluster) -> None:
    first = node(etcd, "fits", "a", "--bucket-count", "8")
    try:
        first.line()
        second = node(etcd, "fits", "b", "--bucket-count", "16")
        said = second.line()
        assert second.end() == 2
        assert said["error"] == "ClusterMismatch"
        assert "bucket_count = 8" in said["message"]
    finally:
        assert first.end(signal.SIGINT) == 0


@pytest.mark.processes
@pytest.mark.slow
def test_the_number_of_copies_changes_under_load(etcd: EtcdCluster) -> None:
    keys = [f"key-{number}" for number in range(64)]
    done = threading.Event()
    with Cluster(3, etcd=etcd) as cluster, cluster.client() as kv, ThreadPoolExecutor() as pool:

        def load() -> None:
            while not done.wait(0.01):
                value = os.urandom(8)
                kv.batch_put([(f"busy-{key}", value) for key in keys])
                assert kv.batch_get([f"busy-{key}" for key in keys]) == [value] * len(keys)

        where = ["--cluster", cluster.name, "--etcd-endpoints", *etcd.endpoints]
        kv.batch_put([(key, b"kept") for key in keys])
        others = [(f"other-{key}", b"") for key in keys]
        loading = pool.submit(load)
        try:
            for copies in (3, 2):
                assert invoke("replicas", str(copies), "--limit=60", *where).exit_code == 0
                wait_for(lambda copies=copies: set(kv.batch_put(others)) == {copies})
        finally:
            done.set()
        loading.result()
        assert "start more nodes" in invoke("replicas", "4", *where).stderr
        assert json.loads(invoke("replicas", "--json", *where).stdout)["replication_factor"] == 2
        cluster["n1"].kill()
        assert kv.batch_get(keys, timeout=20) == [b"kept"] * len(keys)


@pytest.mark.processes
def test_a_failed_drain_and_its_lost_buckets_are_reported(etcd: EtcdCluster) -> None:
    options = ("--bucket-count=8", "--drain-timeout-s=0.2")
    first = node(etcd, "loses", "a", *options)
    wait_for(lambda: owned(etcd, "loses"))  # the shares depend on who comes first
    second = node(etcd, "loses", "b", *options)
    where = ["--cluster", "loses", "--etcd-endpoints", *etcd.endpoints]
    wait_for(lambda: owned(etcd, "loses") == {"a": 5, "b": 3})
    second.process.send_signal(signal.SIGSTOP)
    assert first.end(signal.SIGTERM) == 1
    second.process.send_signal(signal.SIGCONT)
    assert invoke("forget", "a", "--yes", *where).exit_code == 0
    wait_for(lambda: second.said("buckets were reset to empty: the values on a@1 were lost"))
    wait_for(
        lambda: "5 buckets have been reset or reopened since" in invoke("status", *where).stdout
    )
    assert second.end(signal.SIGINT) == 0
    assert invoke("status", *where).exit_code == 4


@pytest.mark.processes
def test_the_module_of_the_node_runs_as_the_command(etcd: EtcdCluster) -> None:
    options = ["--cluster=module", "--memory-limit-bytes=16MiB", "--json"]
    started = Command(*options, "--etcd-endpoints", etcd.endpoints[0], module="p2pkv.node")
    assert started.line()["pid"] == started.process.pid
    assert started.end(signal.SIGINT) == 0
    refused = Command("--bucket-count=0", module="p2pkv.node")
    assert refused.end() == invoke("node", "--bucket-count=0").exit_code == 2
    assert refused.said("bucket_count = ")


@pytest.mark.processes
@pytest.mark.parametrize("module", ["node", "testing.failover", "testing.failover_command"])
def test_a_module_that_stands_for_a_command_prints_its_help(module: str) -> None:
    command = [sys.executable, "-Werror::RuntimeWarning", "-m", f"p2pkv.{module}", "--help"]
    name = "node" if module == "node" else "failover"
    assert f"Usage: p2pkv {name} [OPTIONS]" in subprocess.check_output(command, text=True)


def launch(home: str, *arguments: str, **environ: str) -> subprocess.Popen[str]:
    script = Path(__file__).parents[2] / "scripts" / "launch_node.sh"
    return subprocess.Popen(
        ["bash", str(script), *arguments],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ, "P2PKV_HOME": home, **environ},
        text=True,
    )


@pytest.mark.processes
def test_the_launch_script_sets_the_host_name_and_execs_the_node(etcd: EtcdCluster) -> None:
    process = launch(
        sys.prefix,
        "--json",
        "--cluster",
        "launched",
        "--etcd-endpoints",
        etcd.endpoints[0],
        "--memory-limit-bytes",
        "16MiB",
        SLURMD_NODENAME="rack1-7",
        SLURM_NTASKS_PER_NODE="2",
        SLURM_LOCALID="1",
    )
    with process:
        try:
            assert process.stdout is not None
            ready = json.loads(process.stdout.readline())
            assert (ready["member"], ready["pid"]) == ("rack1-7.1@1", process.pid)
            seeds = ("--seeds", ready["endpoint"], "--cluster", "launched")
            (shown,) = json.loads(invoke("status", "--json", *seeds).stdout)["nodes"]
            assert shown["host"] == "rack1-7"
            process.send_signal(signal.SIGINT)
            assert process.wait(TIMEOUT_S) == 0
        finally:
            process.kill()


@pytest.mark.processes
def test_the_wrapper_refuses_a_home_without_p2pkv(tmp_path: Path) -> None:
    with launch(str(tmp_path)) as process:
        assert process.stderr is not None
        assert f"P2PKV_HOME = {tmp_path}" in process.stderr.read()
        assert process.wait(TIMEOUT_S) == 2


# -- client commands, against a running cluster ---------------------------------------------------


def run(cluster: dict[str, Any], *arguments: str, **options: Any) -> Any:
    return invoke(*arguments, *cluster["options"], **options)


@pytest.mark.processes
def test_status_shows_every_node(cluster: dict[str, Any]) -> None:
    said = json.loads(run(cluster, "status", "--json").stdout)
    assert said["buckets"] == {
        "total": 16,
        "without_owner": 0,
        "moving": 0,
        "lost_owner": 0,
        "short_of_copies": 0,
        "reset": 0,
        "restarting": 0,
    }
    assert [n["member"] for n in said["nodes"]] == ["n1@1", "n2@1"]
    for shown in said["nodes"]:
        assert shown["reachable"]
        assert shown["serving"]
        assert shown["memory_limit_bytes"] == 32 << 20
        assert 0 <= shown["etcd_contact_age_s"] < time.time() - psutil.Process().create_time()
    table = run(cluster, "status").stdout
    assert "n1@1" in table
    assert "16 in place" in table
    help_text = invoke("status", "--help").output
    for key in (*said, *said["buckets"], *said["nodes"][0]):
        assert f'"{key}"' in help_text


@pytest.mark.processes
def test_status_of_an_unknown_cluster_lists_the_existing_ones(cluster: dict[str, Any]) -> None:
    result = invoke("status", "--cluster", "none", "--etcd-endpoints", *cluster["etcd_endpoints"])
    assert result.exit_code == 3
    assert "no cluster 'none'" in result.stderr
    assert "shared" in result.stderr


@pytest.mark.processes
def test_ring_show_lists_each_bucket(cluster: dict[str, Any]) -> None:
    said = json.loads(run(cluster, "ring", "show", "--buckets", "--json").stdout)
    assert sum(n["owned"] for n in said["nodes"]) == 16
    assert [b["bucket"] for b in said["buckets"]] == list(range(16))
    assert set(said["buckets"][0]) == {
        "bucket",
        "epoch",
        "generation",
        "primary",
        "assigned",
        "moving",
    }
    assert "buckets" not in json.loads(run(cluster, "ring", "show", "--json").stdout)
    assert "arriving" in run(cluster, "ring", "show").stdout


@pytest.mark.processes
def test_values_come_from_argument_stdin_and_file(cluster: dict[str, Any], tmp_path: Path) -> None:
    content = bytes(range(256)) * 10
    file = tmp_path / "value"
    file.write_bytes(content)
    assert run(cluster, "put", "v:argument", "ä").exit_code == 0
    assert run(cluster, "put", "v:stdin", input=content).exit_code == 0
    assert run(cluster, "put", "v:file", "--file", str(file)).exit_code == 0
    assert run(cluster, "get", "v:argument").stdout_bytes == "ä".encode()
    assert run(cluster, "get", "v:stdin").stdout_bytes == content
    target = tmp_path / "out"
    assert run(cluster, "get", "v:file", "--output", str(target)).stdout_bytes == b""
    assert target.read_bytes() == content


@pytest.mark.processes
def test_get_with_json_prints_the_value_or_reports_a_miss(cluster: dict[str, Any]) -> None:
    run(cluster, "put", "j", "")
    assert json.loads(run(cluster, "get", "j", "--json").stdout) == {
        "key": "j",
        "key_hex": "6a",
        "found": True,
        "bytes": 0,
        "value_base64": "",
    }
    miss = run(cluster, "get", "nope", "--json")
    assert (miss.exit_code, json.loads(miss.stdout)["found"]) == (3, False)
    assert run(cluster, "get", "nope").exit_code == 3


@pytest.mark.processes
def test_put_if_absent_does_not_replace(cluster: dict[str, Any]) -> None:
    assert run(cluster, "put", "once", "1", "--if-absent").exit_code == 0
    second = run(cluster, "put", "once", "2", "--if-absent", "--json")
    assert (second.exit_code, json.loads(second.stdout)["copies"]) == (1, 0)
    assert run(cluster, "get", "once").stdout == "1"


@pytest.mark.processes
def test_a_value_with_a_ttl_expires(cluster: dict[str, Any]) -> None:
    assert run(cluster, "put", "short", "1", "--ttl", "0.3").exit_code == 0
    wait_for(lambda: run(cluster, "get", "short").exit_code == 3)


@pytest.mark.processes
def test_binary_keys_go_in_hexadecimal(cluster: dict[str, Any]) -> None:
    assert run(cluster, "put", "ff00fe", "v", "--hex").exit_code == 0
    (shown,) = json.loads(run(cluster, "exists", "ff00fe", "--hex", "--json").stdout)["keys"]
    assert shown == {"key": "\\xff\x00\\xfe", "key_hex": "ff00fe", "exists": True}


@pytest.mark.processes
def test_exists_and_delete_report_each_key(cluster: dict[str, Any]) -> None:
    run(cluster, "put", "d1", "1")
    run(cluster, "put", "d2", "2")
    assert run(cluster, "exists", "d1", "d2").exit_code == 0
    assert run(cluster, "exists", "d1", "none").exit_code == 3
    deleted = run(cluster, "delete", "d1", "none", "--json")
    assert deleted.exit_code == 3
    assert [k["deleted"] for k in json.loads(deleted.stdout)["keys"]] == [True, False]
    assert json.loads(run(cluster, "delete", "--prefix", "d", "--json").stdout) == {"deleted": 1}


@pytest.mark.processes
def test_scan_lists_what_has_the_prefix(cluster: dict[str, Any]) -> None:
    for number in range(5):
        run(cluster, "put", f"s:{number}", "x" * number)
    lines = run(cluster, "scan", "--prefix", "s:", "--json").stdout.splitlines()
    assert {(e["key"], e["bytes"]) for e in map(json.loads, lines)} == {
        (f"s:{n}", n) for n in range(5)
    }
    assert len(run(cluster, "scan", "--prefix", "s:", "--limit", "2").stdout.splitlines()) == 2
    values = run(cluster, "scan", "--prefix", "s:4", "--json", "--values").stdout
    assert base64.b64decode(json.loads(values)["value_base64"]) == b"xxxx"


@pytest.mark.processes
def test_doctor_finds_nothing_wrong_with_a_running_cluster(cluster: dict[str, Any]) -> None:
    result = run(cluster, "doctor", "--memory", "1MiB", "--json")
    found = {check["check"]: check for check in json.loads(result.stdout)["checks"]}
    assert result.exit_code == 0, result.output
    assert {found[name]["state"] for name in ("node n1@1", "node n2@1", "ring")} == {"ok"}
    assert "ms" in found["node n1@1"]["found"]


@pytest.mark.processes
def test_doctor_measures_each_path_to_each_node_and_says_which_is_chosen(
    cluster: dict[str, Any],
) -> None:
    result = run(cluster, "doctor", "--memory", "1MiB", "--json")
    paths = json.loads(result.stdout)["paths"]
    found = {(p["node"], p["path"]): p for p in paths}
    assert set(found) >= {(n, p) for n in ("n1@1", "n2@1") for p in ("shm", "tcp")}
    assert {p["path"] for p in paths if p["chosen"]} == {"shm"}
    assert all("mapped" in p["why"] for p in paths if p["chosen"])
    for path in paths:
        assert not path["error"]
        assert path["round_trip_us"] > 0
        assert min(path["get_bytes_per_s"], path["put_bytes_per_s"]) > 0
    scanned = run(cluster, "scan", "--prefix", "p2pkv-doctor", "--json")
    assert scanned.stdout == "", "what was measured with is gone"


@pytest.mark.processes
def test_doctor_measures_ucx_where_nodes_offer_it(
    etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("UCX_TLS", "tcp")
    if not ucx_library.doctor().usable:
        pytest.skip("no UCX here")
    with Cluster(1, etcd=etcd, ucx="on") as cluster:
        where = ["--cluster", cluster.name, "--etcd-endpoints", *etcd.endpoints]
        command = [sys.executable, "-m", "p2pkv.cli", "doctor", "--memory", "1MiB", "--json"]
        said = subprocess.run([*command, *where], capture_output=True, text=True, timeout=60)
    paths = {p["path"]: p for p in json.loads(said.stdout)["paths"]}
    assert set(paths) == {"shm", "tcp", "ucx"}
    assert [name for name, path in paths.items() if path["chosen"]] == ["shm"]
    assert paths["ucx"]["get_bytes_per_s"] > 0


@pytest.mark.processes
def test_doctor_skips_measurements_with_no_measure(cluster: dict[str, Any]) -> None:
    result = run(cluster, "doctor", "--memory", "1MiB", "--no-measure", "--json")
    assert json.loads(result.stdout)["paths"] == []


@pytest.mark.parametrize(
    ("path", "host", "word"),
    [
        ("shm", "here", ""),
        ("ucx", "elsewhere", ""),
        ("tcp", "here", "--ipc=host"),
        ("tcp", "elsewhere", "RDMA"),
        ("zmq", "elsewhere", "firewall"),
    ],
)
def test_doctor_says_what_would_make_a_better_path(
    path: str, host: str, word: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "here")
    check = measure.check_of(
        measure.PathMeasurement(node="n@1", path=path, chosen=True, why="so"), host
    )
    assert word in check.remedy
    assert check.state == ("note" if word else "ok")
    unchosen = measure.check_of(measure.PathMeasurement(node="n@1", path=path, chosen=False), host)
    assert (unchosen.state, unchosen.remedy) == ("ok", "")


@pytest.mark.parametrize(
    ("get", "put", "slower"), [(10, 10, ""), (9.5, 20, ""), (5, 20, "gets"), (20, 5, "puts")]
)
def test_doctor_warns_when_rdma_is_slower_than_tcp(get: float, put: float, slower: str) -> None:
    def way(path: str, get: float, put: float) -> measure.PathMeasurement:
        rates = {"get_bytes_per_s": get * 1e9, "put_bytes_per_s": put * 1e9}
        return measure.PathMeasurement(node="n@1", path=path, chosen=path != "tcp", **rates)

    check = measure.check_of(way("ucx", get, put), "", way("tcp", 10, 10))
    assert check.state == ("note" if slower else "ok")
    assert check.remedy.startswith(slower and f"RDMA is slower than TCP for {slower} (")
    assert " and " not in check.remedy
    assert measure.check_of(way("shm", get, put), "", way("tcp", 10, 10)).state == "ok"


def test_doctor_fails_where_the_chosen_path_does_not_work() -> None:
    broken = measure.PathMeasurement(node="n@1", path="auto", chosen=True, error="gone")
    other = measure.PathMeasurement(node="n@1", path="ucx", chosen=False, error="gone")
    assert [measure.check_of(way, "").state for way in (broken, other)] == ["failed", "note"]
    assert not measure.check_of(broken, socket.gethostname()).remedy


@pytest.mark.processes
def test_forget_requires_confirmation_and_rejects_unknown_nodes(cluster: dict[str, Any]) -> None:
    unknown = run(cluster, "forget", "nobody", "--yes")
    assert (unknown.exit_code, "never registered" in unknown.stderr) == (3, True)
    mistyped = run(cluster, "forget", "n1", "n11", "--yes")
    assert (mistyped.exit_code, "did you mean 'n1'?" in mistyped.stderr) == (3, True)
    unasked = run(cluster, "forget", "n1")
    assert unasked.exit_code == 2
    assert "seems to be alive" in unasked.stderr
    assert "--yes" in unasked.stderr


@pytest.mark.processes
def test_forget_resets_a_dead_nodes_buckets(etcd: EtcdCluster) -> None:
    name = "forgets"
    options = ("--bucket-count", "8", "--reset-after-s", "3600")
    survivor = node(etcd, name, "a", *options)
    try:
        survivor.line()
        wait_for(lambda: owned(etcd, name))  # The shares depend on who comes first.
        victim = node(etcd, name, "b", *options, "--on-stop=keep")  # So `a` does not forget it.
        victim.line()
        wait_for(lambda: owned(etcd, name) == {"a": 5, "b": 3})
        victim.end(signal.SIGKILL)
        where = ["--cluster", name, "--etcd-endpoints", *etcd.endpoints]
        said = json.loads(invoke("forget", "b", "--yes", "--json", *where).stdout)
        assert said == {"node": "b", "boot": 2, "buckets": 3}
        wait_for(lambda: owned(etcd, name) == {"a": 8})
        third = node(etcd, name, "c", *options, "--weight=0")
        third.line()
        third.end(signal.SIGINT)
        both = json.loads(invoke("forget", "b", "c", "--yes", "--json", *where).stdout)
        assert [(row["node"], row["boot"]) for row in both] == [("b", 3), ("c", 2)]
    finally:
        assert survivor.end(signal.SIGINT) == 0


@pytest.mark.processes
def test_bench_prints_rows(cluster: dict[str, Any]) -> None:
    result = run(
        cluster,
        "bench",
        "--sizes",
        "4KiB",
        "--workloads",
        "put,batch_get_into",
        "--batch",
        "8",
        "--seconds",
        "0.1",
        "--json",
    )
    assert result.exit_code == 0, result.output
    rows = json.loads(result.stdout)["rows"]
    assert [r["workload"] for r in rows] == ["put", "batch_get_into"]
    assert set(rows[0]) == {
        "workload",
        "size_bytes",
        "batch",
        "clients",
        "path",
        "ops_per_s",
        "gb_per_s",
        "p50_us",
        "p99_us",
        "errors",
    }
    assert all(r["errors"] == 0 and r["ops_per_s"] > 0 for r in rows)


def test_state_survives_a_round_trip(tmp_path: Path) -> None:
    before = state.LocalState(
        "c", 1, ("http://a:1",), (state.ProcessIdentity("n1", 2, 3, "log"),), True
    )
    assert msgspec.json.decode(msgspec.json.encode(before), type=state.LocalState) == before
