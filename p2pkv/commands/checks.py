"""Implements the checks of this machine, etcd and the cluster for ``p2pkv doctor``."""

from __future__ import annotations

import asyncio
import os
import platform
import resource
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib import metadata
from statistics import median
from urllib.parse import urlsplit

import msgspec

from p2pkv.cluster.etcd.client import EtcdClient
from p2pkv.cluster.etcd.term_files import in_term, take_over_advice, term_of
from p2pkv.cluster.metadata.etcd_view import Keys
from p2pkv.commands.output import size
from p2pkv.config import FLEET_BUCKETS, ClientConfig, EtcdConfig
from p2pkv.errors import ConfigError, DeviceError, P2PKVError
from p2pkv.etcd_server import VERSIONS_THAT_CORRUPT, version_in
from p2pkv.host import SHM_DIRECTORY
from p2pkv.server.monitoring.findings import ERROR, findings, slow_etcd
from p2pkv.server.monitoring.grouping import grouped
from p2pkv.server.monitoring.observation import Buckets, Observation
from p2pkv.server.monitoring.polling import AT_ONCE

ETCD_RECOMMENDED = (3, 6, 14)
FILES_NEEDED = 16384
BUCKETS_PER_NODE_MIN = 4
CONNECT_S = 2.0
LIBRARIES = (
    "pyzmq",
    "msgspec",
    "grpcio",
    "protobuf",
    "xxhash",
    "cffi",
    "typer",
    "rich",
    "h11",
    "prometheus-client",
    "pynacl",
)


class DoctorCheck(msgspec.Struct, frozen=True):
    """The result of one check. ``state`` is "ok", "note" (works, but could be better) or
    "failed"."""

    check: str
    state: str
    found: str
    remedy: str = ""


# -- this machine ---------------------------------------------------------------------------------


def machine(
    memory_bytes: int, *, one_more: bool = False, rdma_devices: tuple[str, ...] = ()
) -> Iterator[DoctorCheck]:
    """Yields the checks of this machine, which need no cluster.

    If ``one_more`` is true, the check fails unless /dev/shm has ``memory_bytes`` free for an
    additional node. Otherwise a shortage is only a note if nodes already run on this host.
    """
    yield _python()
    for library in LIBRARIES:
        yield _library(library)
    yield _uvloop()
    yield _ucx(rdma_devices)
    yield _gpu()
    yield _shared_memory(memory_bytes, one_more)
    yield _locked_memory(memory_bytes)
    yield _huge_pages()
    yield _open_files()


def _python() -> DoctorCheck:
    found = f"{platform.python_implementation()} {platform.python_version()}"
    if platform.python_implementation() == "CPython":
        return DoctorCheck("python", "ok", found)
    return DoctorCheck("python", "note", found, "p2pkv is tested only with CPython")


def _library(name: str) -> DoctorCheck:
    try:
        found = metadata.version(name)
    except metadata.PackageNotFoundError:
        return DoctorCheck(name, "failed", "missing", f"pip install {name}")
    if name == "pyzmq":
        import zmq

        found += f" (libzmq {zmq.zmq_version()})"
    return DoctorCheck(name, "ok", found)


def _uvloop() -> DoctorCheck:
    try:
        return DoctorCheck("uvloop", "ok", metadata.version("uvloop"))
    except metadata.PackageNotFoundError:
        remedy = "pip install uvloop: a node responds faster with it than with asyncio's own loop"
        return DoctorCheck("uvloop", "note", "missing", remedy)


def _ucx(named: tuple[str, ...]) -> DoctorCheck:
    from p2pkv.transport.rdma import ucx_library

    facts = ucx_library.doctor(ucx_library.options_for("ucx", named))
    if not facts.usable:
        remedy = "only RDMA needs UCX; see docs/rdma.md to install it with RDMA support"
        return DoctorCheck("ucx", "note", facts.why_not, remedy)
    transports = sorted({transport.partition("/")[0] for transport in facts.transports})
    found = f"libucp {facts.version} ({facts.source}: {facts.library}), {', '.join(transports)}"
    if facts.rdma:
        devices = ucx_library.devices_of(facts.transports)
        found += f"; RDMA devices in use: {', '.join(devices)}"
        known = {*devices, *(device.partition(":")[0] for device in devices)}
        if unusable := [name for name in named if name not in known]:
            remedy = f"UCX cannot use {', '.join(unusable)} of rdma_devices: see `ibv_devinfo`"
            return DoctorCheck("ucx", "note", found, "; ".join([remedy, *facts.advice]))
        return DoctorCheck("ucx", "ok", found, "; ".join(facts.advice))
    return DoctorCheck(
        "ucx", "note", f"{found}; no RDMA: {facts.rdma_reason}", "; ".join(facts.advice)
    )


