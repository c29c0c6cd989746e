"""Parses the dictionary or arguments passed to Mooncake's ``setup``, and finds the cluster."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from p2pkv.adapters import logs
from p2pkv.adapters.options import described
from p2pkv.config import (
    BY_DEFAULT,
    RUNS_HERE,
    ClientConfig,
    config_sources,
    is_from_host_file,
    load,
    parse_size,
    replace,
)
from p2pkv.errors import ConfigError
from p2pkv.types import NAME, NAME_IN_WORDS

log = logs.logger("p2pkv.adapters.mooncake")

FIELDS = (
    "local_hostname",
    "metadata_server",
    "global_segment_size",
    "local_buffer_size",
    "protocol",
    "rdma_devices",
    "master_server_addr",
    "engine",
    "enable_ssd_offload",
    "ssd_offload_path",
    "tenant_id",
    "enable_client_http_server",
    "client_http_port",
    "enable_embedded_master",
)
"""The arguments of ``setup`` in their positional order. The first seven are required."""
REQUIRED = 7
DICT_ONLY_WITHOUT_EFFECT = (
    "ipc_socket_path",
    "enable_egm_store_pool",
    "egm_numa_nodes",
    "enable_ssd_prefetch",
    "ssd_prefetch_cooldown_sec",
    "ssd_prefetch_dedup_ttl_sec",
)
DICT_ONLY = (*DICT_ONLY_WITHOUT_EFFECT, "device_name")
ALL_DEVICES = "auto-discovery"
"""In Mooncake, this value and the empty string both select all RDMA devices."""
LMCACHE_MASTER = "master_server_address"
"""LMCache's name for ``master_server_addr``, which it passes on in the dictionary."""
WITHOUT_EFFECT = (
    "protocol",
    "engine",
    "enable_ssd_offload",
    "ssd_offload_path",
    "enable_client_http_server",
    "client_http_port",
    "local_buffer_size",
    "enable_embedded_master",
    *DICT_ONLY_WITHOUT_EFFECT,
)
NO_ADDRESS = "none"
TENANT = re.compile(NAME)
REGISTERED_VARIABLE = "P2PKV_MOONCAKE_GPU_REGISTERED_BYTES_MAX"
"""Sets ``Options.gpu_registered_bytes_max``, since engines pass only Mooncake's own fields."""


class Options(NamedTuple):
    """The ``setup`` options that p2pkv uses."""

    local_hostname: str
    segment_bytes: int
    """The memory that this process contributes to the cluster, or 0 for none."""
    tenant: str
    addresses: tuple[str, ...]
    """Candidate cluster addresses, from ``master_server_addr`` and ``metadata_server``."""
    rdma_devices: str = ""
    """The names of the RDMA devices to use, with commas between them. Empty means all."""
    gpu_registered_bytes_max: int | None = None
    """The maximum local node memory to register with CUDA, or None for the default."""


