"""Signs and stores the files that a host needs for a manual etcd failover (a *take-over*).

They hold the host's current *term* (the identity of the etcd that it follows,
``cluster/etcd/terms.py``), the addresses of its peers, and its copy of the cluster metadata.

Inference engines know the cluster key, and their Unix user owns the node's directory, so neither
proves who wrote a file or message. Files and messages are therefore trusted only if they are signed
with etcd's private key. In a system-wide installation, engines cannot read that key unless they run
as root.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import ssl
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import msgspec

from p2pkv.cluster.etcd.terms import Peers, Term, if_host_is_lost
from p2pkv.config import EtcdConfig, host_files

T = TypeVar("T", bound=msgspec.Struct)

AUTHORITY_NAME = "p2pkv authority"
"""The common name of the certificate authority that ``p2pkv init`` creates, in every release."""
CERTIFIED_ADDRESS = "127.0.0.1"
"""Each certificate of that authority has this address, whichever host uses it."""
TERM_FILE = "etcd-term"
PEERS_FILE = "peers"
RECORDS_FILE = "records"
_BYTES_MAX = 32 << 20


def can_move(config: EtcdConfig) -> bool:
    """Returns True if ``p2pkv init`` created this etcd. Only such an etcd has terms."""
    if len(config.endpoints) != 1 or not (config.ca_file and config.key_file):
        return False
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with suppress(OSError, ValueError):  # The client says what is wrong with the file.
        context.load_verify_locations(os.path.expanduser(config.ca_file))
    subjects: list[object] = [authority["subject"] for authority in context.get_ca_certs()]
    return subjects == [((("commonName", AUTHORITY_NAME),),)]


def term_of(config: EtcdConfig) -> Term:
    """Returns the term that this host has saved for the etcd of these settings."""
    return TermFiles(config).term() if can_move(config) else Term()


def in_term(config: EtcdConfig, term: Term) -> EtcdConfig:
    """Returns the settings with the address that etcd has in this term."""
    return msgspec.structs.replace(config, endpoints=(term.url,)) if term.url else config


def take_over_advice(config: EtcdConfig) -> str:
    """Returns advice on replacing a lost etcd host, or "" if this etcd supports no take-over."""
    if not can_move(config):
        return ""
    return if_host_is_lost(in_term(config, TermFiles(config).term()).endpoints[0])


def folder_of_notes(settings: Path) -> Path:
    """Returns the directory for the signed files, given the directory of the host's settings.

    It must be writable by the node, and commands must be able to derive it from the settings.
    """
    return Path("/var/lib/p2pkv") if settings == host_files.SYSTEM else settings


class TermFiles:
    """Manages one host's signed files. Each call rereads the key, since it can be replaced."""

    def __init__(self, config: EtcdConfig) -> None:
        self._key_file = Path(os.path.expanduser(config.key_file))
        self.folder = folder_of_notes(self._key_file.parent)

    def signed(self, content: msgspec.Struct) -> bytes:
        """Returns a line of JSON and a line with its signature. Raises OSError."""
        line = msgspec.json.encode(content)
        return b"%s\n%s\n" % (line, self._signature(line, type(content)))

    def verified(self, signed: bytes, kind: type[T]) -> T | None:
        """Returns the content, or None unless it was signed with this host's key."""
        line, _, signature = signed.strip().partition(b"\n")
        with suppress(OSError, msgspec.DecodeError):
            if hmac.compare_digest(signature, self._signature(line, kind)):
                return msgspec.json.decode(line, type=kind)
        return None

    def _signature(self, line: bytes, kind: type[msgspec.Struct]) -> bytes:
        key = b"".join(self._key_file.read_bytes().split())
        if not key:
            raise OSError(f"{self._key_file} is empty")
        return hmac.digest(key, kind.__name__.encode() + line, hashlib.sha256).hex().encode()

    def noted(self, name: str, kind: type[T]) -> T | None:
        """Returns the content of a file, or None if it is missing, damaged or forged."""
        return self.verified(self._read(name), kind)

    def note(self, name: str, content: msgspec.Struct) -> None:
        """Replaces a file, and waits until it is synced. Raises OSError."""
        self._write(name, self.signed(content))

    def term(self) -> Term:
        return self.noted(TERM_FILE, Term) or Term()

    def peers(self) -> Peers:
        return self.noted(PEERS_FILE, Peers) or Peers()

    def note_term(self, term: Term) -> None:
        """Saves the term, unless the file has one that is as high. Raises OSError."""
        if term.rank > self.term().rank:
            self.note(TERM_FILE, term)

    def note_peers(self, peers: Peers) -> None:
        """Saves the peers. Raises OSError."""
        if peers != self.peers():
            self.note(PEERS_FILE, peers)

    def _read(self, name: str) -> bytes:
        # This may run as root, and another user may have replaced the file with a symlink or FIFO.
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
        with suppress(OSError), open(os.open(self.folder / name, flags), "rb") as file:
            return file.read(min(os.fstat(file.fileno()).st_size, _BYTES_MAX)) or b""
        return b""

    def _write(self, name: str, content: bytes) -> None:
        self.folder.mkdir(exist_ok=True)
        descriptor, fresh = tempfile.mkstemp(dir=self.folder, prefix=f".{name}.")
        try:
            with open(descriptor, "wb") as file:
                os.fchmod(descriptor, 0o644)  # Root and the node's user both write and read it.
                file.write(content)
                file.flush()
                os.fsync(descriptor)
            os.replace(fresh, self.folder / name)
        except OSError:
            os.unlink(fresh)
            raise
        folder = os.open(self.folder, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)
