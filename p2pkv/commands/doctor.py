"""``p2pkv doctor`` checks that this machine and its cluster are ready to serve."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from msgspec.structs import replace

from p2pkv.commands.output import (
    FAILED,
    USAGE,
    Failure,
    print_json,
    print_line,
    print_table,
    progress,
)
from p2pkv.commands.parameters import CONNECTION, Json, is_given, with_parameters
from p2pkv.commands.secret_files import warn_if_twin_differs
from p2pkv.config import ClientConfig, GiB, NodeConfig, default, load, parse_size
from p2pkv.errors import ClusterMismatch, P2PKVError
from p2pkv.server.monitoring.formatting import LISTED_MAX, ROWS_MAX

if TYPE_CHECKING:
    from p2pkv.commands.checks import DoctorCheck
    from p2pkv.commands.measure import PathMeasurement
    from p2pkv.protocol.wire import Welcome

NODE_MEMORY = f"{default(NodeConfig, 'memory_limit_bytes') / GiB:g}GiB"
_OF_GPUS = "GPUs"


@with_parameters(CONNECTION, dict)
def doctor(
    given: dict[str, Any],
    *,
    context: typer.Context,
    memory: Annotated[
        str,
        typer.Option(
            metavar="SIZE",
            help="Check that one more node with this much memory fits on this host. Without this "
            "option, memory_limit_bytes from the environment or the file is checked.",
        ),
    ] = NODE_MEMORY,
    measure: Annotated[
        bool, typer.Option(help="Measure each transport to up to 8 nodes, with 16 MiB of values.")
    ] = True,
    gpu: Annotated[
        bool,
        typer.Option("--gpu", help="Check and time the GPUs instead.", rich_help_panel=_OF_GPUS),
    ] = False,
    report: Annotated[
        str,
        typer.Option(
            metavar="FILE", help="Write the report to this file.", rich_help_panel=_OF_GPUS
        ),
    ] = "p2pkv-gpu-report.json",
    largest: Annotated[
        str,
        typer.Option(
            metavar="SIZE", help="The largest transfer. Default: 1GiB.", rich_help_panel=_OF_GPUS
        ),
    ] = "",
    as_json: Json = False,
) -> None:
    """Check this machine, etcd and the nodes, and show how to fix each problem.

    The command measures the bandwidth and round trip over shared memory, TCP and UCX, where these
    are available, and reports which transport clients on this host choose and why. It measures up
    to 8 nodes: the local nodes and a random sample of the others. It writes 16 MiB of temporary
    values to each node, which may evict other values. Exits with code 1 if a check failed. With a
    tenant key, the etcd and ring checks are skipped.

    With --json: {"checks": [{"check", "state", "found", "remedy"}], "paths": [{"node", "path",
    "chosen", "why", "round_trip_us", "get_bytes_per_s", "put_bytes_per_s", "error"}], "failed"}. A
    state is "ok", "note" (it works, but could be better) or "failed".

    With --gpu it starts its own node and etcd, checks and times all visible GPUs concurrently, and
    writes one report. That needs torch or cupy. Allow three minutes. With --gpu and --seeds it
    checks GPUDirect RDMA with that cluster instead, into which each GPU puts up to 500 MiB. --json
    prints the report: {"right", "complete", "failed", "slow", "rows": [{"check", "bytes", "right",
    "slow", "each", ...}], ...}.
    """
    if gpu:
        raise typer.Exit(_check_gpus(given, Path(report), largest, as_json))
    if any(is_given(context, name) for name in ("report", "largest")):
        raise Failure("--report and --largest need --gpu", USAGE)

    from p2pkv.commands import as_tenant, survey
    from p2pkv.commands import checks as look
    from p2pkv.commands.connection import client_config
    from p2pkv.commands.engine_checks import engines
    from p2pkv.commands.shm_checks import shared_memory_checks, welcomes_of

    config = client_config(given)
    if one_more := is_given(context, "memory"):
        memory_bytes = parse_size(memory, "memory")
    else:
        memory_bytes = load(NodeConfig, {}, given["config"]).memory_limit_bytes
    with progress("checking"):
        machine = look.machine(memory_bytes, one_more=one_more, rdma_devices=config.rdma_devices)
        checks = [*machine, *engines()]
        if tenant := survey.tenant_of(config):
            seeds = _check_as_tenant(config, tenant, checks)
            measure = measure and not as_tenant.is_read_only(config)
        else:
            checks += look.etcd(config)
            seeds = _check_cluster(config, checks)
        welcomes = welcomes_of(config, seeds)
        checks += shared_memory_checks(config, welcomes)
        paths = _measure(config, seeds, welcomes, checks) if measure and seeds else []
    failed = sum(check.state == "failed" for check in checks)
    if as_json:
        print_json({"checks": checks, "paths": paths, "failed": failed})
    else:
        _print_checks(checks)
    if failed:
        raise typer.Exit(FAILED)


def _check_gpus(given: dict[str, Any], report: Path, largest: str, as_json: bool) -> int:
    from p2pkv.commands.connection import client_config
    from p2pkv.commands.gpu import plan
    from p2pkv.commands.gpu.run import check_gpus

    size = parse_size(largest or "1GiB", "largest")
    if size < 1:
        raise Failure(f"largest = {largest!r}: must be at least 1", USAGE)
    if given["seeds"]:
        client_config(given)  # A wrong option is rejected before anything starts.
    elif given["etcd_endpoints"]:
        raise Failure("--gpu starts its own etcd; specify a cluster's nodes with --seeds", USAGE)
    setup = plan.GpuSetup(largest=size, connection=given if given["seeds"] else None)
    return check_gpus(setup, report, as_json=as_json)


def _check_cluster(config: ClientConfig, checks: list[DoctorCheck]) -> tuple[str, ...]:
    """Appends the cluster's checks to ``checks``. Returns the responsive nodes' endpoints."""
    from p2pkv.commands import survey
    from p2pkv.commands.checks import DoctorCheck, cluster

    warn_if_twin_differs(config.key_file or "")
    try:
        seen = survey.observe(config)
    except ClusterMismatch as e:
        checks.append(DoctorCheck("key", "failed", str(e)))
        return ()
    except (Failure, P2PKVError) as e:
        remedy = "start nodes (`p2pkv node`, or `p2pkv up` to try)"
        checks.append(DoctorCheck("nodes", "failed", str(e), remedy))
        return ()
    checks += cluster(seen)
    return tuple(seen.places[who] for who in seen.answering)


def _check_as_tenant(
    config: ClientConfig, tenant: str, checks: list[DoctorCheck]
) -> tuple[str, ...]:
    """Like ``_check_cluster``, but uses only the information available to a tenant."""
    from p2pkv.commands import as_tenant
    from p2pkv.commands.checks import DoctorCheck

    try:
        seen = as_tenant.observe(config)
    except P2PKVError as e:
        name = "key" if isinstance(e, ClusterMismatch) else "nodes"
        checks.append(DoctorCheck(name, "failed", str(e)))
        return ()
    remedy = "checking etcd, the ring and the health of the nodes needs the cluster's key"
    checks.append(DoctorCheck("key", "note", f"accepted as the key of tenant {tenant!r}", remedy))
    for who, endpoint in seen.endpoints.items():
        state = seen.state_of(who)
        found = f"{endpoint}, {state}"
        checks.append(DoctorCheck(f"node {who}", "ok" if state == "serving" else "failed", found))
    return tuple(endpoint for who, endpoint in seen.endpoints.items() if who in seen.stats)


def _measure(
    config: ClientConfig, seeds: tuple[str, ...], welcomes: list[Welcome], checks: list[DoctorCheck]
) -> list[PathMeasurement]:
    """Measures each transport to a sample of the nodes, and returns the measurements.

    Also appends one check per measurement to ``checks``.
    """
    from p2pkv.client import Client
    from p2pkv.commands import measure
    from p2pkv.commands.checks import DoctorCheck

    config = replace(config, etcd=None, seeds=seeds[: measure.NODES_MAX])
    nodes = measure.sample(welcomes)
    if 0 < len(nodes) < len(seeds):
        found = f"{len(nodes)} of {len(seeds)} nodes were measured; each run takes a new sample"
        checks.append(DoctorCheck("paths", "ok", found))
    try:
        with Client.from_config(config) as kv:
            hosts = {
                str(s.member): s.labels.get("host", "") for s in kv.stats(nodes=nodes).values()
            }
        paths = measure.ways(config, nodes)
    except P2PKVError as e:
        remedy = "measuring needs working reads and writes: see the checks above"
        checks.append(DoctorCheck("paths", "failed", str(e), remedy))
        return []
    by_tcp = {way.node: way for way in paths if way.path == "tcp"}
    checks += [
        measure.check_of(way, hosts.get(way.node, ""), by_tcp.get(way.node)) for way in paths
    ]
    return paths


def _shortened(checks: list[DoctorCheck]) -> list[DoctorCheck]:
    """Truncates each large group of checks with the same kind and state, adding an "N more" row."""
    kinds = [(check.check.partition(" ")[0], check.state) for check in checks]
    totals, passed, kept = Counter(kinds), Counter[tuple[str, str]](), []
    for kind, check in zip(kinds, checks, strict=True):
        passed[kind] += 1
        if totals[kind] <= ROWS_MAX or passed[kind] <= LISTED_MAX:
            kept.append(check)
        elif passed[kind] == totals[kind]:
            found = f"{totals[kind] - LISTED_MAX} more, which --json lists"
            kept.append(replace(check, check=f"{kind[0]} ...", found=found, remedy=""))
    return kept


def _print_checks(checks: list[DoctorCheck]) -> None:
    checks = _shortened(checks)
    rows = [(check.check, check.state, check.found) for check in checks]
    print_table("", ("check", "state", "found"), rows, prose="found")
    for check in checks:
        if check.remedy:
            print_line(f"{check.check}: {check.remedy}")
