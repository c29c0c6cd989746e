"""``p2pkv up`` and ``p2pkv down`` start and stop a trial cluster on this machine."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from typing import Annotated

import typer

from p2pkv.commands import shared_trial
from p2pkv.commands.local_cluster import (
    DISK_STOP_TIMEOUT_S,
    READY_TIMEOUT_S,
    LocalCluster,
    free_memory_of_killed_nodes,
    tail,
)
from p2pkv.commands.local_disks import NODES_MAX
from p2pkv.commands.output import FAILED, MISS, OK, USAGE, Failure, print_json, progress, say, size
from p2pkv.commands.parameters import File, Json, LocalName, is_given, whole
from p2pkv.config import (
    DEFAULT_CLUSTER,
    JOINED,
    TRIAL_MEMORY,
    ClientConfig,
    NodeConfig,
    config_sources,
    default,
    default_copies,
    load,
)
from p2pkv.host import SHM_DIRECTORY, local_state
from p2pkv.host.processes import python_command

CHECK_INTERVAL_S = 0.2
DETACH_TIMEOUT_S = 10 * READY_TIMEOUT_S
DOWN_TIMEOUT_S = DISK_STOP_TIMEOUT_S + 20
_BUCKET_COUNT = str(default(NodeConfig, "bucket_count"))
_BLOCK_METRICS = ("disk_blocks", "disk_dormant_blocks")

_CONNECT = """\
{nodes_serve} cluster {cluster!r}, with replication_factor = {copies}.

  etcd endpoints: {endpoints}
  status page:    {page}
  logs:           {logs}{disks}

  import p2pkv
  with p2pkv.Client(etcd_endpoints={endpoints_list!r}, cluster={cluster!r}{key}) as kv:
      kv.put("greeting", b"hello")
      print(kv.get("greeting"))

On this machine, engines, clients and commands such as `p2pkv status{option}` need no endpoints.
"""


def up(
    context: typer.Context,
    *,
    nodes: Annotated[str, typer.Option(metavar="N", help="The number of nodes, 1 to 64.")] = "3",
    memory: Annotated[
        str, typer.Option(metavar="SIZE", help="Memory of each node.")
    ] = TRIAL_MEMORY,
    bucket_count: Annotated[
        str, typer.Option(metavar="N", help="The number of buckets, a power of two.")
    ] = _BUCKET_COUNT,
    replicas: Annotated[
        str,
        typer.Option(
            "--replicas",
            "--replication-factor",
            metavar="N",
            help="The number of copies of each value. Default: 2, or 1 with one node.",
        ),
    ] = "",
    disk_path: Annotated[
        str | None,
        typer.Option(
            metavar="DIRECTORY,...",
            help="Give each node a disk tier in a subdirectory. The next `up` reuses the blocks.",
        ),
    ] = None,
    disk_limit: Annotated[
        str | None, typer.Option(metavar="SIZE", help="Disk space of each node.")
    ] = None,
    disk_wipe: Annotated[
        bool, typer.Option("--disk-wipe", help="Erase blocks that this cluster cannot use.")
    ] = False,
    cluster: LocalName = None,
    etcd: Annotated[
        str | None,
        typer.Option(
            metavar="URL,...",
            help="Use this running etcd instead of starting one.",
        ),
    ] = None,
    share: Annotated[
        bool,
        typer.Option(
            "--share", help="Create a key, and the settings for sudo, containers and Prometheus."
        ),
    ] = False,
    file: File = None,
    detach: Annotated[
        bool, typer.Option("--detach", help="Run in the background until `p2pkv down`.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Run a trial cluster of etcd and some nodes on this machine.

    The command prints how to connect when the cluster is ready, and reports any process that dies.
    By default each value has two copies, so you can kill any one node. Ctrl-C or SIGTERM stops
    everything, and only the values on a disk are kept.

    The nodes take their other settings from P2PKV_ variables and --config. The etcd program is
    $P2PKV_ETCD if that is set. Otherwise it is a suitable version on PATH, or the one that
    p2pkv's extra `etcd` installs.

    With --json: {"event": "ready", "cluster", "etcd_endpoints", "logs", "http": [URL, ...],
    "processes": [{"name", "pid", "started", "log"}]}. With disks it also has "disk_blocks", and
    with --share the folder "shared".
    """
    count = whole("nodes", nodes, 1, NODES_MAX)
    flags = {
        "cluster": cluster,
        "memory_limit_bytes": memory if is_given(context, "memory") else None,
        "bucket_count": bucket_count if is_given(context, "bucket_count") else None,
        "replication_factor": replicas or None,
        "etcd.endpoints": etcd,
        "disk_path": disk_path,
        "disk_limit": disk_limit,
        "disk_wipe": disk_wipe or None,
    }
    defaults = {
        "node_id": "n1",
        "memory_limit_bytes": TRIAL_MEMORY,
        "replication_factor": default_copies(count),
        "swim.preset": "local",
        "prefault": True,  # A GPU copies directly only from memory that is allocated.
    }
    config = load(NodeConfig, flags, file, defaults=defaults)
    _check_fit(config, count)
    _refuse_second(config.cluster)
    local = LocalCluster(config, count, own_etcd=etcd is None, is_shared=share)
    if local.disks and (loss := local.disks.check()):
        say(loss)
    for sentence in local.unused_settings(load(ClientConfig, {}, file)):
        say(sentence)
    if detach:
        _detach(local, file, as_json)
    else:
        _run(local, as_json)


