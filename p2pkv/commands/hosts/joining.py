"""The steps of ``p2pkv init`` and ``p2pkv join``.

Both check what they can, write the host's files, and then start its processes from those files. A
second run does only the last of these. A first run that fails removes all that it has made.
"""

from __future__ import annotations

import asyncio
import ipaddress
import os
import pwd
import shutil
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from operator import attrgetter
from typing import Any, Literal
from urllib.parse import urlsplit

from p2pkv.commands import survey
from p2pkv.commands.drain import POLL_S, held
from p2pkv.commands.hosts import addresses, credentials, leaving, own_etcd, settings, taking_over
from p2pkv.commands.hosts.installation import (
    ETCD_SETTINGS,
    NODE_SETTINGS,
    TICKET,
    HostFolders,
    Installation,
    InstallRecord,
    engines_user,
)
from p2pkv.commands.hosts.services import require_access, services_of
from p2pkv.commands.hosts.ticket import JoinTicket
from p2pkv.commands.output import UNREACHABLE, USAGE, Failure, print_json, progress, say, size
from p2pkv.config import (
    PORTS,
    EtcdConfig,
    NodeConfig,
    config_sources,
    host_files,
    load,
    replace,
)
from p2pkv.config.config_syntax import is_host_name
from p2pkv.etcd.client import EtcdClient
from p2pkv.etcd_server import VERSIONS_THAT_CORRUPT, version_in
from p2pkv.host import SHM_DIRECTORY
from p2pkv.placement.records import View
from p2pkv.transport import cluster_key
from p2pkv.transport.zeromq import endpoint_of
from p2pkv.types import NodeId

FIRST_BUCKET_S = 60.0
"""The other nodes have this long to reach a new node, and to hand it a bucket."""
SEEDS_MAX = 4
"""Clients get their own node as a seed, and others for the time that it is down."""
_FIRST_LOGIN_USER = 1000

Flags = Mapping[str, Any]
"""The options of a command by the fields that they set. None stands for one that was not given."""
EtcdTask = Literal["--renew", "--revoke", "--take-over"]


def init(
    flags: Flags, user: str | None, *, etcd_only: bool, task: EtcdTask | None, yes: bool
) -> Installation:
    """Makes a cluster, or starts this host of one, and writes a ticket.

    Raises Failure or ConfigError.
    """
    if etcd_only and (flags["etcd.endpoints"] or flags["memory_limit_bytes"]):
        raise Failure("--etcd-only goes neither with --etcd nor with --memory", USAGE)
    folders = HostFolders.find()
    host = _installed(folders, task)
    if host is None:
        return _create(folders, flags, user, etcd_only)
    config = own_etcd.catch_up(host, _unchanged(host, flags, user))
    if task == "--renew":
        credentials.renew(host, config)
    elif task == "--revoke":
        credentials.revoke(host, config)
    elif task == "--take-over":
        config = taking_over.take_over(host, config, others_are_off=yes)
    elif host.record.etcd_program and not own_etcd.has_data(host):
        host.grant_access()
        config = own_etcd.start(host, config)
        taking_over.refill(host, config)
    try:
        if task != "--revoke":
            _start(host, config)
    finally:
        host.write(TICKET, settings.ticket_for(config).encode())
    return host


def join(ticket: JoinTicket, flags: Flags, user: str | None, *, renew: bool) -> Installation:
    """Adds this host to the ticket's cluster. Raises Failure or ConfigError."""
    folders = HostFolders.find()
    host = _installed(folders, "--renew" if renew else None)
    if host is None:
        return _add(folders, ticket, flags, user)
    config = _unchanged(host, flags, user)
    own_keys = cluster_key.ids(cluster_key.KeyFile(config.key_file).reload())
    its_keys = cluster_key.ids(cluster_key.parse(ticket.files["key_file"].encode()))
    if set(own_keys).isdisjoint(its_keys):
        raise Failure(
            "this host has another key than the ticket: run `p2pkv leave` first to change the "
            "cluster, or get a current ticket from `p2pkv init` on another host",
            USAGE,
        )
    config = own_etcd.catch_up(host, config, ticket.term)
    if renew and not credentials.take(host, config, ticket):
        return host
    _start(host, config)
    return host


