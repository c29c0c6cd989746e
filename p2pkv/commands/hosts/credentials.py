"""Creates, renews and revokes a host's etcd credentials, and installs them from a ticket.

A ticket is the file that ``p2pkv init`` writes and ``p2pkv join`` reads to add a host.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pkv.cluster.etcd.term_files import RECORDS_FILE, TermFiles, can_move
from p2pkv.cluster.metadata.local_metadata import LocalMetadata
from p2pkv.cluster.metadata.records import View
from p2pkv.commands.hosts import addresses, certificates, own_etcd
from p2pkv.commands.hosts.installation import AUTHORITY_KEY, SHARED_FILES, Installation
from p2pkv.commands.hosts.services import services_of
from p2pkv.commands.hosts.ticket import JoinTicket
from p2pkv.commands.output import USAGE, Failure, say
from p2pkv.config import NodeConfig, replace
from p2pkv.errors import AuthorityUnavailable, ConfigError


def make(host: Installation, config: NodeConfig) -> None:
    """Creates and installs a new CA, and a new private key and certificate for etcd."""
    host.write(AUTHORITY_KEY, certificates.new_private_key())
    authority = certificates.new_authority(host.path(AUTHORITY_KEY))
    with _local_metadata_signed_again(config):
        key = certificates.new_private_key()
        host.write_shared({"etcd.ca_file": authority, "etcd.key_file": key})
    renew(host, config)


def renew(host: Installation, config: NodeConfig) -> None:
    """Issues and installs a new certificate for etcd and its clients.

    It reuses the private key, so that a running etcd never reads a mismatched key and certificate.
    """
    _require_own_etcd(host, config)
    if not host.path(AUTHORITY_KEY).exists():
        raise Failure(
            "--renew: run this on the host that created the certificate. If that host is gone, "
            "`p2pkv init --revoke` on the host with etcd recreates all certificates",
            USAGE,
        )
    own_etcd.certify(host, config)


def revoke(host: Installation, config: NodeConfig) -> None:
    """Replaces all etcd credentials that a ticket contains, and leaves etcd stopped.

    If etcd started before all hosts had the new credentials, it would lock out the remaining hosts,
    and their buckets would be reassigned.
    """
    _require_own_etcd(host, config)
    if not host.record.etcd_program:
        raise Failure(f"--revoke: run this on the host of {config.etcd.endpoints[0]}", USAGE)
    certificates.new_private_key()  # Without openssl, this fails while etcd still runs.
    services_of(host).stop_etcd()
    make(host, config)
    say(
        "etcd is stopped. Run `p2pkv join TICKET --renew` with the new ticket on all other hosts, "
        "and then `p2pkv init` here. After a leak, change the cluster's key too."
    )


def _require_own_etcd(host: Installation, config: NodeConfig) -> None:
    if not (host.record.etcd_program or can_move(config.etcd)):
        raise Failure(
            "this cluster uses an external etcd: replace its certificates in "
            f"{host.folders.settings}, and run a plain `p2pkv init` to put them into the ticket",
            USAGE,
        )


def take(host: Installation, config: NodeConfig, ticket: JoinTicket) -> bool:
    """Installs the ticket's certificates, after testing that etcd accepts them.

    If etcd is stopped for ``init --revoke``, installs them untested and returns False.
    """
    files = {field: ticket.files[field] for field in SHARED_FILES if field in ticket.files}
    del files["key_file"]
    is_revocation = can_move(config.etcd) and (
        files.get("etcd.key_file") != Path(config.etcd.key_file).read_text()
    )
    if is_revocation and host.record.etcd_program:
        raise Failure("this ticket is revoked: `p2pkv init` here writes the current one", USAGE)
    is_stopped = is_revocation and not _listens(config)
    if is_stopped:
        say("etcd is stopped. When all hosts have this ticket, run `p2pkv init` on its host.")
    else:
        with tempfile.TemporaryDirectory() as folder:
            for field, content in files.items():
                Path(folder, field).write_text(content)
            read_with_ticket(replace(config, **{field: f"{folder}/{field}" for field in files}))
    if is_revocation:
        host.path(AUTHORITY_KEY).unlink(missing_ok=True)
    if AUTHORITY_KEY in ticket.files:
        files[AUTHORITY_KEY] = ticket.files[AUTHORITY_KEY]
    with _local_metadata_signed_again(config):
        host.write_shared(files)
    return not is_stopped


def take_missing_authority_key(host: Installation, config: NodeConfig, ticket: JoinTicket) -> None:
    """Installs the CA's private key if it is missing. Tickets up to version 0.6 did not include
    it."""
    key = ticket.files.get(AUTHORITY_KEY)
    is_missing = can_move(config.etcd) and not host.path(AUTHORITY_KEY).exists()
    if (
        key
        and is_missing
        and ticket.files.get("etcd.ca_file") == Path(config.etcd.ca_file).read_text()
    ):
        host.write(AUTHORITY_KEY, key)


def _listens(config: NodeConfig) -> bool:
    try:
        return bool(addresses.reach(config.etcd.endpoints[0], "etcd"))
    except Failure:
        return False


@contextmanager
def _local_metadata_signed_again(config: NodeConfig) -> Iterator[None]:
    files = TermFiles(config.etcd)
    term, peers, records = files.term(), files.peers(), files.noted(RECORDS_FILE, LocalMetadata)
    try:
        yield
    finally:
        files.note_term(term)
        files.note_peers(peers)
        if records:
            files.note(RECORDS_FILE, records)


def read_with_ticket(config: NodeConfig) -> View:
    try:
        return own_etcd.read_cluster(config)
    except (AuthorityUnavailable, ConfigError) as e:
        raise Failure(
            f"etcd does not accept the ticket: {e}\nThe ticket may be revoked, or belong to an "
            "earlier cluster: `p2pkv init` on any host of the cluster writes a current one. Also "
            "check this host's clock.",
            USAGE,
        ) from None
