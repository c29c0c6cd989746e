"""Counts the memory that tenants keep from eviction by allocations, tokens and views."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from p2pkv.errors import Stalled
from p2pkv.protocol import tenant_limits
from p2pkv.protocol.permissions import Denial
from p2pkv.protocol.tenants import Tenant
from p2pkv.transport.guard import AccessGuard

OVERHEAD_BYTES = 1024
"""Each value that is held counts this much more, so that tiny ones are limited too."""


class HoldsTooMuch(Stalled):
    """A tenant has to release some memory before it may hold more."""


class Holdings:
    """Limits what each tenant holds of ``total_bytes``. The cluster's key has no limit."""

    def __init__(self, guard: AccessGuard, total_bytes: int) -> None:
        self._guard = guard
        self._total_bytes = total_bytes
        self._by_slot: Counter[int] = Counter()
        self._by_id: dict[int, tuple[int, int]] = {}

    def bytes_left(self, tenant: Tenant) -> int:
        """Returns how many more bytes the tenant may hold."""
        tenants = self._guard.tenants
        return tenant_limits.bytes_left(tenants, self._total_bytes, self._by_slot, tenant.slot)

    def check(self, tenant: Tenant | None, sizes: Sequence[int]) -> None:
        """Raises HoldsTooMuch unless the tenant may hold values of these sizes.

        A tenant may always hold one value, or it could never write one above its limit.
        """
        if tenant is None or (len(sizes) <= 1 and not self._by_slot[tenant.slot]):
            return
        if _weight(sizes) > self.bytes_left(tenant):
            self._guard.deny(tenant, Denial.HELD_MEMORY)
            raise HoldsTooMuch(
                "this tenant has too many values open or half written on the node: finish some, "
                "or ask for a higher --memory-min"
            )

    def add(self, tenant: Tenant | None, id: int, sizes: Sequence[int]) -> None:
        """Counts the values of the allocation, token or view ``id``."""
        if tenant is not None:
            self._by_id[id] = tenant.slot, _weight(sizes)
            self._by_slot[tenant.slot] += _weight(sizes)

    def remove(self, ids: Iterable[int]) -> None:
        for id in ids if self._by_id else ():
            slot, weight = self._by_id.pop(id, (0, 0))
            self._by_slot[slot] -= weight


def _weight(sizes: Sequence[int]) -> int:
    return sum(sizes) + OVERHEAD_BYTES * len(sizes)