def _gpu() -> DoctorCheck:
    from p2pkv.calls.tensors import gpu_arena

    try:
        gpu_arena.trial()
    except ConfigError:
        return DoctorCheck("gpu", "ok", "no NVIDIA driver here")
    except DeviceError as e:
        remedy = (
            "GPU tensors are staged through pinned memory, which costs an extra copy: allow CUDA "
            f"to register memory in {SHM_DIRECTORY} (docs/python.md)"
        )
        return DoctorCheck("gpu", "note", f"shared memory cannot be registered: {e}", remedy)
    return DoctorCheck("gpu", "ok", "CUDA registers shared memory")


def _shared_memory(memory_bytes: int, one_more: bool) -> DoctorCheck:
    usage = os.statvfs(SHM_DIRECTORY)
    free = usage.f_bavail * usage.f_frsize
    found = f"{size(free)} free of {size(usage.f_blocks * usage.f_frsize)}"
    if free >= memory_bytes:
        return DoctorCheck(SHM_DIRECTORY, "ok", found)
    remedy = (
        f"a node with memory_limit_bytes = {size(memory_bytes)} does not fit: lower it, or "
        f"`mount -o remount,size={memory_bytes * 5 // 4} {SHM_DIRECTORY}` (containers: --shm-size)"
    )
    if not one_more and any(name.startswith("p2pkv-") for name in os.listdir(SHM_DIRECTORY)):
        return DoctorCheck(
            SHM_DIRECTORY, "note", found, f"in addition to the nodes on this host, {remedy}"
        )
    return DoctorCheck(SHM_DIRECTORY, "failed", found, remedy)


def _locked_memory(memory_bytes: int) -> DoctorCheck:
    limit, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    if limit == resource.RLIM_INFINITY or limit >= memory_bytes:
        return DoctorCheck("locked memory", "ok", _limit(limit))
    remedy = (
        "only RDMA needs a higher limit: `ulimit -l unlimited`, or LimitMEMLOCK=infinity in the "
        "systemd unit"
    )
    return DoctorCheck("locked memory", "note", _limit(limit), remedy)


def _limit(number: int) -> str:
    return "unlimited" if number == resource.RLIM_INFINITY else size(number)


def _huge_pages() -> DoctorCheck:
    from p2pkv.store.arena import FOR_HUGE_PAGES, gets_huge_pages

    if gets_huge_pages():
        return DoctorCheck("huge pages", "ok", "available for shared memory")
    remedy = f"engines map a node's memory much faster after {FOR_HUGE_PAGES}"
    return DoctorCheck("huge pages", "note", "off for shared memory", remedy)


def _open_files() -> DoctorCheck:
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    found = str(limit) if limit != resource.RLIM_INFINITY else "unlimited"
    if limit == resource.RLIM_INFINITY or limit >= FILES_NEEDED:
        return DoctorCheck("open files", "ok", found)
    remedy = (
        f"each session needs file descriptors: set `ulimit -n {FILES_NEEDED}` or "
        f"LimitNOFILE={FILES_NEEDED} for the default sessions_max"
    )
    return DoctorCheck("open files", "note", found, remedy)


# -- the cluster ----------------------------------------------------------------------------------


def etcd(config: ClientConfig) -> Iterator[DoctorCheck]:
    """Yields a check of each etcd endpoint."""
    if config.etcd is not None:
        for endpoint in in_term(config.etcd, term_of(config.etcd)).endpoints:
            yield asyncio.run(_etcd(config.etcd, endpoint, config.cluster))


