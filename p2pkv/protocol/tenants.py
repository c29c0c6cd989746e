"""Describes a cluster's tenants, and the prefixes that give each its own key namespace.

A tenant's client puts the tenant's prefix before each key, and nodes reject that client's keys if
they lack the prefix. So the store, the logs and the disk need no tenant field. The prefix has this
layout, which ``_native/tenant.h`` repeats::

    MAGIC (8 bytes) · slot (1 byte) · serial (5 bytes)

The slot is the index of the tenant's usage and quota counters on each node. The serial is random,
so a new tenant that reuses a removed tenant's slot still gets a different prefix. The slot and
serial bytes all have their high bit set, so they cannot be mistaken for the ``{`` or ``}`` of a
hash tag, the part of a key that selects its bucket (``ring.route``).

Rotating a tenant's key file creates a new *generation* of credentials. It raises ``generation`` to
the Unix time in units of 2^-20 s, plus a random fraction of a second. Nodes accept the generations
from ``oldest_generation`` to ``generation``, plus ``previous_generation`` unless it is null.

A credential's secret is the HMAC-SHA256, under the cluster's key, of ``p2pkv 1 tenant\\0``, the
prefix, the generation (8 bytes, big-endian), and ``w``, or ``r`` if it is read-only. Its session
ids begin with the byte ``0x80 + slot`` and that letter.

Does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import reduce
from random import Random
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta as Limit
from msgspec.structs import replace

from p2pkv import types
from p2pkv.errors import InvalidArgument

MAGIC: Final = b"\xff\xfetenant"
SERIAL_BYTES: Final = 5
PREFIX_BYTES: Final = len(MAGIC) + 1 + SERIAL_BYTES
TENANTS_MAX: Final = 127
"""Tenants have the slots from 1 to this. Slot 0 stands for the holders of the cluster's key."""

ROUNDING: Final = 1e-9
"""Shares that are meant to add up to 1 may exceed it by this much."""

GENERATIONS_PER_S: Final = 1 << 20
"""Key generation numbers are Unix timestamps with this many ticks per second. They are small enough
for JSON parsers to represent exactly."""

Count = Annotated[int, Limit(ge=0, lt=1 << 62)]
Prefix = Annotated[bytes, Limit(min_length=PREFIX_BYTES, max_length=PREFIX_BYTES)]
Share = Annotated[float, Limit(ge=0, le=1)]


def prefix_of(slot: int, serial: bytes) -> bytes:
    """Returns the prefix of a tenant. ``serial`` is SERIAL_BYTES random bytes."""
    return MAGIC + bytes(0x80 | byte for byte in (slot, *serial))


def slot_of(key: bytes) -> int:
    """Returns the slot of the tenant that a key or a prefix belongs to, or 0."""
    return key[len(MAGIC)] & 0x7F if len(key) >= PREFIX_BYTES and key.startswith(MAGIC) else 0


def is_prefix(prefix: bytes) -> bool:
    """Returns True if ``prefix_of`` can have made these bytes."""
    slot = slot_of(prefix)
    return slot > 0 and prefix == prefix_of(slot, prefix[-SERIAL_BYTES:])


def session_mark(prefix: bytes, read_only: bool) -> bytes:
    """Returns the two bytes with which the ids of a tenant's clients and sessions must begin.

    Clients choose their own ids. The mark encodes the tenant's slot and permission, so a tenant
    cannot claim another client's id. Ids outside any tenant begin with a letter instead.
    """
    return bytes((0x80 | slot_of(prefix),)) + (b"r" if read_only else b"w")


def in_range(key: bytes, prefix: bytes) -> bool:
    """Returns True if a scan or a ``delete_range`` of this prefix includes the key.

    A prefix shorter than MAGIC, such as the empty prefix, never matches a tenant's keys.
    """
    return key.startswith(prefix) and (len(prefix) >= len(MAGIC) or not key.startswith(MAGIC))


