"""Enforces a per-tenant quota on memory that is held and therefore cannot be evicted.

A *holding* is an uncommitted allocation, a read token (which keeps a large value in place while it
is read in pieces), a zero-copy view, or a transfer in flight. At the quota, new allocations, tokens
and views are rejected. Puts and responses in flight are not, since they usually finish quickly. If
a tenant stays above its quota, because of such transfers or because the tenants' quotas have
changed, its oldest holdings are forcibly released after a grace period. Views and allocations that
a client accesses directly, through shared memory or RDMA, are never released that way.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from p2pkv.errors import Stalled
from p2pkv.protocol import tenant_limits
from p2pkv.protocol.permissions import Denial
from p2pkv.protocol.tenants import Tenant
from p2pkv.transport.guard import AccessGuard

OVERHEAD_BYTES = 1024
"""A fixed charge per held value, so that the quota also limits the number of tiny values."""
SLOW_PARTS = 16
"""Only holdings older than ``deadline_ns / SLOW_PARTS`` (*slow* ones) are forcibly released."""


class Held(NamedTuple):
    """Describes the memory that one allocation, token, view or connection keeps from eviction."""

    slot: int
    weight: int
    since: int
    end: Callable[[], object] | None
    """This call frees the memory. It is None if the client may be accessing it directly."""


class HeldMemoryExceeded(Stalled):
    """A tenant has to release some memory before it may hold more."""


class HeldMemoryQuota:
    """Limits how much of ``total_bytes`` each tenant may protect from eviction.

    Clients with the cluster key are exempt. A tenant may exceed its limit for ``deadline_ns``.
    ``shared`` returns (tenant slot, bytes, value count) for the allocations that clients fill
    through shared memory or RDMA, which native code tracks.
    """

    def __init__(
        self,
        guard: AccessGuard,
        total_bytes: int,
        deadline_ns: int,
        shared: Callable[[], Iterable[tuple[int, int, int]]] = tuple,
    ) -> None:
        self._guard = guard
        self._total_bytes = total_bytes
        self._by_slot: Counter[int] = Counter()
        self._by_id: dict[int, Held] = {}
        self._shared = shared
        self._deadline_ns = deadline_ns
        self._above_ns: dict[int, int] = {}
        """A leaky bucket per tenant slot: the time spent above the limit, minus the time spent
        below it. Briefly dropping below the limit therefore does not restart the grace period.
        """
        self._enforced_at: int | None = None

    def bytes_left(self, tenant: Tenant) -> int:
        """Returns how many more bytes the tenant may hold."""
        tenants = self._guard.tenants
        return tenant_limits.bytes_left(tenants, self._total_bytes, self._held(), tenant.slot)

    def _held(self) -> Counter[int]:
        shared = {slot: weight_of(size, values) for slot, size, values in self._shared()}
        return self._by_slot + Counter(shared)

    def check(self, tenant: Tenant | None, sizes: Sequence[int]) -> None:
        """Raises HeldMemoryExceeded unless the tenant may hold values of these sizes.

        A tenant that holds nothing may always hold one value. Otherwise it could never write a
        value larger than its limit.
        """
        if tenant is None or (len(sizes) <= 1 and not self._held()[tenant.slot]):
            return
        if weight_of(sum(sizes), len(sizes)) > self.bytes_left(tenant):
            self._guard.deny(tenant, Denial.HELD_MEMORY)
            raise HeldMemoryExceeded(
                "this tenant has too many values open or partly written on the node: finish some, "
                "or have the operator raise its --memory-min"
            )

    def add(
        self,
        tenant: Tenant | None,
        id: int,
        sizes: Sequence[int],
        now: int,
        end: Callable[[], object] | None = None,
    ) -> None:
        """Counts the values of the allocation, token or view ``id``."""
        if tenant is not None:
            held = self._by_id[id] = Held(tenant.slot, weight_of(sum(sizes), len(sizes)), now, end)
            self._by_slot[tenant.slot] += held.weight

    def remove(self, ids: Iterable[int]) -> None:
        if not self._by_id:
            return
        for id in ids:
            if held := self._by_id.pop(id, None):
                self._by_slot[held.slot] -= held.weight

    def enforce(self, transfers: Sequence[Held], now: int) -> None:
        """Releases the slow holdings of tenants that have been above their limit for too long.

        ``transfers`` has what the data connections hold, including their shared extents.
        """
        overdue = self._overdue(self._by_slot + _summed(transfers), now)
        if not overdue:
            return
        before = now - self._deadline_ns // SLOW_PARTS
        slow = [held for held in (*self._by_id.values(), *transfers) if held.since <= before]
        slow.sort(key=lambda held: held.since)
        sums = _summed(slow)
        # Start with the tenant that is furthest above its limit. Freeing its memory may bring the
        # other tenants within their limits.
        for tenant in sorted(overdue, key=lambda t: self._allowed(t, Counter()) - sums[t.slot]):
            allowed = self._allowed(tenant, sums)
            for held in slow:
                if held.slot == tenant.slot and held.end and sums[held.slot] > allowed:
                    held.end()
                    sums[held.slot] -= held.weight
                    self._guard.deny(tenant, Denial.HELD_MEMORY)

    def _allowed(self, tenant: Tenant, sums: Counter[int]) -> int:
        tenants = self._guard.tenants
        return tenant_limits.bytes_allowed(tenants, self._total_bytes, sums, tenant.slot)

    def _overdue(self, sums: Counter[int], now: int) -> list[Tenant]:
        """Updates ``_above_ns``, and returns the tenants whose grace period has expired."""
        passed = 0 if self._enforced_at is None else max(0, now - self._enforced_at)
        self._enforced_at = now
        overdue = []
        for tenant in self._guard.tenants.present:
            above = sums[tenant.slot] > 0 and sums[tenant.slot] > self._allowed(tenant, sums)
            spent = self._above_ns.get(tenant.slot, 0) + (passed if above else -passed)
            self._above_ns[tenant.slot] = min(max(spent, 0), self._deadline_ns)
            if spent >= self._deadline_ns:
                overdue.append(tenant)
        return overdue


def weight_of(size: int, values: int) -> int:
    """Returns how much these values, of ``size`` bytes in total, count against the limit."""
    return size + OVERHEAD_BYTES * values


def _summed(all_held: Iterable[Held]) -> Counter[int]:
    sums: Counter[int] = Counter()
    for held in all_held:
        sums[held.slot] += held.weight
    return sums
