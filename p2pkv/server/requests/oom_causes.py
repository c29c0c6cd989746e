"""Explains to a client why there was no memory for a value, or no quota for its pin."""

from __future__ import annotations

from collections.abc import Mapping

from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import GRANULE
from p2pkv.protocol.responses import Response
from p2pkv.protocol.tenants import slot_of
from p2pkv.protocol.wire import Kind
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.server.requests.shared_extents import SharedExtents
from p2pkv.store.objects import Account, OomCause, StoreStats
from p2pkv.store.store import Store

_UNPIN = "unpin or delete some (`p2pkv du --pinned` shows them)"


class OomCauses:
    """Handles OBSTACLE and PIN_QUOTA from the present state of the store."""

    def __init__(self, store: Store, sharing: SharedExtents) -> None:
        self._store = store
        self._shared_extents = sharing

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        return {Kind.OBSTACLE: self._explain, Kind.PIN_QUOTA: self._explain_quota}

    def _explain_quota(
        self, session: Session, body: wire.NoRoom, frames: Frames, now: int
    ) -> Response:
        slot, stats = slot_of(body.key), self._store.stats()
        if self._store.tenants.present:
            fraction = stats.hard_pin_quota_bytes / stats.size_bytes
            cause = _about_pin_shares(fraction, *self._store.accounts([slot]), of_tenant=bool(slot))
        else:
            cause = (
                f"pins take {stats.hard_pinned_bytes:,} of the {stats.hard_pin_quota_bytes:,} "
                f"bytes that its hard_pin_quota allows; {_UNPIN}, or raise hard_pin_quota or "
                "memory_limit_bytes"
            )
        return Kind.EXPLAINED, wire.Explained(cause), ()

    def _explain(self, session: Session, body: wire.NoRoom, frames: Frames, now: int) -> Response:
        slot = slot_of(body.key)
        found = self._store.obstacles(body.size, len(body.key), now, slot)
        if found & (OomCause.GREATEST_SHARE | OomCause.GUARANTEES):
            cause = _about_shares(found, *self._store.accounts([slot]), of_tenant=bool(slot))
        elif found and slot:
            # The node-wide metrics would reveal other tenants' activity.
            cause = "the space is held by values that are pinned or in use; retry the put later"
        else:
            cause = self._in_words(found, self._store.stats())
        return Kind.EXPLAINED, wire.Explained(cause), ()

    def _in_words(self, found: OomCause, stats: StoreStats) -> str:
        if not found:
            return "space has become available since; retry the put"
        if OomCause.FULL_INDEX in found:
            return (
                f"its index is full with {stats.metadata_bytes} bytes, and its values cannot be "
                f"evicted ({stats.hard_pinned} have hard pins); release some, or raise "
                "metadata_limit_bytes"
            )
        memory, more = f"its {stats.size_bytes} bytes of memory", "raise memory_limit_bytes"
        if stats.size_bytes < self._store.arena.size & -GRANULE:
            more = (
                "make room in the host's shared memory, which provides less than memory_limit_bytes"
            )
        if OomCause.SMALL_MEMORY in found:
            return f"the value is larger than {memory}; {more}"
        pins = f"{stats.hard_pinned} hard pins take {stats.hard_pinned_bytes} bytes of {memory}"
        if OomCause.PINNED_BYTES in found:
            return f"{pins}; unpin or delete some, or {more}"
        if OomCause.SCATTERED_PINS in found:
            return f"{pins}, too many to relocate for one put; unpin or delete some, or {more}"
        causes, remedies = zip(*(self._immovable(one, stats) for one in found), strict=True)
        return (
            f"no gap in {memory} is large enough between {' and '.join(causes)}, which cannot be "
            f"moved; {' and '.join(remedies)}, or {more}"
        )

    def _immovable(self, obstacle: OomCause, stats: StoreStats) -> tuple[str, str]:
        """Returns a description of the obstacle, and what a user can do about it."""
        views, quarantine = self._shared_extents.views, self._shared_extents.quarantine.held_bytes
        if obstacle is OomCause.RESERVATION:
            reserved = f"the {stats.reserved_bytes} bytes that clients on its host have reserved"
            return reserved, "close some of these clients"
        if obstacle is OomCause.UNFINISHED_WRITE:
            return (
                f"{stats.allocated} unfinished writes",
                "wait until they finish or alloc_deadline_s expires",
            )
        if views:
            return f"the values of {views} zero_copy views", "release some views"
        if quarantine:
            return f"the {quarantine} bytes in UCX quarantine", "wait for ucx_quarantine_s"
        return "values that are being read or copied", "wait for these transfers"


def _about_shares(found: OomCause, account: Account, *, of_tenant: bool) -> str:
    """Explains a put that failed on a memory quota, without revealing other tenants' usage."""
    who = "the tenant" if of_tenant else "the cluster's key"
    uses = (
        f"it uses {account.memory_bytes} and {account.metadata_bytes}, and evicting its own values "
        f"frees too little ({account.hard_pinned_bytes} bytes have hard pins)"
    )
    if found is OomCause.GREATEST_SHARE:
        return (
            f"{who} may use at most {account.memory_max_bytes} bytes of memory and "
            f"{account.metadata_max_bytes} of metadata there; {uses}; raise its --memory-max with "
            "`p2pkv tenants set`"
        )
    remedy = "raise its --memory-min" if of_tenant else "lower the tenants' --memory-min"
    return (
        f"{who} is guaranteed {account.memory_min_bytes} bytes of memory and "
        f"{account.metadata_min_bytes} of metadata there, and others use the rest; {uses}; "
        f"{remedy} with `p2pkv tenants set`"
    )


def _about_pin_shares(fraction: float, account: Account, *, of_tenant: bool) -> str:
    """Explains the pin quota of a cluster with tenants, without revealing the others' usage."""
    least, most = int(fraction * account.memory_min_bytes), int(fraction * account.memory_max_bytes)
    if of_tenant:
        limit = f"this tenant's share of hard_pin_quota is {least:,} bytes, or up to {most:,}"
        remedy = "ask for a higher --memory-min or --memory-max"
    else:
        limit = f"the share of hard_pin_quota that no tenant is guaranteed is {least:,} bytes"
        remedy = "raise hard_pin_quota, or lower the tenants' --memory-min"
    return (
        f"{limit} if others leave that free, and its pins take {account.hard_pinned_bytes:,} "
        f"(small values reach the quota on key metadata first); {_UNPIN}, or {remedy}"
    )