def without_prefix(key: bytes) -> bytes:
    """Returns a key or range prefix without its tenant prefix, if it has one."""
    return key[PREFIX_BYTES:] if slot_of(key) else key


def slot_of_session(id: bytes) -> int:
    """Returns the slot in the ``session_mark`` of an id, or 0 if it has no mark."""
    return id[0] & 0x7F if id[1:2] in (b"r", b"w") and id[0] & 0x80 else 0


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
    generation: Count = 0
    """The number from which the secrets of the newest key are derived. See ``next_generation``."""
    oldest_generation: Count = 0
    """Nodes accept the generations from this one to ``generation``. It is at most 1 lower."""
    previous_generation: Count | None = None
    """During a key rotation, the old generation if it is below ``generation - 1`` and so does not
    fit in ``oldest_generation``."""
    trust_changed: Count | None = None
    """When ``trusted`` last changed, in Unix microseconds, or 0. It identifies the later change
    when two diverged records are merged. It is None in a record that was last written by
    release 0.7 or earlier."""

    def __post_init__(self) -> None:
        if not is_prefix(self.prefix):
            raise ValueError("the prefix is not that of a tenant")
        for kind in ("memory", "disk"):
            if (least := getattr(self, f"{kind}_min")) > (most := getattr(self, f"{kind}_max")):
                raise ValueError(
                    f"--{kind}-min would be {100 * least:g}% and --{kind}-max {100 * most:g}%, but "
                    "a guaranteed share must not exceed the maximum share: give both"
                )
        behind, previous = self.generation - self.oldest_generation, self.previous_generation
        if behind not in (0, 1) or (
            previous is not None and (behind or previous >= self.generation)
        ):
            raise ValueError("one or two generations of the key must be accepted")

    @property
    def generations(self) -> tuple[int, ...]:
        """The generations of the key that are accepted, newest first."""
        if self.previous_generation is not None:
            return self.generation, self.previous_generation
        return tuple(range(self.generation, self.oldest_generation - 1, -1))

    @property
    def slot(self) -> int:
        return slot_of(self.prefix)


class Tenants(msgspec.Struct, frozen=True, kw_only=True):
    """All tenants of a cluster, as one record in etcd. It holds no secret."""

    version: Count = 0
    """This rises with each change."""
    present: Annotated[tuple[Tenant, ...], Limit(max_length=TENANTS_MAX)] = ()
    removed: tuple[Prefix, ...] = ()
    """The prefixes of removed tenants, oldest first. Nodes erase the values with these prefixes,
    even a node that was down during the removal."""

    def __post_init__(self) -> None:
        present = self.present
        if not len(present) == len({t.name for t in present}) == len({t.slot for t in present}):
            raise ValueError("two tenants have the same name or slot")
        if not all(map(is_prefix, self.removed)):
            raise ValueError("a removed prefix is not that of a tenant")
        if {t.prefix for t in present}.intersection(self.removed):
            raise ValueError("a tenant is both present and removed")
        for kind in ("memory", "disk"):
            if (total := sum(getattr(t, f"{kind}_min") for t in present)) > 1 + ROUNDING:
                raise ValueError(
                    f"the guaranteed shares of the {kind} would add up to {100 * total:g}%, "
                    f"and must not exceed 100%: lower --{kind}-min, of this tenant or another"
                )

    @property
    def prefixes(self) -> set[bytes]:
        """The prefixes of the present and the removed tenants."""
        return {*self.removed, *(tenant.prefix for tenant in self.present)}

    def named(self, name: str) -> Tenant:
        """Returns the tenant of this name. Raises InvalidArgument if there is none."""
        for tenant in self.present:
            if tenant.name == name:
                return tenant
        raise InvalidArgument(f"there is no tenant {name!r}; `p2pkv tenants list` shows them")


Change = Callable[[Tenants], Tenants]


