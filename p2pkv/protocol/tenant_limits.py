"""Per-tenant quotas for resources that a node cannot reclaim immediately. Does no I/O.

These resources are client sessions, connections, and the memory of values that are open for reading
or half written. Each tenant's quota includes its guaranteed fraction, which is ``memory_min`` for
memory, and 0 for sessions and connections. Half of the remainder is divided equally among the
tenants, where all clients that use the cluster key together count as one more tenant. The other
half is first come, first served.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from p2pkv.protocol.tenants import Tenants, slot_of_session


def _limit(
    guaranteed: Mapping[int, float], total: int, used: Mapping[int, int], slot: int
) -> float:
    """Returns the quota of the tenant in ``slot``: its reserved amount, plus whatever the other
    tenants have not used of the first-come, first-served pool."""
    common = total * max(0.0, 1 - sum(guaranteed.values())) / 2
    equal = common / (len(guaranteed) + 1)
    own = {0: equal} | {s: total * fraction + equal for s, fraction in guaranteed.items()}
    borrowed = sum(max(0.0, used.get(s, 0) - part) for s, part in own.items() if s != slot)
    return own.get(slot, 0.0) + max(0.0, common - borrowed)


def places_promised(tenants: Tenants, total: int) -> int:
    """Returns how many of ``total`` sessions or connections are reserved for each tenant. Holders
    of the cluster key count as one more tenant."""
    return total // 2 // (len(tenants.present) + 1)


def has_place(tenants: Tenants, total: int, ids: Iterable[bytes], id: bytes) -> bool:
    """Returns True if the quota of session ``id``'s tenant allows one more session or connection.

    ``total`` is the node's limit, and ``ids`` has the session id of each one in use.
    """
    slots = dict.fromkeys((tenant.slot for tenant in tenants.present), 0.0)
    used, slot = Counter(map(slot_of_session, ids)), slot_of_session(id)
    return used[slot] + 1 <= _limit(slots, total, used, slot)


def bytes_allowed(tenants: Tenants, total: int, held: Mapping[int, int], slot: int) -> int:
    """Returns a tenant's quota out of ``total`` bytes. ``held`` maps each tenant's slot to its
    current usage."""
    return int(_limit({t.slot: t.memory_min for t in tenants.present}, total, held, slot))


def bytes_left(tenants: Tenants, total: int, held: Mapping[int, int], slot: int) -> int:
    """Returns how many more bytes a tenant may hold."""
    return max(0, bytes_allowed(tenants, total, held, slot) - held.get(slot, 0))
