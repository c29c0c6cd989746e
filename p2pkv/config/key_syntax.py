"""Parses a key file, which holds the secret keys of a cluster or of a tenant.

``transport/cluster_key.py`` explains what its fields mean. Error messages never quote the file's
content, since any part of a damaged file may be the secret.
"""

from __future__ import annotations

import os
import re
import stat
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta as Limit

from p2pkv import types
from p2pkv.config import config_syntax

TENANT_VERSION = 2
FILE_BYTES_MAX = 64 << 10
SECRET = re.compile(r"[0-9a-fA-F]{64}")
COPY_AGAIN = "copy it again from where `p2pkv keys` created it"
DAMAGED = "is a damaged tenant key file: get it again from the operator"

_Name = Annotated[str, Limit(pattern=rf"^{types.NAME}\Z")]
_Pair = Annotated[str, Limit(pattern=rf"^{SECRET.pattern}:{SECRET.pattern}\Z")]


class TenantFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The fields of a tenant's key file."""

    version: int = TENANT_VERSION
    cluster: _Name
    tenant: _Name
    prefix: Annotated[str, Limit(pattern=r"^[0-9a-f]{28}\Z")]
    read_only: bool
    seeds: tuple[str, ...] = ()
    keys: Annotated[tuple[_Pair, ...], Limit(min_length=1, max_length=4)]

    def __repr__(self) -> str:
        return f"<key file of {self.tenant}>"


def content_of(path: str) -> bytes:
    """Returns the content of a key file. Raises OSError or ValueError."""
    status = os.stat(path)
    if not stat.S_ISREG(status.st_mode) or status.st_size > FILE_BYTES_MAX:
        raise ValueError("must be a key file created by `p2pkv keys`")
    return Path(path).read_bytes()


def parse(content: bytes) -> TenantFile | dict[str, Any]:
    """Parses a key file. Raises ValueError if it is malformed.

    Returns a TenantFile for a tenant's key file, and otherwise the unvalidated TOML fields.
    """
    try:
        fields = config_syntax.parse_toml(content)
    except ValueError as e:
        line = re.search(r"at line \d+", str(e))
        raise ValueError(f"is not TOML{f' {line[0]}' if line else ''}: {COPY_AGAIN}") from None
    if fields.get("version") != TENANT_VERSION or "tenant" not in fields:
        return fields
    try:
        return msgspec.convert(fields, TenantFile)
    except msgspec.ValidationError:
        raise ValueError(DAMAGED) from None


def tenant_file_at(path: str | Path) -> TenantFile | None:
    """Returns the tenant key file at ``path``, or None if it is unreadable or not a tenant's."""
    try:
        found = parse(content_of(os.path.expanduser(path)))
    except (OSError, ValueError):
        return None
    return found if isinstance(found, TenantFile) else None