def added(tenants: Tenants, name: str, serial: bytes, **fields: Any) -> Tenants:
    """Returns the record with one more tenant. Raises InvalidArgument.

    The tenant gets the slot that has been free the longest, since nodes may still be erasing the
    values of the slot's last owner. Repeating the change with the same ``serial`` does nothing.
    """
    if not re.fullmatch(types.NAME, name):
        raise InvalidArgument(f"the tenant's name {name!r} must be {types.NAME_IN_WORDS}")
    for tenant in tenants.present:
        if tenant.name == name:
            if tenant.prefix == prefix_of(tenant.slot, serial):
                return tenants
            raise InvalidArgument(f"the tenant {name!r} exists already")
    free = set(range(1, TENANTS_MAX + 1)) - {t.slot for t in tenants.present}
    if not free:
        raise InvalidArgument(f"a cluster has at most {TENANTS_MAX} tenants")
    freed = {slot_of(prefix): turn for turn, prefix in enumerate(tenants.removed)}
    slot = min(free, key=lambda slot: (freed.get(slot, -1), slot))
    new = {"name": name, "prefix": prefix_of(slot, serial), **fields}
    return _next(tenants, [*tenants.present, new], tenants.removed)


def changed(tenants: Tenants, name: str, *, unix_time: float = 0, **fields: Any) -> Tenants:
    """Returns the record with the given fields of one tenant updated. Raises InvalidArgument."""
    old = tenants.named(name)
    new = msgspec.structs.asdict(old) | fields
    if "trusted" in fields:
        new["trust_changed"] = max((old.trust_changed or 0) + 1, int(unix_time * 1e6))
    return _next(tenants, [new if t is old else t for t in tenants.present], tenants.removed)


def with_shares(tenants: Tenants, name: str, **fields: Any) -> Tenants:
    """Like ``changed``, but keeps a disk quota equal to its memory quota if the two were equal
    before.

    A disk quota that is given explicitly in ``fields`` takes precedence. If carrying the change
    over to the disk would make the record invalid, only ``fields`` are applied.
    """
    old = tenants.named(name)
    following = {
        disk: fields[memory]
        for memory, disk in (("memory_min", "disk_min"), ("memory_max", "disk_max"))
        if memory in fields and getattr(old, disk) == getattr(old, memory)
    }
    with suppress(InvalidArgument):
        return changed(tenants, name, **following | fields)
    return changed(tenants, name, **fields)


def next_generation(tenant: Tenant, unix_time: float, chance: Random) -> int:
    """Returns a key generation that the tenant has never used, even if etcd has lost some
    rotations.

    The generation is based on the current time, because a counter would repeat after etcd is
    restored from a backup, and reissue a retired key. A timestamp also sorts after the lost
    generations, which ``merged`` relies on. A random offset guards against repeats if the clock is
    wrong.
    """
    least = max(tenant.generation + GENERATIONS_PER_S, int(unix_time * GENERATIONS_PER_S))
    return least + chance.randrange(GENERATIONS_PER_S)


def accepting(newest: int, previous: int | None = None) -> dict[str, Any]:
    """Returns the tenant fields with which these key generations are accepted."""
    is_adjacent = previous == newest - 1
    return {
        "generation": newest,
        "oldest_generation": previous if is_adjacent else newest,
        "previous_generation": None if is_adjacent else previous,
    }


def without(tenants: Tenants, name: str) -> Tenants:
    """Returns the record in which a tenant is removed. Raises InvalidArgument."""
    old = tenants.named(name)
    present = [t for t in tenants.present if t is not old]
    return _next(tenants, present, (*tenants.removed, old.prefix))


def _next(tenants: Tenants, present: Sequence[object], removed: Sequence[bytes]) -> Tenants:
    dated = [
        each | {"trust_changed": each.get("trust_changed") or 0}
        for each in msgspec.to_builtins(present)
    ]
    fields = {"version": tenants.version + 1, "present": dated, "removed": removed}
    try:
        return msgspec.convert(msgspec.to_builtins(fields), Tenants)
    except msgspec.ValidationError as e:
        raise InvalidArgument(str(e).partition(" - at `$")[0]) from None


