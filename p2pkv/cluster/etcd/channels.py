"""Creates a gRPC channel for each endpoint of an EtcdConfig."""

from __future__ import annotations

import logging
import ssl
from collections.abc import Callable
from functools import cache
from os.path import expanduser
from typing import Any, Generic, TypeVar
from urllib.parse import urlsplit

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from p2pkv.cluster.etcd.term_files import CERTIFIED_ADDRESS, can_move
from p2pkv.config import ETCD_SCHEMES, EtcdConfig, check_addresses
from p2pkv.config.config_sources import refusal
from p2pkv.config.config_syntax import is_host_name, read_small_file
from p2pkv.errors import ConfigError

log = logging.getLogger("p2pkv.etcd")

MESSAGE_BYTES_MAX = 64 * 1024 * 1024
"""The largest response that is accepted from etcd."""

_CHANNEL_OPTIONS = [
    # etcd closes connections that ping more often than every 5 s, or while no call is in flight.
    ("grpc.keepalive_time_ms", 6000),
    ("grpc.keepalive_timeout_ms", 2000),
    ("grpc.keepalive_permit_without_calls", 0),
    # Without this, pings stop after two on an idle stream, and a watch never notices a dead peer.
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 500),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    # Bandwidth probes are pings too, and would make the server end the connection.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
]

Answer = TypeVar("Answer")
Metadata = tuple[tuple[str, str], ...]


class Rpc(Generic[Answer]):
    """A method of etcd: its path and the type of its response."""

    def __init__(self, path: str, response: Callable[[], Answer]) -> None:
        self.path = f"/etcdserverpb.{path}"
        self.answer: Any = response

    def bind(self, connect: Callable[..., Any]) -> Any:
        return connect(
            self.path,
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=self._decode,
        )

    def _decode(self, data: bytes) -> Answer | None:
        """Decodes a response. Returns None if the bytes are not an etcd response."""
        try:
            response: Answer = self.answer.FromString(data)
        except DecodeError:
            return None
        return response


class Channels:
    """Creates the channels to etcd's endpoints. Raises ConfigError for an invalid configuration."""

    def __init__(self, config: EtcdConfig) -> None:
        self.targets = _targets(config)
        _check_fields(config)
        self._config = config
        self._files = _read_files(config)
        # An etcd created by ``p2pkv init`` can move to any host, and every host has its private
        # key. So TLS verifies a fixed name, since verifying the real address would add no security.
        name = [("grpc.ssl_target_name_override", CERTIFIED_ADDRESS)] if can_move(config) else []
        self._tls_options = [*_CHANNEL_OPTIONS, *name]

    def redirect(self, config: EtcdConfig) -> None:
        """Takes other endpoints for the channels that are opened from now on."""
        self.targets, self._config = _targets(config), config

    def open(self) -> list[Any]:
        """Returns a channel for each target, in the running event loop. Nothing is sent yet."""
        credentials = self._credentials()
        return [self._open(target, credentials) for target in self.targets]

    def reopen(self, index: int) -> Any:
        """Returns a new channel to one target."""
        return self._open(self.targets[index], self._credentials())

    def may_have_moved(self, index: int, channel: Any) -> bool:
        """Returns true if the target is a host name, and none of its known addresses connects.

        The caller should then reopen the channel. An existing channel repeats its DNS lookup only
        after 30 s, or after up to two minutes if lookups have been failing.
        """
        failing = channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE
        return failing and is_host_name(urlsplit(self._config.endpoints[index]).hostname or "")

    def read_again(self) -> bool:
        """Reads the certificate files again, and returns true if they have changed.

        A channel keeps the certificates that it was created with, so the caller must then ``open``
        new ones. While a file is missing or half written, this raises ConfigError and keeps the old
        files.
        """
        files = _read_files(self._config, self._files)
        changed = files != self._files
        self._files = files
        return changed

    def _credentials(self) -> Any:
        if not _tls(self._config):
            return None
        authority, certificate, key = self._files
        return grpc.ssl_channel_credentials(
            root_certificates=authority, private_key=key, certificate_chain=certificate
        )

    def _open(self, target: str, credentials: Any) -> Any:
        if credentials is None:
            return grpc.aio.insecure_channel(target, options=_CHANNEL_OPTIONS)
        return grpc.aio.secure_channel(target, credentials, options=self._tls_options)


def _targets(config: EtcdConfig) -> list[str]:
    check_addresses("etcd.endpoints", config.endpoints, ETCD_SCHEMES)
    return [_target(url, config) for url in config.endpoints]


def _target(url: str, config: EtcdConfig) -> str:
    parts = urlsplit(url)
    if (parts.scheme == "https") != _tls(config):
        raise ConfigError(
            f"etcd.endpoints = {url!r}: must be https:// for all endpoints or for none, "
            "and https:// if ca_file is set"
        )
    return parts.netloc


def _tls(config: EtcdConfig) -> bool:
    return bool(config.ca_file) or urlsplit(config.endpoints[0]).scheme == "https"


def _check_fields(config: EtcdConfig) -> None:
    if bool(config.cert_file) != bool(config.key_file):
        raise ConfigError("etcd.cert_file and etcd.key_file: must be given together")
    if config.password and not config.user:
        raise ConfigError("etcd.user = '': must be given with etcd.password")
    if config.cert_file and not _tls(config):
        _warn_unused(config.cert_file)


@cache
def _warn_unused(cert_file: str) -> None:
    log.warning(
        "etcd.cert_file = %r has no effect, and connections to etcd are not encrypted: write "
        "https:// in etcd.endpoints",
        cert_file,
    )


Files = tuple[bytes | None, bytes | None, bytes | None]
"""The contents of ca_file, cert_file and key_file."""


def _read_files(config: EtcdConfig, known: Files | None = None) -> Files:
    """Reads and validates the TLS files. Contents equal to ``known`` are not validated again.

    Raises ConfigError if a file is missing, invalid, or changing.
    """
    if not _tls(config):
        return None, None, None
    files = _contents(config)
    if files != known:
        _check_files(config)
        if files != _contents(config):
            raise ConfigError(
                "etcd.ca_file, etcd.cert_file, etcd.key_file: the files changed while they were "
                "being read"
            )
    return files


def _contents(config: EtcdConfig) -> Files:
    return (
        _read("ca_file", config.ca_file),
        _read("cert_file", config.cert_file),
        _read("key_file", config.key_file),
    )


def _check_files(config: EtcdConfig) -> None:
    """Raises ConfigError for an invalid TLS file. gRPC would only say that it cannot connect."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if config.ca_file:
        try:
            context.load_verify_locations(expanduser(config.ca_file))
        except (OSError, ValueError) as e:
            raise ConfigError(
                f"etcd.ca_file = {config.ca_file!r}: must hold certificates in PEM ({e})"
            ) from None
    if config.cert_file:
        try:
            context.load_cert_chain(expanduser(config.cert_file), expanduser(config.key_file), "")
        except (OSError, ValueError) as e:
            raise ConfigError(
                f"etcd.cert_file = {config.cert_file!r}, etcd.key_file = {config.key_file!r}: must "
                f"hold a certificate and its key in PEM, without a password ({e})"
            ) from None


def _read(field: str, path: str) -> bytes | None:
    if not path:
        return None
    try:
        return read_small_file(path)
    except OSError as e:
        raise refusal(f"etcd.{field}", path, f"must be a readable file ({e.strerror})") from None
