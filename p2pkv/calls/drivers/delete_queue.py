"""Keeps *removals* (deletes and changes of a TTL) from blocking a client's other calls.

A node responds to a removal only after a sync of its drive, which may take 30 s. So removals get
only a share of what all calls need: a session's flow-control credit, and a blocking client's pooled
connections.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Sequence
from typing import Final

from p2pkv.calls.drivers.in_flight import Call
from p2pkv.protocol.wire import MUTATING, Kind

REMOVALS: Final = frozenset({Kind.DELETE, Kind.DELETE_RANGE, Kind.PRUNE_DELETE, Kind.EXPIRE})


def removals_max(limit: int) -> int:
    """Returns how much of a limit on concurrent calls the removals may use."""
    return (limit + 1) // 2


class RemovalQueue:
    """The removals that wait for their share of a session's credit, in order.

    Later writes to their keys queue here too, or a delete could remove a newer value.
    """

    def __init__(self) -> None:
        self.calls: OrderedDict[Call, Sequence[bytes]] = OrderedDict()
        """Each call, with the keys that it writes."""
        self._keys: Counter[bytes] = Counter()

    def precedes(self, call: Call) -> bool:
        """Returns True if the call must not overtake the queued ones."""
        if not self.calls:
            return False
        return call.request.kind in REMOVALS or any(k in self._keys for k in _written_keys(call))

    def append(self, call: Call) -> None:
        keys = self.calls[call] = _written_keys(call)
        self._keys.update(keys)

    def discard(self, call: Call) -> None:
        for key in self.calls.pop(call, ()):
            self._keys[key] -= 1
            if not self._keys[key]:
                del self._keys[key]


def _written_keys(call: Call) -> Sequence[bytes]:
    kind, body = call.request.kind, call.request.body
    return getattr(body, "keys", ()) if kind in MUTATING or kind == Kind.ALLOC else ()
