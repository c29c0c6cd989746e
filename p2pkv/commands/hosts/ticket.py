"""Writes and reads the ticket, which holds everything that a host needs to join a cluster.

A ticket is a header, followed by a base64-encoded checksum and JSON body. Error messages never
quote a ticket, since it contains the cluster key.
"""

from __future__ import annotations

import base64
import hashlib
import sys
from pathlib import Path

import msgspec

from p2pkv.cluster.etcd.terms import Term
from p2pkv.commands.output import USAGE, Failure

HEADER = b"p2pkv-ticket-1:"
_BYTES_MAX = 1 << 20
_CHECKSUM_BYTES = hashlib.sha256().digest_size
_COPY_AGAIN = "copy it again from a host of the cluster, where `p2pkv init` prints its path"
OF_THE_CLUSTER = (
    "cluster",
    "bucket_count",
    "replication_factor",
    "min_in_sync",
    "encrypt",
    "rdma_trusted",
    "etcd.endpoints",
    "etcd.user",
    "etcd.password",
)
"""The cluster-wide settings. A ticket contains only these, and only if its issuing host sets
them."""


class JoinTicket(msgspec.Struct, frozen=True):
    """The content of a ticket."""

    settings: dict[str, str]
    """The settings that all nodes share, by the names of their fields."""
    files: dict[str, str]
    """The content of the cluster key file and of etcd's TLS files, keyed by setting name."""
    term: Term = msgspec.field(default_factory=Term)

    def __repr__(self) -> str:
        return "<ticket>"

    def encode(self) -> str:
        body = msgspec.json.encode(self, order="sorted")
        return (HEADER + base64.b64encode(hashlib.sha256(body).digest() + body)).decode() + "\n"


def read_ticket(path: str) -> JoinTicket:
    """Reads a ticket from a file, or from stdin if ``path`` is "-". Raises Failure."""
    if HEADER.decode() in path:
        raise Failure(
            "pass the ticket's path, or - for stdin, because command lines are visible to all "
            "users",
            USAGE,
        )
    if path == "-":
        return decode(sys.stdin.buffer.read(_BYTES_MAX), "stdin")
    try:
        with Path(path).open("rb") as file:
            return decode(file.read(_BYTES_MAX), path)
    except OSError as e:
        raise Failure(f"cannot read the ticket {path}: {e.strerror}", USAGE) from None


def _is_in_order(ticket: JoinTicket) -> bool:
    """Returns True if the ticket is complete, and has only known settings with printable values.

    The checksum is not enough: anyone can compute it, and the settings are written to files that
    systemd reads as root.
    """
    settings = ticket.settings
    is_whole = "etcd.endpoints" in settings and "key_file" in ticket.files
    are_known = settings.keys() <= set(OF_THE_CLUSTER)
    is_whole &= ticket.term.url in ("", settings.get("etcd.endpoints"))
    return is_whole and are_known and all(value.isprintable() for value in settings.values())


def decode(content: bytes, source: str) -> JoinTicket:
    """Returns the ticket in ``content``, even if its line was wrapped. Raises Failure."""
    content = b"".join(content.split())
    if not content.startswith(HEADER):
        raise Failure(f"{source} holds no ticket of this version of p2pkv: {_COPY_AGAIN}", USAGE)
    try:
        decoded = base64.b64decode(content.removeprefix(HEADER), validate=True)
        checksum, body = decoded[:_CHECKSUM_BYTES], decoded[_CHECKSUM_BYTES:]
        if hashlib.sha256(body).digest() == checksum:
            ticket = msgspec.json.decode(body, type=JoinTicket)
            if _is_in_order(ticket):
                return ticket
    except (ValueError, RecursionError, msgspec.DecodeError):
        pass
    raise Failure(f"the ticket in {source} is damaged: {_COPY_AGAIN}", USAGE)