# -- the first run --------------------------------------------------------------------------------


def _create(folders: HostFolders, flags: Flags, user: str | None, etcd_only: bool) -> Installation:
    program = "" if flags["etcd.endpoints"] else own_etcd.find_program()
    if etcd_only and folders.is_system:
        user = user or "root"
    record = InstallRecord(
        is_first=True,
        user=engines_user(folders, user),
        etcd_program=program,
        has_node=not etcd_only,
    )
    host, paths = Installation.new(folders, record), folders.shared_paths()
    address = _given_address(flags) or addresses.own_address()
    chosen = {**flags, "bind": address, "key_file": paths["key_file"]}
    files = {"key_file": cluster_key.render((cluster_key.Key.new(),))}
    taken: set[int] = set()
    if program:
        address = load(NodeConfig, chosen).advertised
        port = addresses.free_port(address, settings.ETCD_PORT, taken)
        chosen["etcd.endpoints"] = f"https://{addresses.with_port(address, port)}"
        chosen |= paths | {"etcd.user": "", "etcd.password": ""}
    else:
        given = load(NodeConfig, chosen)
        _check_operators_etcd(given)
        files |= settings.etcd_files(given)
        chosen |= {field: paths[field] for field in files}
    config = _node_settings(host, chosen, taken)
    with _undone_on_failure(host, config):
        host.write_shared(files)
        if program:
            credentials.make(host, config)
            host.write(ETCD_SETTINGS, settings.etcd_file(host, config, taken))
        host.write(TICKET, settings.ticket_for(config).encode())
        _write_settings(host, config, View())
        _start(host, config)
    return host


def _add(folders: HostFolders, ticket: JoinTicket, flags: Flags, user: str | None) -> Installation:
    host = Installation.new(folders, InstallRecord(user=engines_user(folders, user)))
    endpoints = ticket.settings["etcd.endpoints"].split(",")
    toward_etcd = _reach_etcd(endpoints)
    address = _given_address(flags)
    # A host that runs a member of etcd may resolve its own name to loopback.
    has_names = is_host_name(str(urlsplit(endpoints[0]).hostname))
    if not address and has_names and ipaddress.ip_address(toward_etcd).is_loopback:
        address = addresses.own_address()
    chosen: dict[str, Any] = {"etcd.user": "", "etcd.password": "", **ticket.settings}
    for field, path in folders.shared_paths().items():
        chosen[field] = path if field in ticket.files else ""
    chosen |= {**flags, "bind": address or toward_etcd}
    config = _node_settings(host, chosen, set())
    with _undone_on_failure(host, config):
        host.write_shared(ticket.files)
        config = own_etcd.catch_up(host, config, ticket.term)
        view = credentials.read_with_ticket(config)
        _check_nodes(config, view)
        _write_settings(host, config, view)
        _start(host, config)
        if view.nodes and config.weight:
            with progress("waiting for the other nodes"):
                _await_first_bucket(config)
    return host


def _installed(folders: HostFolders, task: EtcdTask | None) -> Installation | None:
    """Returns what an earlier run has installed. It removes the remains of one that was killed."""
    host = Installation.find(folders)
    if host is not None and host.record.is_complete:
        return host
    if task:
        raise Failure(f"{task}: this host is in no cluster", USAGE)
    if host is not None:
        host.remove()
    folders.refuse_other_installation()
    return None


@contextmanager
def _undone_on_failure(host: Installation, config: NodeConfig) -> Iterator[None]:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    host.begin()
    try:
        yield
    except BaseException:
        if host.record.is_complete:
            leaving.remove(host, config)
        else:
            host.remove()
        raise


