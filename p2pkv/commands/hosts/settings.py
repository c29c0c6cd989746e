"""Composes, writes and reads the settings of a host's node, etcd and clients."""

from __future__ import annotations

import ipaddress
import json
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from p2pkv.cluster.etcd.term_files import can_move, term_of
from p2pkv.cluster.etcd.terms import Term
from p2pkv.cluster.metadata.records import View
from p2pkv.commands.hosts.addresses import free_port, is_own, with_port
from p2pkv.commands.hosts.installation import AUTHORITY_KEY, NODE_SETTINGS, Installation
from p2pkv.commands.hosts.ticket import OF_THE_CLUSTER, JoinTicket
from p2pkv.commands.output import USAGE, Failure
from p2pkv.config import (
    ClientConfig,
    GiB,
    NodeConfig,
    build,
    config_sources,
    config_syntax,
    host_files,
    load,
    replace,
)
from p2pkv.transport.zeromq import endpoint_of

ADVICE = {"prefault": True, "on_stop": "keep", "restart_timeout_s": 600}
"""The production defaults of ``init`` and ``join``. deploy/systemd/p2pkv.env explains each one."""
NODE_PORTS = {
    "control_port": 7400,
    "data_port": 7401,
    "gossip_port": 7403,
    "replication_port": 7404,
}
HTTP_PORT = 7405
ETCD_PORT = 7479
"""etcd's client port. It is not the standard 2379, where Debian's package starts its own etcd."""
ETCD_PEER_PORT = 7480
DRAIN_S_MIN = 300
DRAIN_S_PER_GIB = 4
METADATA_DIVISOR = 32
"""A large node's ``metadata_limit_bytes`` is its memory divided by this, enough for 8 KiB
values."""
METADATA_MIN = 8 * GiB
"""The lowest ``metadata_limit_bytes`` to configure. A node whose default is lower keeps the
default."""
SEEDS_MAX = 4
"""The maximum number of seeds in ``client.toml``: the local node, and fallbacks for when it is
down."""
_SEEDS = re.compile(r'^seeds = \[.*"\]$', re.MULTILINE)
_EXPORT = re.compile(r"^[ \t]*export[ \t]+", re.MULTILINE)


def compose(flags: Mapping[str, Any], taken: set[int]) -> NodeConfig:
    """Returns the settings of a new node. Settings missing from ``flags`` and the environment get
    the recommended values, and free ports that are not in ``taken``."""
    config = load(NodeConfig, flags, defaults=ADVICE)
    given = config_sources.origins(config)
    taken |= {getattr(config, name) for name in NODE_PORTS}
    # Persist node_id, which defaults to the host name. Kept memory and the disk tier are tied to
    # the id, so renaming the host must not change it.
    chosen: dict[str, Any] = {"cluster": config.cluster, "node_id": config.node_id}
    for name, default_port in NODE_PORTS.items():
        chosen[name] = getattr(config, name) or free_port(config.bind, default_port, taken)
    if "http_address" not in given:
        port = free_port(config.bind, HTTP_PORT, taken)
        chosen["http_address"] = with_port(config.bind, port)
    if "drain_timeout_s" not in given:
        chosen["drain_timeout_s"] = drain_timeout_s(config)
    if "metadata_limit_bytes" not in given and (limit := metadata_limit_bytes(config)):
        chosen["metadata_limit_bytes"] = limit
    if config.disk_path:
        chosen["disk_path"] = [os.path.abspath(path) for path in config.disk_path]
    return replace(config, **chosen)


def drain_timeout_s(config: NodeConfig) -> int:
    """Returns the recommended ``drain_timeout_s`` for this node's memory and disk sizes."""
    gib = (config.memory_limit_bytes + config.disk_limit) // GiB
    return max(DRAIN_S_MIN, DRAIN_S_PER_GIB * gib)