def given(args: tuple[Any, ...], more: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields of ``setup``, which takes a dictionary or single arguments.

    Raises TypeError, like any Python call, for unknown, missing or duplicate arguments.
    """
    if (len(args) == 1 and isinstance(args[0], Mapping)) or (not args and set(more) == {"config"}):
        return dict(args[0] if args else more["config"])
    fields = dict(zip(FIELDS, args, strict=False))
    if len(args) > len(FIELDS) or fields.keys() & more.keys() or more.keys() - set(FIELDS):
        raise TypeError(f"setup(): takes a dictionary, or {', '.join(FIELDS)}")
    fields.update(more)
    missing = [name for name in FIELDS[:REQUIRED] if name not in fields]
    if missing:
        raise TypeError(f"setup(): {', '.join(missing)} missing")
    return fields


def read(fields: Mapping[str, Any]) -> Options:
    """Parses the options. Raises ConfigError with the field, its value and the allowed values."""
    if fields.get("engine") is not None and not fields.get("metadata_server"):
        # vLLM passes no metadata server when it reuses its other connector's TransferEngine.
        fields = {**fields, "metadata_server": NO_ADDRESS}
    for name in ("local_hostname", "metadata_server"):
        if not isinstance(fields.get(name), str) or not fields[name]:
            raise config_sources.refusal(name, fields.get(name), "must be given")
    _size_of_field(fields, "local_buffer_size")
    tenant = fields.get("tenant_id") or "default"
    if not isinstance(tenant, str) or not TENANT.fullmatch(tenant):
        raise ConfigError(f"tenant_id = {tenant!r}: must be {NAME_IN_WORDS}")
    master = fields.get("master_server_addr") or ""
    if not isinstance(master, str):
        raise config_sources.refusal("master_server_addr", master, "must be a string")
    _log_unused(fields)
    addresses: tuple[str, ...] = (master, fields["metadata_server"])
    if fields.get(LMCACHE_MASTER):
        addresses += (str(fields[LMCACHE_MASTER]),)
    segment_bytes = _size_of_field(fields, "global_segment_size")
    limit = os.environ.get(REGISTERED_VARIABLE)
    registered = read_size(limit, REGISTERED_VARIABLE) if limit else None
    return Options(
        fields["local_hostname"], segment_bytes, tenant, addresses, _devices(fields), registered
    )


def _devices(fields: Mapping[str, Any]) -> str:
    """Returns the RDMA devices that the fields name. Engines also call them ``device_name``."""
    named = str(fields.get("rdma_devices") or fields.get("device_name") or "")
    names = [name.strip() for name in named.split(",")]
    return ",".join(name for name in names if name not in ("", ALL_DEVICES))


def _log_unused(fields: Mapping[str, Any]) -> None:
    known = {*FIELDS, *DICT_ONLY, LMCACHE_MASTER}
    for name in sorted(map(str, fields.keys() - known)):
        near = config_sources.nearest(name, known)
        suggestion = f": did you mean `{near}`?" if near else ""
        log.warning("setup: the field `%s` is unknown and is ignored%s", name, suggestion)
    if without := [name for name in WITHOUT_EFFECT if fields.get(name)]:
        log.info("setup: these arguments have no effect: %s", ", ".join(without))


def _size_of_field(fields: Mapping[str, Any], name: str) -> int:
    return read_size(fields.get(name, 0), name)


def read_size(value: Any, name: str) -> int:
    """Converts a number or a string such as ``16MB`` to bytes. Raises ConfigError."""
    if isinstance(value, str):
        return parse_size(value, name)
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not 0 <= value < 1 << 62:
        raise ConfigError(f"{name} = {value!r}: must be a number of bytes, or a size such as 16MB")
    return int(value)


def find(options: Options) -> ClientConfig:
    """Finds the cluster as every client does (``p2pkv.config``). Raises ConfigError.

    An address that names etcd (``etcd://host:2379;host:2379``) or nodes (``tcp://host:4711``) is
    used only if the environment and the file set neither etcd nor seeds, because it may be meant
    for Mooncake.
    """
    config = load(ClientConfig, {})
    unused = [address for address in options.addresses if address not in ("", NO_ADDRESS)]
    address = next(filter(_place, unused), "")
    origin = config_sources.origins(config).get("etcd.endpoints")
    if address and (origin in (RUNS_HERE, BY_DEFAULT) or is_from_host_file(config)):
        config = load(ClientConfig, _place(address))
        unused = [other for other in unused if other != address]
    for other in unused:
        level = logging.WARNING if _place(other) else logging.INFO
        shown = config_sources.shown("address", other.rpartition("@")[2])
        log.log(level, "setup: ignoring the address %s and using %s", shown, described(config))
    return _with_devices(config, options.rdma_devices)


def _with_devices(config: ClientConfig, devices: str) -> ClientConfig:
    """Sets ``rdma_devices``, unless the environment or the file has set it."""
    if not devices or config.rdma_devices:
        return config
    try:
        return replace(config, rdma_devices=tuple(devices.split(",")))
    except ConfigError as e:
        log.warning("setup: ignoring rdma_devices, so all RDMA devices are used: %s", e)
        return config


def _place(address: str) -> dict[str, str]:
    """Converts an ``etcd://`` or ``tcp://`` address to client settings. Other addresses give {}."""
    scheme, _, rest = address.partition("://")
    hosts = [part for part in re.split("[;,]", rest) if part]
    if scheme == "etcd" and hosts:
        hosts = [host.removeprefix("etcd://") for host in hosts]
        return {"etcd.endpoints": ",".join(h if "://" in h else f"http://{h}" for h in hosts)}
    if scheme == "tcp" and hosts:
        return {"seeds": ",".join(f"tcp://{host.removeprefix('tcp://')}" for host in hosts)}
    return {}