def _given_address(flags: Flags) -> str | None:
    return flags["bind"] or os.environ.get(config_sources.variable_of("bind"))


def _node_settings(host: Installation, flags: Flags, taken: set[int]) -> NodeConfig:
    config = settings.compose(flags, taken)
    if not host.record.has_node:
        return config
    if "memory_limit_bytes" not in config_sources.origins(config):
        raise Failure("give --memory, the size of this host's cache, such as 64GiB", USAGE)
    needed = config.memory_limit_bytes + config.index_bytes
    free = shutil.disk_usage(SHM_DIRECTORY).free
    if needed > free:
        raise Failure(
            f"the node and its index need {size(needed)}, but {SHM_DIRECTORY} has {size(free)} "
            f"free: lower --memory, or enlarge it with `mount -o remount,size=SIZE {SHM_DIRECTORY}`"
            " and in /etc/fstab (a container gets more by --shm-size)",
            USAGE,
        )
    return config


def _write_settings(host: Installation, config: NodeConfig, view: View) -> None:
    host.write(NODE_SETTINGS, settings.node_file(config))
    if host.record.has_node:
        seeds = [endpoint_of(config.advertised, config.control_port)]
        seeds += [record.control[0] for _, record in sorted(view.nodes.items())]
        host.write(host_files.CLIENT_FILE, settings.client_file(config, seeds[:SEEDS_MAX]))
    host.complete()


def _start(host: Installation, config: NodeConfig) -> None:
    """Starts those of the host's processes that do not run, and waits until they serve."""
    host.grant_access()
    require_access(host)
    services = services_of(host)
    if host.record.etcd_program:
        config = own_etcd.start(host, config)
    if host.record.has_node:
        with progress("starting the node, which takes its memory"):
            services.start_node(config)


# -- etcd -----------------------------------------------------------------------------------------


def _check_operators_etcd(config: NodeConfig) -> None:
    _reach_etcd(config.etcd.endpoints)
    version = asyncio.run(_version_of(config.etcd))
    if version_in(version) in VERSIONS_THAT_CORRUPT:
        raise Failure(f"etcd {version} can corrupt its data: upgrade it to 3.6.14 or later", USAGE)
    view = own_etcd.read_cluster(config)
    if view.nodes or view.restarting:
        raise Failure(
            f"cluster {config.cluster!r} already runs with this etcd: use `p2pkv join`, or choose "
            "another --cluster",
            USAGE,
        )


async def _version_of(etcd: EtcdConfig) -> str:
    async with EtcdClient(etcd, patient=False) as client:
        return (await client.status()).version


def _reach_etcd(endpoints: Sequence[str]) -> str:
    """Returns this host's address on the way to the first member that answers. Raises Failure."""
    for endpoint in endpoints[:-1]:
        try:
            return addresses.reach(endpoint, "etcd")
        except Failure as e:
            say(str(e))
    return addresses.reach(endpoints[-1], "etcd")


# -- the other nodes ------------------------------------------------------------------------------


def _check_nodes(config: NodeConfig, view: View) -> None:
    if config.node_id in {*view.nodes, *view.restarting}:
        raise Failure(
            f"a node named {config.node_id!r} runs or restarts in this cluster: set "
            f"{config_sources.variable_of('node_id')} to another name",
            USAGE,
        )
    for node, record in view.nodes.items():
        for endpoints in (record.control, record.data, record.gossip, record.replication):
            if endpoints:
                addresses.reach(endpoints[0], f"node {node}")