def metadata_limit_bytes(config: NodeConfig) -> int:
    """Returns the recommended ``metadata_limit_bytes``, or 0 to use the node's default."""
    limit = max(METADATA_MIN, config.memory_limit_bytes // METADATA_DIVISOR)
    return limit if limit < replace(config, metadata_limit_bytes=0).metadata_bytes else 0


def node_file(config: NodeConfig) -> str:
    """Returns the content of a new p2pkv.env."""
    return _environment_file("this host's node", node_variables(config) | ucx_variables())


def edit_node_file(host: Installation, variables: Mapping[str, str | None]) -> None:
    """Sets variables in p2pkv.env, or removes those that are None. The other lines stay."""
    new = {n: f"{n}={shlex.quote(value)}" for n, value in variables.items() if value is not None}
    lines = []
    for line in _lines_of(host.path(NODE_SETTINGS)):
        name = line.partition("=")[0].strip()
        if name in new or name not in variables:
            lines.append(new.pop(name, line))
    host.write(NODE_SETTINGS, "\n".join([*lines, *new.values(), ""]))


def ucx_variables() -> dict[str, str]:
    """Returns this process's ``UCX_*`` environment variables, to be passed on to the node."""
    return {name: value for name, value in sorted(os.environ.items()) if name.startswith("UCX_")}


def node_variables(config: NodeConfig) -> dict[str, str]:
    """Returns the explicitly set fields of ``config`` as environment variables for p2pkv.env."""
    source = {}
    for name, (value, origin) in sorted(config_sources.given(config).items()):
        if value != "":
            source[name] = config_sources.GivenValue(_as_written(name, value), origin)
    return config_sources.variables(source)


def _as_written(name: str, value: Any) -> Any:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if config_sources.is_size(name) and value:
        for unit, shift in (("GiB", 30), ("MiB", 20)):
            if value % (1 << shift) == 0:
                return f"{value >> shift}{unit}"
    return value


def etcd_file(host: Installation, config: NodeConfig, taken: set[int]) -> str:
    """Returns the content of etcd.env, for a single-member etcd that requires mutual TLS."""
    (client_url,) = config.etcd.endpoints
    listen_url, place = client_url, urlsplit(client_url)
    if not is_own(str(place.hostname)):  # The host is behind NAT.
        listen_url = f"https://{with_port(config.bind, place.port or ETCD_PORT)}"
    # A single member has no peers, but etcd always opens a peer port, so bind it to loopback.
    loopback = config.bind if ipaddress.ip_address(config.bind).is_loopback else "127.0.0.1"
    peer_url = f"https://{with_port(loopback, free_port(loopback, ETCD_PEER_PORT, taken))}"
    variables = {
        "ETCD_NAME": "p2pkv",
        "ETCD_DATA_DIR": str(host.folders.etcd_data),
        "ETCD_LISTEN_CLIENT_URLS": listen_url,
        "ETCD_ADVERTISE_CLIENT_URLS": client_url,
        "ETCD_LISTEN_PEER_URLS": peer_url,
        "ETCD_INITIAL_ADVERTISE_PEER_URLS": peer_url,
        "ETCD_INITIAL_CLUSTER": f"p2pkv={peer_url}",
        "ETCD_AUTO_COMPACTION_RETENTION": "30m",
        "ETCD_SNAPSHOT_COUNT": "10000",
        "ETCD_LOGGER": "zap",
        "ETCD_LOG_LEVEL": "warn",
    }
    for prefix in ("ETCD_", "ETCD_PEER_"):
        variables[f"{prefix}CLIENT_CERT_AUTH"] = "true"
        variables[f"{prefix}TRUSTED_CA_FILE"] = config.etcd.ca_file
        variables[f"{prefix}CERT_FILE"] = config.etcd.cert_file
        variables[f"{prefix}KEY_FILE"] = config.etcd.key_file
    return _environment_file("the cluster's etcd", variables)


def client_file(config: NodeConfig, seeds: Sequence[str]) -> str:
    """Returns the content of client.toml."""
    lines = ["# Clients on this host use this file if nothing else says where their cluster is."]
    fields = {"cluster": config.cluster, "seeds": seeds, "key_file": config.key_file}
    lines += [f"{name} = {json.dumps(value, ensure_ascii=False)}" for name, value in fields.items()]
    return "\n".join(lines) + "\n"


def seeds_in(view: View) -> list[str]:
    """Returns the control endpoints of the running nodes."""
    return [record.control[0] for _, record in sorted(view.nodes.items())]


def write_seeds(host: Installation, config: NodeConfig, others: Sequence[str]) -> None:
    """Creates ``client.toml``, or updates the seeds in an existing file.

    The seeds are the local node, then ``others``, then the previous remote seeds, up to SEEDS_MAX.
    """
    path = host.path(host_files.CLIENT_FILE)
    seeds = [endpoint_of(config.advertised, config.control_port), *others]
    text = path.read_text() if path.exists() else client_file(config, seeds)
    if line := _SEEDS.search(text):  # Leave hand-formatted seeds unchanged.
        seeds += re.findall(r'"(.*?)"', line[0])[1:]
        text = text.replace(line[0], f"seeds = {json.dumps([*dict.fromkeys(seeds)][:SEEDS_MAX])}")
    host.write(host_files.CLIENT_FILE, text)


def _environment_file(reader: str, variables: Mapping[str, str]) -> str:
    for name, value in variables.items():
        if not value.isprintable():
            raise Failure(f"{name} has a line break or a control character: remove it", USAGE)
    lines = [f"# The settings of {reader}. A change takes effect at its next start."]
    lines += [f"{name}={shlex.quote(value)}" for name, value in variables.items()]
    return "\n".join(lines) + "\n"


def read_variables(path: Path) -> dict[str, str]:
    """Parses an environment file such as p2pkv.env. Raises Failure on a syntax error, and
    ConfigError for a setting without its prefix."""
    variables = {}
    for number, line in enumerate(_lines_of(path), 1):
        if line.strip() and not line.lstrip().startswith(("#", ";")):
            name, equals, value = line.partition("=")
            if not equals or not name.strip().isidentifier():
                raise Failure(f"{path}, line {number}: write NAME=VALUE, or begin a comment with #")
            config_sources.check_prefixes(NodeConfig, [name.strip()], f"{path}, line {number}")
            try:
                words = shlex.split(value)
                if re.search(r"\s#", value) and words != shlex.split(value, comments=True):
                    raise ValueError("systemd takes the comment as a value: give it its own line")
                variables[name.strip()] = " ".join(words)
            except ValueError as e:
                raise Failure(f"{path}, line {number}: {e}") from None
    return variables


def _lines_of(path: Path) -> list[str]:
    """Returns the lines of a file of variables, without a leading ``export``. Raises Failure."""
    try:
        text = config_syntax.decode(config_syntax.read_small_file(path))
        return _EXPORT.sub("", config_syntax.lines(text)).splitlines()
    except UnicodeDecodeError:
        raise Failure(f"{path}: save it as UTF-8") from None


def exported(host: Installation) -> list[str]:
    """Returns the variables in p2pkv.env whose lines begin with ``export``."""
    text = config_syntax.decode(host.path(NODE_SETTINGS).read_bytes())
    return re.findall(rf"(?m){_EXPORT.pattern}(\w+)=", text)


def installed(host: Installation) -> NodeConfig:
    """Loads the node's settings from p2pkv.env, with etcd's current address."""
    return with_present_etcd(load(NodeConfig, {}, environ=read_variables(host.path(NODE_SETTINGS))))


def with_present_etcd(config: NodeConfig, term: Term | None = None) -> NodeConfig:
    """Returns ``config`` with the etcd URL of ``term``, by default the term saved on this host."""
    url = (term or term_of(config.etcd)).url
    return replace(config, **{"etcd.endpoints": url}) if url else config


def as_operator(config: NodeConfig) -> ClientConfig:
    """Returns a client configuration for admin commands, with the node's etcd and cluster key."""
    fields = {"cluster": config.cluster, "etcd": config.etcd, "key_file": config.key_file}
    # Use TCP. This client transfers no values, and as root it would otherwise warn that it cannot
    # use the node's shared memory.
    return build(ClientConfig, fields | {"path": "tcp"})


def ticket_for(config: NodeConfig) -> JoinTicket:
    """Builds a join ticket from this node's settings and its current key and certificate files."""
    shared, term = {}, term_of(config.etcd)
    for name, (value, _) in config_sources.given(with_present_etcd(config, term)).items():
        if name in OF_THE_CLUSTER and value != "":
            shared[name] = ",".join(value) if isinstance(value, list | tuple) else str(value)
    files = etcd_files(config) | {"key_file": Path(config.key_file).read_text()}
    if can_move(config.etcd):
        authority_key = Path(config.etcd.ca_file).with_name(AUTHORITY_KEY)
        if authority_key.exists():
            files[AUTHORITY_KEY] = authority_key.read_text()
    return JoinTicket(shared, files, term)


def etcd_files(config: NodeConfig) -> dict[str, str]:
    """Returns the content of each configured etcd TLS file, keyed by its setting."""
    files = {}
    for name in ("ca_file", "cert_file", "key_file"):
        if path := getattr(config.etcd, name):
            files[f"etcd.{name}"] = Path(path).expanduser().read_text()
    return files
