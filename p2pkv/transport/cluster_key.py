"""The cluster key (a shared secret), the tenants' keys derived from it, and their files.

::

    version = 1
    previous = "none"   # while the key is introduced; or, while it is changed, the one before
    key = "64 hexadecimal digits"

That is a cluster key file. Its optional field ``previous`` names what nodes accept besides ``key``:
"none" admits peers without a key, and during a rotation the field holds the old key.

A tenant's file is configured by the same setting, ``key_file``, but has different fields::

    version = 2
    cluster = "name"
    tenant = "name"
    prefix = "28 hexadecimal digits"
    read_only = false
    seeds = ["tcp://10.0.0.7:4711"]
    keys = ["the nodes' public key:the tenant's secret"]   # 64 hexadecimal digits each

The key itself is never used directly: each purpose has a subkey, which reveals nothing about the
others. No error or log message quotes the file, since any part of a damaged file may be the secret.
"""

from __future__ import annotations

import hmac
import json
import logging
import os
import secrets
import stat
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from functools import cache, lru_cache
from typing import Any

import msgspec

from p2pkv.config import key_syntax
from p2pkv.config.key_syntax import COPY_AGAIN, SECRET, TenantFile
from p2pkv.errors import ConfigError
from p2pkv.protocol import tenants
from p2pkv.protocol.tenants import Tenant

log = logging.getLogger("p2pkv.config")

VERSION = 1
NONE = "none"


class Purpose(Enum):
    """What a subkey is derived for. These strings are part of the protocol."""

    ID = b"id"
    CURVE_SERVER = b"curve server"
    CURVE_CLIENT = b"curve client"
    DATA = b"data connection"
    HTTP = b"http token"
    TENANT = b"tenant"


@dataclass(frozen=True, repr=False)
class Key:
    secret: bytes

    @classmethod
    def new(cls) -> Key:
        return cls(secrets.token_bytes(32))

    def derive(self, purpose: Purpose, context: bytes = b"") -> bytes:
        return hmac.digest(self.secret, b"p2pkv 1 " + purpose.value + b"\0" + context, "sha256")

    @property
    def id(self) -> str:
        """Returns a short id that tells keys apart, and may be shown."""
        return self.derive(Purpose.ID)[:4].hex()

    @property
    def token(self) -> str:
        """Returns the token that grants HTTP access only."""
        return self.derive(Purpose.HTTP).hex()

    @property
    def own_public(self) -> bytes:
        """Returns the public CURVE key with which a holder of this key connects."""
        return _public(self.derive(Purpose.CURVE_CLIENT))

    @property
    def nodes_public(self) -> bytes:
        """Returns the public CURVE key of the nodes."""
        return _public(self.derive(Purpose.CURVE_SERVER))

    def for_tenant(self, prefix: bytes, generation: int, read_only: bool) -> TenantKey:
        """Derives a tenant's key from the cluster's."""
        context = prefix + generation.to_bytes(8, "big") + (b"r" if read_only else b"w")
        return TenantKey(self.derive(Purpose.TENANT, context), self.nodes_public, prefix, read_only)

    def __repr__(self) -> str:
        return f"<key {self.id}>"


@dataclass(frozen=True, repr=False)
class TenantKey(Key):
    """A tenant's key. It has only the public key of the nodes, so it cannot impersonate a node."""

    nodes: bytes
    prefix: bytes
    read_only: bool

    @property
    def nodes_public(self) -> bytes:
        return self.nodes

    @property
    def session_mark(self) -> bytes:
        return tenants.session_mark(self.prefix, self.read_only)


@lru_cache(maxsize=2048)
def _public(secret: bytes) -> bytes:
    import zmq  # This takes long, and `p2pkv --help` imports this module.
    from zmq.utils import z85

    return bytes(z85.decode(zmq.curve_public(z85.encode(secret))))


Keys = tuple[Key | None, ...]
"""The accepted keys, newest first. None stands for peers without a key."""
KEYLESS: Keys = (None,)


def ids(keys: Keys) -> list[str]:
    return [key.id if key else NONE for key in keys]


def render(keys: Keys) -> str:
    key, *previous = (key.secret.hex() if key else NONE for key in keys)
    # The key comes last, so that a partially copied file is invalid.
    lines = [f"version = {VERSION}", *(f'previous = "{p}"' for p in previous), f'key = "{key}"']
    return "\n".join(["# The key of a p2pkv cluster. Keep it secret.", *lines, ""])


def tenant_keys(keys: Keys, tenant: Tenant, read_only: bool) -> list[TenantKey]:
    """Returns the keys of a tenant that nodes with these cluster keys accept, newest first."""
    return [
        key.for_tenant(tenant.prefix, generation, read_only)
        for key in filter(None, keys)
        for generation in tenant.generations
    ]


def render_for_tenant(
    keys: Keys, cluster: str, tenant: Tenant, read_only: bool = False, seeds: Sequence[str] = ()
) -> str:
    """Returns the content of a tenant's key file. ``keys`` are those of the cluster."""
    file = TenantFile(
        cluster=cluster,
        tenant=tenant.name,
        prefix=tenant.prefix.hex(),
        read_only=read_only,
        seeds=tuple(seeds),
        keys=tuple(
            f"{k.nodes.hex()}:{k.secret.hex()}" for k in tenant_keys(keys, tenant, read_only)
        ),
    )
    lines = [f"{name} = {json.dumps(value)}" for name, value in msgspec.to_builtins(file).items()]
    return "\n".join(["# The key of a tenant of a p2pkv cluster. Keep it secret.", *lines, ""])