def _await_first_bucket(config: NodeConfig) -> None:
    """Waits for the proof that the others reach this node's ports. Raises Failure."""
    deadline = time.monotonic() + FIRST_BUCKET_S
    while not any(held(view := own_etcd.read_cluster(config), config.node_id)):
        others = view.nodes.keys() - {NodeId(config.node_id)}
        is_due = len(view.buckets) >= len(view.nodes) and any(held(view, n)[0] for n in others)
        if not is_due or view.restarting:
            return  # No running node has a bucket to spare, or the moves may have to wait.
        if time.monotonic() > deadline:
            if _receives_values(config):
                return  # Its first bucket is a large one.
            raise Failure(
                f"the other nodes have handed this one no bucket in {FIRST_BUCKET_S:.0f} s: open "
                f"the TCP ports {_ports(config)} of {config.advertised} to them, or give another "
                "--address",
                UNREACHABLE,
            )
        time.sleep(POLL_S)


def _receives_values(config: NodeConfig) -> bool:
    endpoint = endpoint_of(config.advertised, config.control_port)
    (answer,) = survey.ask_nodes(settings.as_operator(config), [endpoint]).values()
    return bool(answer.metric("memory_used_bytes") or answer.metric("disk_blocks"))


# -- a second run, and the report -----------------------------------------------------------------


def _unchanged(host: Installation, flags: Flags, user: str | None) -> NodeConfig:
    """Returns the installed settings. Raises Failure if the options ask for others."""
    config = settings.installed(host)
    addresses.require_own(config.bind, host.folders.settings)
    given = {field: value for field, value in flags.items() if value is not None}
    wanted = replace(config, **given)
    for field in given:
        if attrgetter(field)(wanted) != attrgetter(field)(config):
            raise Failure(
                f"this host already has {config_sources.described(config, field)}: edit "
                f"{host.path(NODE_SETTINGS)} and restart the node, or run `p2pkv leave` first",
                USAGE,
            )
    if user not in (None, host.record.user):
        raise Failure(f"the node runs as {host.record.user}: run `p2pkv leave` first", USAGE)
    return config


def _ports(config: NodeConfig) -> str:
    return ", ".join(str(getattr(config, name)) for name in PORTS)


def report(host: Installation, as_json: bool, *, with_ticket: bool) -> None:
    """Prints what runs on this host, and how to go on."""
    config, record = settings.installed(host), host.record
    if as_json:
        facts = {
            "cluster": config.cluster,
            "node": None,
            "endpoint": None,
            "http": None,
            "etcd_endpoints": config.etcd.endpoints,
            "settings": str(host.path(NODE_SETTINGS)),
            "ticket": str(host.path(TICKET)) if with_ticket else None,
        }
        if record.has_node:
            facts["node"] = config.node_id
            facts["endpoint"] = endpoint_of(config.advertised, config.control_port)
            facts["http"] = f"http://{config.http_address}" if config.http else None
        print_json(facts)
        return
    print(f"This host is in cluster {config.cluster!r}.\n")
    if record.has_node:
        print(f"  node:      {config.node_id}, {size(config.memory_limit_bytes)}, as {record.user}")
        print(f"  address:   {config.advertised}, TCP ports {_ports(config)}")
        print(f"  metrics:   {config.http_address}")
    print(f"  etcd:      {','.join(config.etcd.endpoints)}")
    print(f"  settings:  {host.path(NODE_SETTINGS)}\n")
    print(services_of(host).advice())
    if record.has_node:
        needs = f"only {host_files.VARIABLE}" if host_files.named_folder() else "no setting"
        print(f"Engines that run here as {record.user} need {needs} to find the cluster.")
    if with_ticket:
        print("To add a host, give it the ticket, which is as secret as the key:\n")
        options = "--memory SIZE"
        if host.folders.is_system:
            options += f" --user {record.user if record.has_node else 'USER'}"
        print(f"  ssh HOST p2pkv join - {options} < {host.path(TICKET)}")
    if ipaddress.ip_address(config.advertised).is_loopback:
        say("No other host can reach this address.")
    if host.folders.has_systemd and pwd.getpwnam(record.user).pw_uid >= _FIRST_LOGIN_USER:
        say(
            f"When {record.user} logs out, logind may remove the node's memory. Prevent that "
            f"with `loginctl enable-linger {record.user}`."
        )