def merged(known: Tenants, found: Tenants) -> Tenants:
    """Merges a node's local copy of the tenant record (``known``) with etcd's (``found``).

    Normally the result is etcd's record. If etcd has lost data, the record with the higher version
    wins. An operator may have changed the other record meanwhile, so the result keeps every tenant
    removal, key retirement and withdrawal of trust from both.
    """
    return _revoked(known if known.version > found.version else found, known, found)


def with_revocations(found: Tenants, known: Tenants) -> Tenants:
    """Returns etcd's record (``found``) after applying the tenant removals, key rotations and
    withdrawals of trust from a node's local copy (``known``)."""
    return _revoked(found, known, found)


def recovered(known: Tenants, found: Tenants) -> Tenants:
    """Like ``merged``, but for a node that starts with a saved copy of the record, possibly long
    after etcd was restored.

    Tenants that were added to etcd meanwhile are in use, so they are kept. Tenants that exist only
    in the saved copy are added back, unless their name, slot or guaranteed quota now belongs to
    another tenant.
    """
    added_since = found.prefixes - known.prefixes
    record = with_revocations(found, known) if added_since else merged(known, found)
    version = max(known.version, found.version) + 1
    taken, listed = set(map(slot_of, added_since)), record.prefixes
    for tenant in known.present:
        if tenant.prefix not in listed and tenant.slot not in taken:
            with suppress(ValueError):
                present = (*record.present, tenant)
                record = Tenants(version=version, present=present, removed=record.removed)
    return record


def _revoked(base: Tenants, known: Tenants, found: Tenants) -> Tenants:
    """Returns ``base``, which is ``known`` or ``found``, after applying the tenant removals, key
    retirements and withdrawals of trust from both."""
    removed = tuple(dict.fromkeys((*base.removed, *known.removed, *found.removed)))
    in_known, in_found = ({t.prefix: t for t in record.present} for record in (known, found))

    def revised(tenant: Tenant) -> Tenant:
        pair = in_known.get(tenant.prefix, tenant), in_found.get(tenant.prefix, tenant)
        last = _last_to_set_trust(*pair, lead=known.version - found.version)
        if tenant.trusted or not last.trusted:  # The other record never grants trust.
            tenant = replace(tenant, trusted=last.trusted, trust_changed=last.trust_changed)
        return reduce(_with_newest_keys, pair, tenant)

    gone = set(removed)
    present = tuple(revised(tenant) for tenant in base.present if tenant.prefix not in gone)
    if (present, removed) == (base.present, base.removed):
        return base
    # Increase the version by only 1, so as not to outrank the complete record that running nodes
    # are about to write back to etcd.
    return Tenants(version=base.version + 1, present=present, removed=removed)


def _last_to_set_trust(known: Tenant, found: Tenant, lead: int) -> Tenant:
    """Returns whichever copy of a tenant had ``trusted`` set more recently. A tie favours the
    untrusted copy.

    ``lead`` is the known record's version minus the found record's. It determines the order when
    timestamps are missing.
    """
    ours, theirs = known.trust_changed, found.trust_changed
    if ours is not None and theirs is not None and (ours or theirs):
        lead = ours - theirs
    elif theirs:
        lead = min(lead, 0)  # The change in etcd may have been made after a restore.
    if lead == 0:
        return known if found.trusted and not known.trusted else found
    return known if lead > 0 else found


def _with_newest_keys(tenant: Tenant, other: Tenant) -> Tenant:
    oldest = max(tenant.generations[-1], other.generations[-1])
    valid = {g for g in (*tenant.generations, *other.generations) if g >= oldest}
    return replace(tenant, **accepting(*sorted(valid, reverse=True)[:2]))
