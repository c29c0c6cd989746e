"""Installs and starts the etcd that one host runs for its cluster, and keeps its certificates."""

from __future__ import annotations

import os
import tempfile
import time
from pathlib import Path
from urllib.parse import urlsplit

from p2pkv.commands.drain import POLL_S
from p2pkv.commands.hosts import certificates, leaving
from p2pkv.commands.hosts.installation import (
    AUTHORITY_KEY,
    SHARED_FILES,
    Installation,
)
from p2pkv.commands.hosts.ticket import JoinTicket
from p2pkv.commands.output import USAGE, Failure
from p2pkv.config import (
    NodeConfig,
    replace,
)
from p2pkv.errors import AuthorityUnavailable, ConfigError
from p2pkv.etcd_server import ENVIRONMENT, find_etcd, is_sound
from p2pkv.placement.records import View

ETCD_START_S = 120.0
"""A new etcd may take this long from opening its port to its first answer."""


def find_program() -> str:
    """Returns the path of an etcd that is fit for production. Raises Failure."""
    way_out = (
        "Install one from github.com/etcd-io/etcd/releases, or with `apt-get install etcd-server` "
        f"(Debian 12 or later). Put it on PATH, or its path into {ENVIRONMENT}. Or name a running "
        "etcd with --etcd."
    )
    try:
        program = find_etcd()
    except ConfigError:
        if os.environ.get(ENVIRONMENT):
            raise
        raise Failure(f"this host has no etcd. {way_out}", USAGE) from None
    if not is_sound(program):
        raise Failure(
            f"{program} does not run, is older than 3.4, or is one of 3.5.0 to 3.5.2, which can "
            f"corrupt their data (the extra `etcd` has such a one). {way_out}",
            USAGE,
        )
    return os.path.abspath(program)


def await_answer(config: NodeConfig) -> None:
    """Waits for a first answer. etcd opens its port earlier, and its client takes a handshake that
    nobody answers for a wrong setting."""
    deadline = time.monotonic() + ETCD_START_S
    while True:
        try:
            leaving.read_cluster(config)
            return
        except (AuthorityUnavailable, ConfigError):
            if time.monotonic() > deadline:
                raise
        time.sleep(POLL_S)


def read_with_ticket(config: NodeConfig) -> View:
    try:
        return leaving.read_cluster(config)
    except (AuthorityUnavailable, ConfigError) as e:
        raise Failure(
            f"etcd does not accept the ticket: {e}\nThe ticket may be that of an earlier cluster: "
            "`p2pkv init` on the first host names the current one. Also check this host's clock.",
            USAGE,
        ) from None


def make_certificates(host: Installation, config: NodeConfig) -> None:
    host.write(AUTHORITY_KEY, certificates.new_private_key())
    authority = certificates.new_authority(host.path(AUTHORITY_KEY))
    host.write_shared({"etcd.ca_file": authority, "etcd.key_file": certificates.new_private_key()})
    issue_certificate(host, config)


def issue_certificate(host: Installation, config: NodeConfig) -> None:
    """Writes a new certificate. The private key stays, so that a running etcd never reads a pair
    that does not match."""
    etcd = config.etcd
    address = str(urlsplit(etcd.endpoints[0]).hostname)
    certificate = certificates.new_certificate(
        Path(etcd.key_file), address, Path(etcd.ca_file), host.path(AUTHORITY_KEY)
    )
    host.write_shared({"etcd.cert_file": certificate})


def take_certificates(host: Installation, config: NodeConfig, ticket: JoinTicket) -> None:
    """Replaces the host's certificates with the ticket's, once etcd has accepted those."""
    files = {field: ticket.files[field] for field in SHARED_FILES if field in ticket.files}
    del files["key_file"]
    with tempfile.TemporaryDirectory() as folder:
        for field, content in files.items():
            Path(folder, field).write_text(content)
        read_with_ticket(replace(config, **{field: f"{folder}/{field}" for field in files}))
    host.write_shared(files)