def parse(content: bytes) -> Keys:
    """Returns the keys in the content of a key file. Raises ValueError."""
    return _parse(content)[0]


def _parse(content: bytes) -> tuple[Keys, TenantFile | None]:
    file = key_syntax.parse(content)
    if not isinstance(file, TenantFile):
        return _cluster_keys(file), None
    if not tenants.is_prefix(prefix := bytes.fromhex(file.prefix)):
        raise ValueError(key_syntax.DAMAGED)
    pairs = (map(bytes.fromhex, pair.split(":")) for pair in file.keys)
    return tuple(TenantKey(secret, nodes, prefix, file.read_only) for nodes, secret in pairs), file


def _cluster_keys(fields: dict[str, Any]) -> Keys:
    version = fields.get("version")
    if type(version) is int and version > VERSION:
        raise ValueError(f"has a version newer than {VERSION}: upgrade p2pkv")
    if version != VERSION or fields.keys() - {"previous"} != {"version", "key"}:
        raise ValueError(f"must hold `version = 1`, `key` and at most `previous`: {COPY_AGAIN}")
    key, previous = _key("key", fields["key"]), fields.get("previous")
    if previous is None:
        return (key,)
    return key, None if previous == NONE else _key("previous", previous)


def _key(name: str, value: object) -> Key:
    if not (isinstance(value, str) and SECRET.fullmatch(value.strip())):
        raise ValueError(f"`{name}` must be 64 hexadecimal digits in quotes: {COPY_AGAIN}")
    return Key(bytes.fromhex(value))


class KeyFile:
    """A key file, which may be replaced at any time. Without a ``path`` there is no key.

    Set ``exposed`` if other hosts can reach the node. A file that still admits peers without a key
    (``previous = "none"``) is then rejected. Raises ConfigError.
    """

    def __init__(self, path: str = "", *, exposed: bool = False) -> None:
        self.path = path and os.path.abspath(os.path.expanduser(path))
        self._exposed = exposed
        self._has_tenants = False
        self._complaint = ""
        self.keys, tenant = self._read() if path else (KEYLESS, None)
        self.tenant = tenant
        """The tenant key file's fields when it was first read, or None for a cluster key file."""
        self.prefix = bytes.fromhex(tenant.prefix) if tenant else b""
        """The bytes with which all keys of the tenant begin, or b"" for the cluster's key."""
        self.session_mark = _session_mark(self.keys)
        """The bytes with which a tenant's client ids begin, or b"" for the cluster's key."""

    def __str__(self) -> str:
        # Redact secrets, since the user may have given the key itself instead of a path.
        return f"key_file = {SECRET.sub('***', self.path)!r}"

    def require_cluster_key(self) -> None:
        """Raises ConfigError if this is a tenant's file."""
        if self.tenant is not None:
            why = f"is the key of the tenant {self.tenant.tenant!r}, and this needs the cluster's"
            raise ConfigError(f"{self}: {why}", "key_file")

    def set_has_tenants(self, has_tenants: bool) -> None:
        """Admits no peer without a key while the cluster has tenants, whatever the file says.

        Raises ConfigError if the cluster has tenants but no key file is set. The node must then not
        run.
        """
        self._has_tenants = has_tenants
        if has_tenants:
            if not self.path:
                raise ConfigError(
                    "key_file is not set, but the cluster has tenants, whose values anybody could "
                    "then read: set it to the cluster's key (P2PKV_KEY_FILE)",
                    "key_file",
                )
            self.keys = tuple(filter(None, self.keys))

    def reload(self) -> Keys:
        """Reads the file again, and returns the keys.

        An unusable file is logged and changes nothing.
        """
        if self.path:
            try:
                self.keys, self._complaint = self._read_again(), ""
            except ConfigError as e:
                if str(e) != self._complaint:
                    self._complaint = str(e)
                    log.warning("%s; the previous keys stay in use", e)
        return self.keys

    def _read_again(self) -> Keys:
        keys, tenant = self._read()
        prefix = bytes.fromhex(tenant.prefix) if tenant else b""
        if (prefix, _session_mark(keys)) != (self.prefix, self.session_mark):
            why = "is now for another tenant or permission, which needs a new client"
            raise ConfigError(f"{self}: {why}", "key_file")
        return self.keys if keys == self.keys else keys  # Gossip compares them by identity.

    def _read(self) -> tuple[Keys, TenantFile | None]:
        try:
            keys, tenant = _parse(self._content())
        except FileNotFoundError:
            why = (
                "no such file: copy the cluster's key file there, or create one with "
                "`p2pkv keys new`"
            )
        except (OSError, ValueError) as e:
            why = getattr(e, "strerror", None) or str(e)
        else:
            if None not in keys or not (self._exposed or self._has_tenants):
                return keys, tenant
            why = "still admits peers without a key: run `p2pkv keys require`, "
            why += "as the cluster has tenants" if self._has_tenants else "or set insecure"
        raise ConfigError(f"{self}: {why}", "key_file")

    def _content(self) -> bytes:
        content = key_syntax.content_of(self.path)
        if os.stat(self.path).st_mode & (stat.S_IROTH | stat.S_IWOTH):
            _warn_once(f"{self} is accessible to every user of this host: run `chmod o-rw` on it")
        return content


def _session_mark(keys: Keys) -> bytes:
    return keys[0].session_mark if isinstance(keys[0], TenantKey) else b""


@cache
def _warn_once(text: str) -> None:
    log.warning("%s", text)
