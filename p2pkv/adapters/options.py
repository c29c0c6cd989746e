"""What the options of all adapters have in common: where the cluster is, and how patient to be."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from typing import Any, Self

import msgspec

from p2pkv.adapters import logs
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.client import Client
from p2pkv.config import ClientConfig, Duration, build, load
from p2pkv.errors import ConfigError, P2PKVError
from p2pkv.settings import config_sources

log = logs.logger(__name__)

SECTION = "p2pkv"
"""Where our options stand among those of an engine."""
CONNECT_MIN_S = 0.001


class ClusterOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Times in seconds, sizes in bytes."""

    cluster: str | None = None
    etcd_endpoints: str | tuple[str, ...] | None = None
    """A list, or comma-separated. What is left out is found as ``p2pkv.config`` says."""
    seeds: str | tuple[str, ...] | None = None
    """Control endpoints of some nodes, likewise."""
    key_file: str | None = None
    """The cluster's key, if it has one."""
    path: str | None = None
    """How bytes travel (see ClientConfig)."""
    connect_timeout_s: Duration = 5.0
    """So long the engine's start waits for the cluster; without it, it starts all the same."""
    cache: dict[str, Any] = {}
    """Fields of CacheConfig, on top of those from the environment."""

    @classmethod
    def read(cls, given: Any) -> Self:
        """The first thing that an adapter does, so from here on the engine's log is ours.

        Raises ConfigError, which names field, value and what is allowed.
        """
        logs.join_engine()
        if not isinstance(given, Mapping):  # its text is not shown: it may hold a password
            kind = type(given).__name__
            raise ConfigError(f"{SECTION}: must be an object with p2pkv's options, not {kind}")
        for name in given:
            if name not in cls.__struct_fields__ and (place := _place_of(name)):
                raise ConfigError(f"`{name}` is no option of an engine: set it {place}", name)
        return build(cls, given)

    @classmethod
    def read_section(cls, extra: Mapping[str, Any]) -> Self:
        """``read`` of our section of an engine's options; warns of ours that stand beside it."""
        options = cls.read(extra.get(SECTION, {}))
        ours = {*cls.__struct_fields__, *CacheConfig.__struct_fields__}
        for name in map(str, extra):
            if name == SECTION or name.endswith((".module_path", ".class_name")):
                continue
            if name in ours or SECTION in name.lower() or config_sources.nearest(name, [SECTION]):
                log.warning('`%s` is not looked at: options belong into "%s": {...}', name, SECTION)
        return options

    def warn_unused(self, names: Iterable[str], where: str) -> None:
        """Of those among these options that are set."""
        defaults = type(self)()
        for name in names:
            if getattr(self, name) != getattr(defaults, name):
                log.warning("the option %s has no effect %s", name, where)

    def client_config(self) -> ClientConfig:
        """Raises ConfigError."""
        names = {"cluster", "etcd_endpoints", "seeds", "key_file", "path"}
        given = {name.replace("etcd_", "etcd."): getattr(self, name) for name in names}
        return load(ClientConfig, given)

    def cache_config(self) -> CacheConfig:
        """Raises ConfigError."""
        return load(CacheConfig, self.cache)

    def open(self, log: logging.Logger) -> Cache:
        """A cache, and a warning if the cluster does not answer. Raises ConfigError."""
        where, config = self.client_config(), self.cache_config()
        cache = Cache(Client.from_config(where), config, owned=True, measures=True)
        try:
            cache.connect(max(self.connect_timeout_s, CONNECT_MIN_S))
        except P2PKVError as e:
            log.warning("%s is not reached, and all is a miss until it is: %s", described(where), e)
        else:
            log.info("%s is reached", described(where))
        return cache


def described(config: ClientConfig) -> str:
    """Which cluster, where, and who said so; without secrets."""
    field = "etcd.endpoints" if config.etcd else "seeds"
    place = config_sources.shown(
        field, ",".join(config.etcd.endpoints if config.etcd else config.seeds)
    )
    origin = config_sources.origins(config).get(field) or "the engine's options"
    return f"cluster {config.cluster!r} at {place} (from {origin})"


def _place_of(name: str) -> str:
    """Where a field of another configuration is set; empty if it is none."""
    if name in CacheConfig.__struct_fields__:
        return 'in "cache": {...}'
    for field in config_sources.fields(ClientConfig):
        if name in (field, field.replace(".", "_"), *field.split(".")):
            return f"by {config_sources.variable_of(field)}, or in the file that P2PKV_CONFIG names"
    return ""


__all__ = ["ClusterOptions", "described"]