def _check_fit(config: NodeConfig, nodes: int) -> None:
    if config.replication_factor > nodes:
        setting = config_sources.described(config, "replication_factor")
        raise Failure(f"{setting}: --replicas must be at most --nodes, which is {nodes}", USAGE)
    if not config.weight:
        setting = config_sources.described(config, "weight")
        raise Failure(f"{setting}: must be above 0, or none of these nodes accepts a bucket", USAGE)
    free = shutil.disk_usage(SHM_DIRECTORY).free
    if config.memory_limit_bytes * nodes > free:
        raise Failure(
            f"{config_sources.described(config, 'memory_limit_bytes')}: --memory must be at most "
            f"{size(free // nodes)} for each of {nodes} nodes, since {SHM_DIRECTORY} has "
            f"{size(free)} free (in a container, raise --shm-size)",
            USAGE,
        )


def _refuse_second(cluster: str) -> None:
    running = local_state.running(cluster)
    if running is not None:
        raise Failure(
            f"cluster {cluster!r} is already running here (process {running.pid}); stop it with "
            f"`p2pkv down{_option(cluster)}`, or choose another --cluster"
        )
    if local_state.left_behind(cluster):
        raise Failure(
            f"processes of an earlier cluster {cluster!r} are still running; stop them with "
            f"`p2pkv down{_option(cluster)}`"
        )


def _option(cluster: str) -> str:
    return "" if cluster == DEFAULT_CLUSTER else f" --cluster {cluster}"


# -- in the foreground ----------------------------------------------------------------------------


def _run(local: LocalCluster, as_json: bool) -> None:
    name = local.cluster
    lock = local_state.Lock.take(name)
    if lock is None:
        _refuse_second(name)
        raise Failure(f"cluster {name!r} is being started here by another process")
    stopped = _catch_signals()
    try:
        with progress("starting etcd and the nodes"):
            local.start()
            ready = local.wait_ready(stopped)
        if ready:
            _announce(local, as_json)
            code = _watch(local, stopped)
        else:
            code = OK
    finally:
        local.stop()
        lock.release()
    say("stopped")
    raise typer.Exit(code)


def _catch_signals() -> Callable[[], bool]:
    """Returns a function that reports whether SIGINT or SIGTERM has arrived.

    ``threading.Event`` could deadlock here, because the signal handler may interrupt code that
    holds the event's lock.
    """
    caught: list[int] = []
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda came, _: caught.append(came))
    return lambda: bool(caught)


def _announce(local: LocalCluster, as_json: bool) -> None:
    name = local.cluster
    logs = local_state.directory(name)
    running = local_state.read(name)
    endpoints = running.endpoints if running else local.endpoints
    responses = local.query_nodes()
    http = [url for response in responses if (url := response.label("http"))]
    blocks = int(sum(response.metric(kind) for response in responses for kind in _BLOCK_METRICS))
    paths = ", ".join(local.config.disk_path)
    if as_json:
        ready: dict[str, object] = {
            "event": "ready",
            "cluster": name,
            "etcd_endpoints": endpoints,
            "logs": str(logs),
            "http": http,
            "processes": running.processes if running else (),
        }
        if paths:
            ready["disk_blocks"] = blocks
        if local.is_shared:
            ready["shared"] = str(shared_trial.folder_of(name))
        print_json(ready)
        return
    disks = f"\n  disks:          {paths} ({blocks:,} blocks and copies found)" if paths else ""
    print(
        _CONNECT.format(
            nodes_serve="1 node serves" if local.count == 1 else f"{local.count} nodes serve",
            copies=local.config.replication_factor,
            cluster=name,
            endpoints=",".join(endpoints),
            endpoints_list=list(endpoints),
            page=http[0] if http else "off",
            logs=logs,
            disks=disks,
            option=_option(name),
            key=f", key_file={running.key_file!r}" if running and running.key_file else "",
        ),
        flush=True,
    )
    if local.is_shared:
        print(shared_trial.instructions(name), flush=True)


