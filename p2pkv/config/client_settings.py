"""The settings with which a client reconnects in another process, after a fork or unpickling."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import cached_property
from typing import Any

from p2pkv.config import ClientConfig, _known, config_sources
from p2pkv.config.config_sources import GivenValue, Source
from p2pkv.errors import ConfigError

_FILES = "key_file", "etcd.ca_file", "etcd.cert_file", "etcd.key_file"


class ClientSettings:
    """A picklable client configuration. The pickle stores where to find each secret, not the secret
    itself."""

    _kind = ClientConfig
    _source: Source
    _secrets: dict[str, str]
    """Maps each secret setting to the environment variable or absolute file path that sets it."""

    def __init__(self, config: ClientConfig, near_cache_bytes: int) -> None:
        self._kind = type(config)
        self.near_cache_bytes = near_cache_bytes
        self._directory = ""
        with suppress(OSError):  # The working directory may have been deleted.
            self._directory = os.getcwd()
        self.config = _with_absolute_paths(config, self._directory)

    def __getstate__(self) -> dict[str, Any]:
        source = config_sources.given(self.config)
        names = [name for name in source if config_sources.has_secret(name, source[name].value)]
        secrets = {n: _location(n, source.pop(n).origin, self._directory) for n in names}
        state = vars(self) | {"_source": source, "_secrets": secrets}
        del state["config"]
        return state

    @cached_property
    def config(self) -> ClientConfig:
        """The configuration. Raises ConfigError if this process lacks one of its secrets.

        It is not built while unpickling, where an exception would hang a ``multiprocessing.Pool``.
        """
        secrets = {name: _read(name, location) for name, location in self._secrets.items()}
        return config_sources.convert(self._kind, self._source | secrets)


def _with_absolute_paths(config: ClientConfig, directory: str) -> ClientConfig:
    """Resolves the paths now, since the files may be read again after a ``chdir``."""
    changes, origins = Source(), config_sources.origins(config)
    for name in _FILES:
        owner, _, field = name.rpartition(".")
        path = getattr(config.etcd if owner else config, field, "")
        # A key that was given in place of its path must stay recognizable, to be masked.
        if path and not os.path.isabs(path) and not config_sources.has_secret(name, path):
            absolute = os.path.join(directory, os.path.expanduser(path))
            changes[name] = GivenValue(absolute, origins.get(name, ""))
    if not changes:
        return config
    return config_sources.convert(type(config), config_sources.given(config) | changes)


def _location(name: str, origin: str, directory: str) -> str:
    if os.path.isfile(path := os.path.join(directory, origin)):
        return path
    if origin.startswith(config_sources.PREFIX):
        return origin
    raise TypeError(
        f"this client cannot be pickled, because {name} holds a secret that another process could "
        f"not look up: set it in {config_sources.variable_of(name)} or in the file that "
        "P2PKV_CONFIG names, instead of passing it as an argument"
    )


def _read(name: str, location: str) -> GivenValue:
    if os.path.isabs(location):
        source = config_sources.from_file(ClientConfig, location, _known())
    else:
        source = config_sources.from_environment(ClientConfig, os.environ, _known())
    if name not in source:
        raise ConfigError(
            f"{name}: this client was unpickled without its secret; set it in {location} for this "
            "process too",
            name,
        )
    return source[name]
