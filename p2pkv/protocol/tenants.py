"""Describes the tenants of a cluster, and the prefixes that keep their keys apart. Pure.

A tenant's client puts the tenant's prefix before each key, and nodes refuse its keys without it. So
the store, the logs and the disk need no field for it. ``_native/tenant.h`` has the same layout::

    MAGIC (8 bytes) · slot (1 byte) · serial (5 bytes)

The slot selects the tenant's accounts in a node. The serial is random, so that a tenant which gets
the slot of a removed one has other keys. These six bytes have their highest bit set, so none of
them is the brace of a tag.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta as Limit

from p2pkv import types

MAGIC: Final = b"\xff\xfetenant"
SERIAL_BYTES: Final = 5
PREFIX_BYTES: Final = len(MAGIC) + 1 + SERIAL_BYTES
TENANTS_MAX: Final = 127
"""Tenants have the slots from 1 to this. Slot 0 stands for the holders of the cluster's key."""

Prefix = Annotated[bytes, Limit(min_length=PREFIX_BYTES, max_length=PREFIX_BYTES)]
Share = Annotated[float, Limit(ge=0, le=1)]


def prefix_of(slot: int, serial: bytes) -> bytes:
    """Returns the prefix of a tenant. ``serial`` is SERIAL_BYTES random bytes."""
    return MAGIC + bytes(0x80 | byte for byte in (slot, *serial))


def slot_of(key: bytes) -> int:
    """Returns the slot of the tenant that a key or a prefix belongs to, or 0."""
    return key[len(MAGIC)] & 0x7F if len(key) >= PREFIX_BYTES and key.startswith(MAGIC) else 0


class Tenant(msgspec.Struct, frozen=True, kw_only=True):
    """One tenant. The shares are fractions of each node's memory and disk."""

    name: Annotated[str, Limit(pattern=rf"^{types.NAME}\Z")]
    prefix: Prefix
    memory_min: Share = 0.0
    memory_max: Share = 1.0
    disk_min: Share = 0.0
    disk_max: Share = 1.0
    trusted: bool = False
    """True if the tenant may use shared memory and RDMA, which open a node's whole memory."""

    @property
    def slot(self) -> int:
        return slot_of(self.prefix)


class Tenants(msgspec.Struct, frozen=True, kw_only=True):
    """All tenants of a cluster, as one record in etcd. It holds no secret."""

    version: int = 0
    """This rises with each change."""
    present: Annotated[tuple[Tenant, ...], Limit(max_length=TENANTS_MAX)] = ()
    removed: tuple[Prefix, ...] = ()
    """Nodes erase the values with these prefixes, also if they return later. The newest is last."""