def _watch(local: LocalCluster, stopped: Callable[[], bool]) -> int:
    """Reports processes that die, until stopped or no node is left. Returns the exit code."""
    while not stopped():
        for sentence in local.deaths():
            say(sentence)
        if not local.anything_left:
            say("no node is left")
            logs = ", ".join(str(node.log) for node in local.nodes[:3])
            local_state.note_failure(local.cluster, f"no node was left: see {logs}")
            return FAILED
        time.sleep(CHECK_INTERVAL_S)
    return FAILED if local.failed else OK


# -- in the background ----------------------------------------------------------------------------


def _detach(local: LocalCluster, file: str | None, as_json: bool) -> None:
    """Reruns ``p2pkv up`` as a detached background process, and waits until the cluster is
    ready."""
    name = local.cluster
    log = local_state.directory(name) / "up.log"
    config = local.config
    command = [*python_command("p2pkv.cli"), "up", f"--cluster={name}"]
    command += [f"--nodes={local.count}", f"--memory={config.memory_limit_bytes}"]
    command += [f"--bucket-count={config.bucket_count}", f"--replicas={config.replication_factor}"]
    if local.endpoints:
        command += [f"--etcd={','.join(local.endpoints)}"]
    if config.disk_path:
        command += [
            f"--disk-path={','.join(config.disk_path)}",
            f"--disk-limit={config.disk_limit}",
        ]
        if config.disk_wipe:
            command += ["--disk-wipe"]
    if local.is_shared:
        command += ["--share"]
    if file is not None:
        command += [f"--config={file}"]
    with local_state.create(name, log.name, "wb") as output:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )

    def ready() -> bool:
        found = local_state.read(name)
        if process.poll() is not None:
            raise Failure(f"could not start; the end of {log}:\n{tail(log)}", process.returncode)
        return found is not None and found.pid == process.pid and found.ready

    with progress("starting etcd and the nodes"):
        if not _wait(ready, DETACH_TIMEOUT_S):
            process.terminate()
            raise Failure(f"not ready after {DETACH_TIMEOUT_S:.0f} s; see {log}")
    _announce(local, as_json)
    if not as_json:
        print(
            f"It runs in the background (process {process.pid}); `p2pkv down{_option(name)}` "
            "stops it."
        )


def down(
    *,
    cluster: LocalName = None,
    file: File = None,
    as_json: Json = False,
) -> None:
    """Stop the cluster that `p2pkv up` has started on this machine.

    It frees the nodes' memory, and leaves their disks for the next `up`. It also cleans up after an
    `up` that was killed. Exits with code 3 if no such cluster runs here.

    With --json: {"cluster", "stopped"}.
    """
    name = cluster
    if name is None:
        config = load(ClientConfig, {}, file)
        is_joined = config_sources.origins(config).get("cluster") == JOINED
        name = DEFAULT_CLUSTER if is_joined else config.cluster
    if local_state.failure(name):
        local_state.note_failure(name, "")
    running = local_state.running(name)
    if running is not None:
        os.kill(running.pid, signal.SIGTERM)
        with progress(f"stopping cluster {name!r}"):
            if not _wait(lambda: local_state.running(name) is None, DOWN_TIMEOUT_S):
                raise Failure(f"process {running.pid} has not stopped after {DOWN_TIMEOUT_S:.0f} s")
        ended = [p.name for p in running.processes]
    else:
        ended = _end_left_behind(name)
        free_memory_of_killed_nodes()
        if not ended:
            others = ", ".join(local_state.clusters())
            suggestion = f"; running clusters: {others}" if others else ""
            raise Failure(f"no cluster {name!r} runs here{suggestion}", MISS)
    if as_json:
        print_json({"cluster": name, "stopped": ended})
    else:
        print(f"cluster {name!r} stopped: {', '.join(ended)}")


def _end_left_behind(cluster: str) -> list[str]:
    processes = local_state.left_behind(cluster)
    for process in processes:
        os.kill(process.pid, signal.SIGINT)
    if not _wait(lambda: not any(p.alive for p in processes), 10):
        for process in processes:
            if process.alive:
                os.kill(process.pid, signal.SIGKILL)
    shared_trial.withdraw(cluster)
    local_state.remove(cluster)
    return [p.name for p in processes]


def _wait(condition: Callable[[], bool], timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        if condition():
            return True
        time.sleep(0.05)
    return condition()