async def _etcd(config: EtcdConfig, endpoint: str, cluster: str) -> DoctorCheck:

    name = f"etcd {endpoint}"
    try:
        only = msgspec.structs.replace(config, endpoints=(endpoint,))
        async with EtcdClient(only, patient=False) as client:
            version = (await client.status()).version
            took_s = median([await _time_read(client, Keys(cluster).meta) for _ in range(3)])
    except P2PKVError as e:
        remedies = "start etcd, or correct --etcd-endpoints", take_over_advice(config)
        return DoctorCheck(name, "failed", str(e), "; ".join(filter(None, remedies)))
    found = f"version {version}, {took_s * 1e3:.1f} ms"
    remedy = "; ".join(filter(None, [*map(str, slow_etcd(took_s)), etcd_advice(version)]))
    return DoctorCheck(name, "note" if remedy else "ok", found, remedy)


async def _time_read(client: EtcdClient, key: bytes) -> float:
    """Returns the latency of one etcd read, in seconds.

    Like a failover's transaction, the read needs etcd's leader and a quorum.
    """
    started = time.perf_counter()
    await client.get(key)
    return time.perf_counter() - started


def etcd_advice(version: str) -> str:
    """Returns upgrade advice for this version of etcd, or "" if the version is fine."""
    numbers = version_in(version)
    if not numbers:
        return "unrecognized etcd version; 3.6.14 or later is recommended"
    if numbers in VERSIONS_THAT_CORRUPT:
        return "3.5.0 to 3.5.2 can corrupt their data when killed: use 3.6.14 or later"
    if numbers < ETCD_RECOMMENDED:
        return (
            "3.6.14 or later is recommended: before 3.6.9, 3.5.28 and 3.4.42 a paused member can "
            "return stale reads (etcd issue 20418)"
        )
    return ""


def cluster(seen: Observation) -> Iterator[DoctorCheck]:
    """Yields checks of the nodes and the ring, then the health findings with their remedies."""
    if seen.etcd_url and not seen.etcd_error:
        yield DoctorCheck("host of etcd", "ok", seen.etcd_host)
    for who, response in seen.nodes.items():
        found = "responding" if response.stats else response.reason
        if response.round_trip_us:
            found = f"{response.round_trip_us / 1e3:.1f} ms"
        found += {"accept": ", accepts TLS", "true": ", requires TLS"}.get(
            response.label("encrypt"), ""
        )
        state = "ok" if response.label("serving") == "true" else "failed"
        if response.label("serving") == "false":
            found += ", but it is fenced"
        yield DoctorCheck(f"node {who}", state, f"{seen.places[who]}, {found}")
    if seen.view is not None:
        records = [r for n, r in seen.view.nodes.items() if f"{n}@{r.boot}" in seen.answering]
        with ThreadPoolExecutor(AT_ONCE) as threads:
            yield from filter(None, threads.map(_data_port, [r.data[0] for r in records if r.data]))
        yield _ring(seen.buckets)
        yield from bucket_count(seen.buckets.total, len(seen.view.nodes))
    for finding in grouped(findings(seen), seen):
        state = "failed" if finding.level == ERROR else "note"
        yield DoctorCheck(finding.topic, state, finding.message, finding.remedy)


def _data_port(endpoint: str) -> DoctorCheck | None:
    try:
        place = urlsplit(endpoint)
        socket.create_connection((place.hostname, place.port or 0), CONNECT_S).close()
    except (OSError, ValueError) as e:
        remedy = "open `data_port` in the firewalls; until then, values use a slower transport"
        return DoctorCheck("reach", "note", f"{endpoint} is unreachable from here: {e}", remedy)
    return None


def _ring(buckets: Buckets) -> DoctorCheck:
    found = (
        f"{buckets.total} buckets, {buckets.moving} moving, {buckets.without_owner} without "
        f"owner, {buckets.lost_owner} whose owner is gone"
    )
    return DoctorCheck(
        "ring", "failed" if buckets.without_owner + buckets.lost_owner else "ok", found
    )


def bucket_count(buckets: int, nodes: int) -> Iterator[DoctorCheck]:
    """Yields a note if there are too few buckets to balance the nodes' load.

    The threshold is lenient, because the bucket count can be changed only by creating a new
    cluster.
    """
    if nodes > 4 and 0 < buckets < min(FLEET_BUCKETS, BUCKETS_PER_NODE_MIN * nodes):
        found = f"{buckets} for {nodes} nodes: too few to balance their load"
        remedy = f"create the next cluster with bucket_count = {FLEET_BUCKETS}"
        yield DoctorCheck("buckets", "note", found, remedy)
