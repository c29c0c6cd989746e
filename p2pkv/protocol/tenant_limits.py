"""Divides among the tenants what a node cannot take back at once. Pure.

That is sessions, connections, and the memory of values that are open or half written. A tenant
always gets its guaranteed fraction. Half of what is guaranteed to nobody is divided equally among
the tenants and the holders of the cluster's key. The other half goes to whoever asks first.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from p2pkv.protocol.tenants import Tenants, slot_of_session


def _room(guaranteed: Mapping[int, float], total: int, used: Mapping[int, int], slot: int) -> float:
    common = total * max(0.0, 1 - sum(guaranteed.values())) / 2
    equal = common / (len(guaranteed) + 1)
    left = {s: total * fraction + equal - used.get(s, 0) for s, fraction in guaranteed.items()}
    borrowed = -sum(min(0.0, rest) for rest in left.values())
    return max(0.0, left.get(slot, 0.0)) + max(0.0, common - borrowed)


def has_place(tenants: Tenants, total: int, ids: Iterable[bytes], id: bytes) -> bool:
    """Returns True if the tenant of the session ``id`` may take one more of ``total`` places.

    ``ids`` has the session of each place that is taken.
    """
    slots = dict.fromkeys((tenant.slot for tenant in tenants.present), 0.0)
    return _room(slots, total, Counter(map(slot_of_session, ids)), slot_of_session(id)) >= 1


def bytes_left(tenants: Tenants, total: int, held: Mapping[int, int], slot: int) -> int:
    """Returns how many more of ``total`` bytes a tenant may hold. ``held`` is by slot."""
    return int(_room({t.slot: t.memory_min for t in tenants.present}, total, held, slot))
