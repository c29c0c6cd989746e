"""Configuration: frozen structs, units in the names, limits in the types.

A value is taken from, in this order: an argument or a command's option, the environment
(``P2PKV_<FIELD>``), the TOML file that ``P2PKV_CONFIG`` names, the default. So it is for
``NodeConfig()``, ``ClientConfig()`` and ``CacheConfig()`` in a program, for clients, commands and
engines; one file and one environment serve them all. Where nobody says which etcd, it is that of
the cluster which ``p2pkv up`` runs here. A wrong value raises ConfigError, which names the field,
the value, what is allowed, and where the value is from.
"""

from __future__ import annotations

import ipaddress
import os
import re
import socket
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Annotated, Any, TypeVar

import msgspec
from msgspec import Meta as Limit

from p2pkv import types
from p2pkv.errors import ConfigError
from p2pkv.host import local_state
from p2pkv.settings import config_sources, config_syntax
from p2pkv.settings.config_sources import GivenValue, Source, refusal
from p2pkv.types import BATCH_KEYS_MAX, KEY_BYTES_MAX, BucketCount, Copies

KiB, MiB, GiB = 1 << 10, 1 << 20, 1 << 30

Name = Annotated[str, Limit(pattern=f"^{types.NAME}$")]
Positive = Annotated[float, Limit(gt=0, lt=1e6)]
"""Seconds; under 12 days, so that a deadline is always a number of nanoseconds."""
Duration = Annotated[float, Limit(ge=0, lt=1e6)]
Few = Annotated[int, Limit(ge=0, le=64)]
Bytes = Annotated[int, Limit(ge=0)]
Policy = Annotated[str, Limit(pattern=r"^(always|remote|demand|never)\Z")]
Port = Annotated[int, Limit(ge=0, le=65535)]

DEFAULT_CLUSTER = "default"
FILE_VARIABLE = "P2PKV_CONFIG"
ETCD_SCHEMES = ("http", "https")
PORTS = ("control_port", "data_port", "gossip_port", "replication_port")
TRIAL_MEMORY = "256MiB"
"""Of a node that is for trying things."""
BY_DEFAULT = "the default"
RUNS_HERE = "the cluster that `p2pkv up` runs here"
"""Where the address of etcd is from if nobody gave one."""


def default_copies(nodes: int) -> int:
    """The replication_factor of a cluster that is created with so many nodes at once: by
    ``p2pkv up``, or by its first node."""
    return min(nodes, 2)


class _Composed(msgspec.StructMeta):
    """What a program does not give comes from the environment, a file, the default."""

    def __call__(cls, /, **given: Any) -> Any:
        kind: type[Any] = cls
        return load(kind, given)


class Configuration(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True,
                    dict=True, metaclass=_Composed):  # fmt: skip
    """``config_sources.origins`` tells where its values are from."""


class Limits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Limits of the protocol, enforced by both sides before anything is allocated."""

    key_bytes_max: Annotated[int, Limit(ge=1, le=KEY_BYTES_MAX)] = KEY_BYTES_MAX
    """The longest key."""
    value_bytes_max: Annotated[int, Limit(ge=1)] = 1 * GiB
    """The largest value."""
    batch_keys_max: Annotated[int, Limit(ge=1, le=BATCH_KEYS_MAX)] = 16384
    """Keys in one message; a larger batch of the caller's goes out as several."""
    head_bytes_max: Annotated[int, Limit(ge=4 * KiB)] = 32 * MiB
    """The MessagePack part of a message: at least ``(key_bytes_max + 16)`` for each key of
    batch_keys_max and scan_keys_max."""
    message_bytes_max: Annotated[int, Limit(ge=1 * MiB)] = 64 * MiB
    """Value bytes in one message; a larger value goes in pieces (alloc, write, commit)."""
    inflight_max: Annotated[int, Limit(ge=1, le=4096)] = 64
    """Requests that one session may have under way (its credit)."""
    scan_keys_max: Annotated[int, Limit(ge=1, le=BATCH_KEYS_MAX)] = 4096
    """Keys in one answer of a scan."""

    def __post_init__(self) -> None:
        keys = max(self.batch_keys_max, self.scan_keys_max)
        needed = keys * (self.key_bytes_max + 16)
        if self.head_bytes_max < needed:
            raise _error(
                "limits.head_bytes_max",
                self.head_bytes_max,
                f"{needed} or more, for {keys} keys of {self.key_bytes_max} bytes",
            )


class EtcdConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How to reach etcd."""

    endpoints: tuple[str, ...] = ("http://127.0.0.1:2379",)
    """Members of the etcd cluster; if one does not answer, or refuses, the next is asked."""
    ca_file: str = ""
    """PEM file of the authority that signed the servers' certificates. This file and the next two
    may be renewed at any time: they are read again when etcd cannot be reached."""
    cert_file: str = ""
    """PEM file of our own certificate, if etcd asks for one; with ``key_file``."""
    key_file: str = ""
    """PEM file of that certificate's key."""
    user: str = ""
    """With ``password``, if etcd has authentication switched on."""
    password: str = ""
    """Give it by environment or file: everybody can read a command line."""
    attempt_timeout_s: Positive = 1.0
    """One try at one endpoint; then the next endpoint is asked."""
    total_timeout_s: Positive = 8.0
    """After this long, over all tries, an operation gives up."""
    session_ttl_s: Annotated[int, Limit(ge=2, le=3600)] = 5
    """A node that is silent for so long is taken off the list of nodes."""

    def __repr__(self) -> str:
        values = (
            f"{n}={config_sources.shown(n, getattr(self, n))}" for n in self.__struct_fields__
        )
        return f"EtcdConfig({', '.join(values)})"


class SwimConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How nodes find out who is alive (SWIM with Lifeguard). 0: as ``preset`` says.

    N is the number of members. ``resolved`` has the values of the preset in place of the zeros.
    """

    preset: Annotated[str, Limit(pattern=r"^(local|lan|wan)\Z")] = "lan"
    """``local``, ``lan`` or ``wan``; the same on all nodes."""
    probe_interval_s: Duration = 0
    """Between two probes of one member each. local 0.1, lan 1, wan 5."""
    probe_timeout_s: Duration = 0
    """For a direct answer; then others are asked to probe, up to the end of the interval.
    local 0.05, lan 0.5, wan 3."""
    indirect_probes: Few = 0
    """Members that are asked to probe one that did not answer. 3."""
    gossip_interval_s: Duration = 0
    """Between two rounds of passing rumors on, while there are any. local 0.02, lan 0.2,
    wan 0.5."""
    gossip_nodes: Few = 0
    """Members that a round goes to. local and lan 3, wan 4."""
    push_pull_interval_s: Duration = 0
    """Between two exchanges of all states with one member; times ``1 + ceil(log2(N / 32))`` beyond
    32 members. local 5, lan 30, wan 60."""
    retransmit_mult: Few = 0
    """A rumor is passed on ``retransmit_mult * ceil(log10(N + 1))`` times. 4."""
    suspicion_mult: Few = 0
    """A suspect has ``suspicion_mult * max(1, log10(N)) * probe_interval_s`` to refute, once two
    others suspect it too. local 2, lan 4, wan 6."""
    suspicion_max_mult: Few = 0
    """A suspect has so many times as long while only one accuses it. 6."""
    awareness_max: Few = 0
    """A node that has reason to doubt itself waits up to this many times longer, plus one. 8."""
    dead_keep_s: Duration = 0
    """How long a member that died or left is remembered. local 5, lan 30, wan 60."""

    def __post_init__(self) -> None:
        real = {name: getattr(self, name) or value for name, value in self._preset().items()}
        if real["probe_timeout_s"] >= real["probe_interval_s"]:
            limit = f"less than probe_interval_s = {real['probe_interval_s']}"
            raise _error("swim.probe_timeout_s", real["probe_timeout_s"], limit)

    def resolved(self) -> SwimConfig:
        """With a value in each field."""
        real = {name: getattr(self, name) or value for name, value in self._preset().items()}
        return SwimConfig(preset=self.preset, **real)

    def _preset(self) -> dict[str, Any]:
        return {name: value[_PRESETS.index(self.preset)] for name, value in _SWIM.items()}


_PRESETS = ("local", "lan", "wan")
_SWIM: dict[str, tuple[Any, Any, Any]] = {
    "probe_interval_s": (0.1, 1.0, 5.0),
    "probe_timeout_s": (0.05, 0.5, 3.0),
    "indirect_probes": (3, 3, 3),
    "gossip_interval_s": (0.02, 0.2, 0.5),
    "gossip_nodes": (3, 3, 4),
    "push_pull_interval_s": (5.0, 30.0, 60.0),
    "retransmit_mult": (4, 4, 4),
    "suspicion_mult": (2, 4, 6),
    "suspicion_max_mult": (6, 6, 6),
    "awareness_max": (8, 8, 8),
    "dead_keep_s": (5.0, 30.0, 60.0),
}


class NodeConfig(Configuration, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One node. Sizes in bytes, times in seconds."""

    cluster: Name = DEFAULT_CLUSTER
    """Clusters of different names share one etcd and know nothing of each other."""
    node_id: Name = msgspec.field(default_factory=lambda: socket.gethostname()[:64])
    """Must be kept across restarts, and be different for each node."""
    etcd: EtcdConfig = EtcdConfig()
    limits: Limits = Limits()
    swim: SwimConfig = SwimConfig()

    # -- network
    bind: str = "127.0.0.1"
    """Address to listen on (IPv4 or IPv6). Beyond loopback set ``key_file`` or ``insecure``."""
    control_port: Port = 0
    """For sessions and seeds; 0, here and below: any free port."""
    data_port: Port = 0
    """For values from and to clients and other nodes."""
    gossip_port: Port = 0
    """Between nodes: who is alive."""
    replication_port: Port = 0
    """Between nodes: heartbeats and read leases."""
    http_address: str = "127.0.0.1:0"
    """``ADDRESS:PORT`` for metrics, health checks and the status page, or ``off``."""
    advertise: str = ""
    """Address that others connect to, if it is not ``bind`` (required with a wildcard bind)."""
    key_file: str = ""
    """The cluster's key, from ``p2pkv keys``: only who has it is served."""
    insecure: bool = False
    """Listen beyond loopback although no key is required."""

    # -- placement
    weight: Annotated[float, Limit(ge=0, le=1000)] = 1.0
    """Share of the buckets, relative to the other nodes; 0: none."""
    host: str = msgspec.field(default_factory=socket.gethostname)
    """The machine; copies of a bucket go to different ones."""
    zone: str = ""
    """The rack, room or zone; copies of a bucket go to different ones."""

    # -- fixed at the cluster's creation
    bucket_count: BucketCount = 1024
    """A power of two, at least 64 for each node that the cluster will ever have. A node with
    another count than the cluster's is refused."""

    replication_factor: Copies = default_copies(nodes=1)
    """Copies of each bucket, on different hosts where there are enough. Counts when the cluster is
    created; ``p2pkv replicas`` changes it later."""
    min_in_sync: Copies = 1
    """With fewer copies in sync, writes are refused. In force is what the cluster was created
    with. 1: writes go on as long as any copy lives."""

    # -- memory
    memory_limit_bytes: Annotated[int, Limit(ge=1 * MiB)] = 1 * GiB
    """Shared memory for values. The node takes it ahead of use, and holds less where the host has
    less."""
    metadata_limit_bytes: Bytes = 0
    """Bound for keys and 128 bytes an object; 0: 1/8 of memory_limit_bytes, at least 16 MiB."""
    hard_pin_quota: Annotated[float, Limit(ge=0, le=1)] = 0.25
    """Share of memory_limit_bytes that hard-pinned objects may take."""
    huge_pages: bool = False
    """Ask the kernel for huge pages. It gives them to shared memory once ``advise`` is written to
    /sys/kernel/mm/transparent_hugepage/shmem_enabled; else a warning says so, and the pages are
    small."""
    prefault: bool = False
    """Take all memory at the start instead of ahead of use."""
    ucx: Annotated[str, Limit(pattern=r"^(auto|on|off)\Z")] = "auto"
    """Whether other hosts may reach the memory by UCX, which pins it: ``auto``, ``on``, ``off``.
    ``auto``: where there is an RDMA device that UCX can use. ``on``: by any transport, so also by
    TCP, which is for tests only: a client that dies may end the node. The node does not start
    without."""
    ucx_quarantine_s: Positive = 30.0
    """How long memory rests that a lost client may still write to by UCX."""

    published_index: bool = True
    """Let clients on this host find and read values in shared memory without asking the node."""
    index_limit_bytes: Bytes = 0
    """Shared memory that the index takes at once; it grows up to metadata_limit_bytes. 0: 1/128 of
    memory_limit_bytes, at least 1 MiB, at most 1 GiB."""

    read_threads: Annotated[int, Limit(ge=0, le=64)] = 1
    """Native threads that answer reads and writes on data connections. 0: the node's event loop
    answers everything."""

    # -- disk
    disk_path: tuple[str, ...] = ()
    """Folders for the disk tier, one on each drive; none: memory alone."""
    disk_limit: Bytes = 0
    """What the disk tier may take in all of them together; required with ``disk_path``."""
    disk_admission: Annotated[str, Limit(pattern=r"^(all|second_use)\Z")] = "all"
    """Which values go to disk: ``all``, or to spare the drive those in their ``second_use``."""
    disk_write_bytes_per_s: Annotated[int, Limit(ge=1)] = 1 * GiB
    """At most so much is written to each drive."""
    disk_writes_per_day: Annotated[float, Limit(ge=0, le=1e6)] = 3.0
    """How often disk_limit may be written in a day, as drives are rated; 0: without a bound."""
    disk_index_limit_bytes: Bytes = 0
    """Memory for the disk's index, at 48 bytes a block; 0: disk_limit / 1024, at least 128 MiB."""
    disk_wipe: bool = False
    """Whether to empty a disk tier whose blocks cannot be kept, such as another cluster's."""

    # -- sessions
    session_ttl_s: Positive = 30.0
    """A session that sends nothing for so long ends: its allocations and tokens go."""
    alloc_deadline_s: Positive = 30.0
    """An allocation that is neither written nor committed for so long is taken back."""
    read_deadline_s: Positive = 30.0
    """A transfer token that is not used for so long is taken back."""
    sessions_max: Annotated[int, Limit(ge=1)] = 4096
    """Clients, and threads of clients, at the same time."""

    view_quota_bytes: Bytes = 0
    """What one connection may hold as ``zero_copy`` views; a client has one for each of its threads
    that call at once. 0: 1/4 of memory_limit_bytes."""

    # -- checksums
    checksums: Policy = "demand"
    """Which values are verified: ``always``; ``remote``, not through shared memory; on ``demand``,
    by ``p2pkv scrub``; ``never``. The default spares each transfer a second pass over its bytes."""

    # -- moving buckets
    moves_max: Annotated[int, Limit(ge=1, le=64)] = 2
    """Buckets that one node hands over at the same time."""
    move_bytes_per_s: Annotated[int, Limit(ge=1)] = 512 * MiB
    """At most so much goes out to nodes that take over buckets."""
    drain_timeout_s: Positive = 120.0
    """How long SIGTERM waits for the buckets to be handed over."""
    balance_every_s: Duration = 5.0
    """Between two looks at the load, which buckets follow; 0: they go by ``weight`` alone. The same
    on all nodes."""
    network_bytes_per_s: Bytes = 0
    """What this node's network carries each way; 0: the speed of the host's fastest link."""
    hot_copies: bool = True
    """Whether this node copies ``write_once`` values to other hosts while many read them, and keeps
    such copies for others."""

    # -- copies
    beacon_s: Positive = 0.125
    """Between a primary's heartbeats to its backups."""
    lease_s: Positive = 0.5
    """How long a primary's read lease lasts, and about how long a failover takes. At
    least 3 * beacon_s."""
    slow_s: Positive = 2.0
    """A copy that acknowledges nothing for so long is no longer in sync."""
    rebuild_delay_s: Positive = 10.0
    """So long after a node was lost its copies are made anew elsewhere, if it is not back."""
    compare_every_s: Annotated[float, Limit(ge=0, lt=1e6)] = 1.0
    """Between two rounds of anti-entropy; 0: none. Each compares one bucket with its copies, and
    up to three more that are in doubt."""

    # -- trouble with etcd (membership/fencing.py)
    fence_after_s: Positive = 10.0
    """Without etcd for so long, a node serves only while it is sure not to be replaced."""
    peer_contact_s: Positive = 5.0
    """How recent a heartbeat, and a peer's contact to etcd, must be to count."""
    reset_after_s: Positive = 20.0
    """Until a lost node's buckets start again empty. Must exceed fence_after_s, so that the node
    has stopped serving by then."""
    heartbeat_s: Positive = 0.5
    """Between two heartbeats to every other node, while this node needs their word on etcd."""
    etcd_loss: Annotated[str, Limit(pattern=r"^(serve|fence)\Z")] = "serve"
    """``fence``: without etcd for fence_after_s, always stop serving."""

    def __post_init__(self) -> None:
        if not re.fullmatch(types.NAME, self.node_id):  # given ones are checked by their type
            allowed = f"{types.NAME_IN_WORDS}; it is this host's name, so set node_id"
            raise _error("node_id", self.node_id, allowed)
        if self.bucket_count & (self.bucket_count - 1):
            raise _error("bucket_count", self.bucket_count, "a power of two")
        if self.reset_after_s <= self.fence_after_s:
            raise _error("reset_after_s", self.reset_after_s, f"more than {self.fence_after_s} s")
        if self.lease_s < 3 * self.beacon_s:
            raise _error("lease_s", self.lease_s, f"at least 3 * beacon_s = {3 * self.beacon_s} s")
        if self.min_in_sync > self.replication_factor:
            allowed = f"at most replication_factor = {self.replication_factor}"
            raise _error("min_in_sync", self.min_in_sync, allowed)
        check_addresses("etcd.endpoints", self.etcd.endpoints, ETCD_SCHEMES)
        self._check_listening()
        self._check_disk()

    def _check_disk(self) -> None:
        if self.disk_path and not self.disk_limit:
            raise _error("disk_limit", 0, "a size such as 500GiB, since disk_path is set")
        if self.disk_limit and not (self.disk_path and all(self.disk_path)):
            raise _error("disk_path", self.disk_path, "a folder, since disk_limit is set")

    def _check_listening(self) -> None:
        taken: dict[int, str] = {}
        for name in PORTS:
            port = getattr(self, name)
            if port and taken.setdefault(port, name) != name:
                raise _error(name, port, f"another port than {taken[port]}")
        address = _address("bind", self.bind)
        if self.advertise and _address("advertise", self.advertise).is_unspecified:
            raise _error("advertise", self.advertise, "an address that others can connect to")
        if not self.advertise and address.is_unspecified:
            raise _error("advertise", "", f"an address, since bind is {self.bind}")
        if self.needs_key and not self.key_file:
            allowed = "a loopback address, unless insecure is set, or key_file (see `p2pkv keys`)"
            raise _error(self.exposed, getattr(self, self.exposed), allowed)

    @property
    def needs_key(self) -> bool:
        return bool(self.exposed) and not self.insecure

    @property
    def exposed(self) -> str:
        """The first field by which the node listens beyond loopback; empty if none."""
        places = {"bind": self.bind} | ({"http_address": self.http[0]} if self.http else {})
        beyond = [name for name, place in places.items() if not _address(name, place).is_loopback]
        return beyond[0] if beyond else ""

    @property
    def http(self) -> tuple[str, int] | None:
        """Address and port; None: off."""
        if self.http_address == "off":
            return None
        found = re.fullmatch(r"(?:([\d.]+)|\[(.+)\]):(\d{1,5})", self.http_address)
        if not found or int(found[3]) > 65535:
            allowed = "an IP address and a port, such as 0.0.0.0:7405 or [::1]:7405, or off"
            raise _error("http_address", self.http_address, allowed)
        return found[1] or found[2], int(found[3])

    @property
    def advertised(self) -> str:
        return self.advertise or self.bind

    @property
    def metadata_bytes(self) -> int:
        return self.metadata_limit_bytes or max(16 * MiB, self.memory_limit_bytes // 8)

    @property
    def index_bytes(self) -> int:
        return self.index_limit_bytes or min(max(1 * MiB, self.memory_limit_bytes // 128), 1 * GiB)


class ClientConfig(Configuration, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One client. Give ``etcd`` or ``seeds``."""

    cluster: Name = DEFAULT_CLUSTER
    """The cluster's name."""
    etcd: EtcdConfig | None = None
    """Where the nodes are found."""
    seeds: tuple[str, ...] = ()
    """Control endpoints of some nodes, e.g. ``tcp://10.0.0.7:4711``."""
    key_file: str = ""
    """The cluster's key, if it has one."""
    timeout_s: Positive = 5.0
    """Deadline of a call that does not give its own."""
    limits: Limits = Limits()
    path: Annotated[str, Limit(pattern=r"^(auto|tcp|zmq|ucx)\Z")] = "auto"
    """How bytes travel: ``auto``, ``tcp``, ``zmq`` or ``ucx``.
    ``auto``: through shared memory on the node's host, else by UCX where both
    sides have RDMA, else over a data connection, else over ZeroMQ. ``tcp``: neither shared memory
    nor UCX. ``zmq``: no data connection either. ``ucx``: by UCX on whatever transport it finds;
    without RDMA for tests only: a node that dies may end the client."""
    ucx_reads: Annotated[str, Limit(pattern=r"^(auto|read|write)\Z")] = "auto"
    """Who moves the bytes of a get by UCX. ``read``: the client, by one-sided reads. ``write``: the
    node, into the client's memory. ``auto``: the client, where its hardware can."""
    read: Annotated[str, Limit(pattern=r"^(any|primary)\Z")] = "any"
    """Who may answer a get when a bucket's primary is late or silent: ``any`` of its copies, with
    what was put ``write_once``, whose content cannot differ; or nobody but the ``primary``."""
    checksums: Policy = "demand"
    """``always``: puts give checksums, reads of whole values compare them. ``remote``: those
    through shared memory compare nothing. ``demand``, ``never``: neither; the nodes make and
    compare checksums when they are asked to (``p2pkv scrub``)."""
    connections_max: Annotated[int, Limit(ge=1, le=1024)] = 64
    """Threads that may use one Client at the same time; more wait, in no order. They wait sooner
    if the process is short of descriptors."""
    lanes: Annotated[int, Limit(ge=1, le=16)] = 1
    """Connections by which a Client receives one ``batch_get_into`` from another host, 4 MiB or
    more by each. More than one pays where a single connection does not fill the network and the
    nodes have as many ``read_threads``. Each counts among ``connections_max``."""
    batch: bool = False
    """Its puts are an offline job's: they keep to a tenth of the memory while others need it."""
    near_cache_s: Positive = 60.0
    """So long the near cache may serve a value that another client deleted, or that expired."""

    def __post_init__(self) -> None:
        if (self.etcd is None) == (not self.seeds):
            raise _error("seeds", self.seeds, "either seeds or etcd_endpoints, not both or none")
        if self.etcd is None:
            check_addresses("seeds", self.seeds, ("tcp",))
        else:
            check_addresses("etcd.endpoints", self.etcd.endpoints, ETCD_SCHEMES)


class CacheConfig(Configuration, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How patient an engine's cache is. Times in seconds, sizes in bytes."""

    lookup_timeout_s: Positive = 0.1
    """For the answer whether keys are there."""
    transfer_timeout_s: Positive = 1.0
    """For loads and stores, on top of the time that their bytes take at the rate below."""
    unsized_timeout_s: Positive = 5.0
    """For loads of which nobody knows beforehand how large they are."""
    transfer_bytes_per_s_min: Annotated[int, Limit(ge=1)] = 64 << 20
    """A transfer that is slower fails."""
    failures_max: Annotated[int, Limit(ge=1, le=1000)] = 2
    """Failures in a row after which a peer is not asked."""
    open_first_s: Positive = 0.5
    """Until it is probed; doubled each time, with jitter."""
    open_last_s: Positive = 10.0
    """At most so long between two probes."""
    probe_timeout_s: Positive = 1.0
    jobs_max: Annotated[int, Limit(ge=1, le=1 << 20)] = 1024
    """Stores, and as many loads, that wait or are under way; more are dropped."""
    jobs_bytes_max: Annotated[int, Limit(ge=1)] = 1 << 30
    """Bytes of them."""
    job_age_max_s: Positive = 30.0
    """What waited longer is dropped."""
    threads: Annotated[int, Limit(ge=1, le=64)] = 2
    """For stores, and as many each for loads, lookups and prefetches."""
    history_keys_max: Annotated[int, Limit(ge=0)] = 32768
    """Keys that ``why_miss`` knows something of."""
    requests_max: Annotated[int, Limit(ge=1)] = 8192
    """Requests whose hits are known to be counted."""
    compute_bytes_per_s: Bytes | None = None
    """How fast the engine computes its cache; hits that would come slower are misses. None:
    measured; 0: always load."""
    retain_bytes_max: Bytes = 4 << 30
    """The ``kv_hints`` of all requests together pin at most so much. 0: they pin nothing."""
    retain_ttl_max_s: Annotated[float, Limit(gt=0, le=86400)] = 3600.0
    """A hint pins its blocks for at most so long."""


def _error(field: str, value: object, allowed: str) -> ConfigError:
    return refusal(field, value, f"must be {allowed}")


def _address(field: str, value: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    try:
        return ipaddress.ip_address(value)
    except ValueError:
        raise _error(field, value, "an IPv4 or IPv6 address") from None


def check_addresses(field: str, urls: Sequence[str], schemes: Sequence[str]) -> None:
    """There is one at least, and each is ``scheme://host:port``. Raises ConfigError."""
    form = " or ".join(f"{scheme}://host:port" for scheme in schemes)
    if not urls:
        raise refusal(field, (), f"must have at least one URL, {form}")
    if any("@" in url for url in urls):  # shown as one: a comma may have split a password
        raise _error(field, ",".join(urls), f"{form}; a login goes in etcd.user and etcd.password")
    for url in urls:
        if config_syntax.scheme_of_address(url) not in schemes:
            raise _error(field, url, form)


S = TypeVar("S", bound=msgspec.Struct)


# -- where values come from -----------------------------------------------------------------------


def load(
    kind: type[S],
    flags: Mapping[str, Any],
    file: str | Path | None = None,
    environ: Mapping[str, str] | None = None,
    defaults: Mapping[str, Any] | None = None,
) -> S:
    """Compose a configuration from flags, the environment and a TOML file (strongest first).

    ``flags`` may have dotted names (``etcd.endpoints``); None means "not given". The environment
    has ``P2PKV_`` names with ``__`` for the dot (``P2PKV_ETCD__ENDPOINTS=http://a:1,http://b:1``);
    ``P2PKV_CONFIG`` is the file, unless ``file`` is. ``defaults`` stand in for those of the fields.
    Raises ConfigError.
    """
    given = {name: value for name, value in flags.items() if value is not None}
    return _compose(kind, given, defaults or {}, file, os.environ if environ is None else environ)


def _compose(
    kind: type[S], given: Any, preset: Any, file: str | Path | None, environ: Mapping[str, str]
) -> S:
    known = _known()
    sources = [
        config_sources.from_tree(kind, given),
        config_sources.from_environment(kind, environ, known),
    ]
    if file is not None:
        sources.append(config_sources.from_file(kind, file, known))
    elif environ.get(FILE_VARIABLE):
        sources.append(config_sources.from_file(kind, environ[FILE_VARIABLE], known, FILE_VARIABLE))
    sources.append(config_sources.from_tree(kind, preset))
    fields = config_sources.fields(kind)
    if "seeds" in fields:
        sources = _one_way(sources)
    merged: Source = {}
    for source in reversed(sources):
        merged |= source
    if "etcd.endpoints" in fields and not {"etcd.endpoints", "etcd", "seeds"} & merged.keys():
        merged["etcd.endpoints"] = _usual_etcd(merged, environ)
    return config_sources.convert(kind, merged)


def _one_way(sources: Sequence[Source]) -> list[Source]:
    """A client has either seeds or an etcd: what is said first is the way that is taken.

    A file or an environment that names both serves nodes, too, which need etcd; clients take the
    seeds. Arguments that name both are refused as the configuration is made.
    """
    kept: list[Source] = []
    way = ""
    for number, source in enumerate(sources):
        seeds = "seeds" in source and (number == 0 or bool(source["seeds"].value))
        etcd = "etcd.endpoints" in source
        if way or (number and seeds):
            put_aside = "etcd" if (way or "seeds") == "seeds" else "seeds"
            source = {n: g for n, g in source.items() if n.partition(".")[0] != put_aside}
        way = way or ("seeds" if seeds else "etcd" if etcd else "")
        kept.append(source)
    return kept


def _usual_etcd(merged: Source, environ: Mapping[str, str]) -> GivenValue:
    cluster = merged["cluster"].value if "cluster" in merged else DEFAULT_CLUSTER
    found = local_state.endpoints(cluster, environ) if isinstance(cluster, str) else ()
    return GivenValue(found, RUNS_HERE) if found else GivenValue(EtcdConfig().endpoints, BY_DEFAULT)


@cache
def _known() -> frozenset[str]:
    """The names of all fields that a file, or the environment, may hold."""
    kinds = (NodeConfig, ClientConfig, CacheConfig)
    return frozenset(name for kind in kinds for name in config_sources.fields(kind))


def build(kind: type[S], tree: Mapping[str, Any]) -> S:
    """Validate a tree of plain values (or of configurations), and nothing else: neither environment
    nor file are looked at. Raises ConfigError."""
    return config_sources.convert(kind, config_sources.from_tree(kind, tree))


def replace(config: S, **changes: Any) -> S:
    """A copy with other values, validated."""
    kind = type(config)
    return config_sources.convert(
        kind, config_sources.given(config) | config_sources.from_tree(kind, changes)
    )


def default(kind: type[msgspec.Struct], name: str) -> Any:
    """What a field has where nobody sets it."""
    return _defaults(kind)[name]


@cache
def _defaults(kind: Any) -> dict[str, Any]:
    return {field.name: field.default for field in msgspec.structs.fields(kind)}


def parse_size(text: str, field: str = "size") -> int:
    """Bytes from ``4096``, ``64MiB``, ``512Mi``, ``1.5g``; units are powers of 1,024.

    Raises ConfigError.
    """
    return config_sources.bytes_in(field, text)


def local(**changes: Any) -> NodeConfig:
    """A node for trying things out on one machine."""
    return _preset("local", changes, {"memory_limit_bytes": TRIAL_MEMORY})


def lan(**changes: Any) -> NodeConfig:
    """A node of a cluster in one data centre."""
    return _preset("lan", changes)


def wan(**changes: Any) -> NodeConfig:
    """A node of a cluster whose nodes are far apart, or slow to reach."""
    return _preset("wan", changes)


def _preset(preset: str, changes: Mapping[str, Any], more: Mapping[str, Any] = {}) -> NodeConfig:
    return _compose(NodeConfig, changes, {"swim.preset": preset, **more}, None, os.environ)


__all__ = [
    "CacheConfig",
    "ClientConfig",
    "EtcdConfig",
    "Limits",
    "NodeConfig",
    "SwimConfig",
    "build",
    "lan",
    "load",
    "local",
    "parse_size",
    "replace",
    "wan",
]
