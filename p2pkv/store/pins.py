"""Tracks which clients pin an object, and until when. The store only records that it is pinned."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from p2pkv.protocol.arena_layout import ObjectState
from p2pkv.protocol.wire import Status
from p2pkv.store.kept_memory import KeptPin
from p2pkv.store.objects import CLIENT_PIN, DECIDED, Object
from p2pkv.store.store import ALL, Store

PINS_SLACK = 1024
"""Stale pins are swept when the pinned keys exceed twice their last swept count plus this."""


class KeyPins:
    """Keeps pins by key and client. A pin belongs to one object, and does not pass to the object
    that overwrites it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._pins: dict[bytes, tuple[Object, dict[bytes, int]]] = {}
        self._keys_by_bucket: dict[int, dict[bytes, None]] = defaultdict(dict)
        self._ending: dict[int, set[tuple[bytes, bytes]]] = {}
        """The (owner, key) pairs of all pins, grouped by expiry time.

        The pins of a batch share one expiry time, so ``reap`` scans batches rather than the many
        individual pins of engines' sessions.
        """
        self._first_end = ALL
        self._sweep_at = PINS_SLACK

    def __len__(self) -> int:
        return sum(len(owners) for _, owners in self._pins.values())

    def pin(self, owner: bytes, item: Object, until: int, *, copied: bool = False) -> Status:
        """Pins an object, or prolongs this owner's pin. Returns OK, MISS or QUOTA.

        A pin that is ``copied`` from the primary may exceed the quota.
        """
        status = self._store.repin(item, add=CLIENT_PIN | (DECIDED if copied else 0))
        if status is Status.OK:
            pinned = self._pins.get(item.key)
            if pinned and pinned[0].ref != item.ref:
                self._forget(item.key)
            owners = pinned[1] if pinned and pinned[0].ref == item.ref else {}
            until = max(until, self._remove(owner, item.key, owners))
            owners[owner] = until
            self._pins[item.key] = item, owners
            self._keys_by_bucket[item.bucket][item.key] = None
            self._ending.setdefault(until, set()).add((owner, item.key))
            self._first_end = min(self._first_end, until)
            self._sweep()
        return status

    def unpin(self, owner: bytes, key: bytes) -> None:
        if key in self._pins:
            item, owners = self._pins[key]
            self._remove(owner, key, owners)
            if not owners:
                self._forget(key)
                self._store.repin(item, remove=CLIENT_PIN)

    def _remove(self, owner: bytes, key: bytes, owners: dict[bytes, int]) -> int:
        """Removes ``owner`` from a key's ``owners``. Returns its pin's expiry time, or 0."""
        if owner not in owners:
            return 0
        until = owners.pop(owner)
        self._ending[until].remove((owner, key))
        if not self._ending[until]:
            del self._ending[until]
        return until

    def _forget(self, key: bytes) -> None:
        """Drops the record of a key's pins, and leaves the store as it is."""
        item, owners = self._pins.pop(key)
        del self._keys_by_bucket[item.bucket][key]
        for owner in list(owners):
            self._remove(owner, key, owners)

    def of_bucket(self, bucket: int) -> list[tuple[bytes, bytes]]:
        """Returns the owner and key of each pin in the bucket."""
        return [
            (owner, key) for key in self._keys_by_bucket[bucket] for owner in self._pins[key][1]
        ]

    def release_bucket(self, bucket: int) -> None:
        for owner, key in self.of_bucket(bucket):
            self.unpin(owner, key)

    def listed(self, now: int) -> list[KeptPin]:
        """Returns the current pins, for the node's next process."""
        return [
            KeptPin(item.bucket, key, owner, until - now)
            for key, (item, owners) in self._pins.items()
            for owner, until in owners.items()
            if until > now and self.end_of(owner, key)
        ]

    def adopt(self, pins: Sequence[KeptPin], listed_at: int) -> None:
        """Restores the previous process's pins on the values that it has left, still dormant."""
        assert self._store.dormant is not None
        items = self._store.dormant.find([(pin.bucket, pin.key) for pin in pins])
        for pin, item in zip(pins, items, strict=True):
            if item:
                self.pin(pin.owner, item, listed_at + pin.ttl_ns, copied=True)

    def end_of(self, owner: bytes, key: bytes) -> int:
        """Returns when the owner's pin on the key ends, or 0 if there is no such pin."""
        if key not in self._pins:
            return 0
        item, owners = self._pins[key]
        return owners.get(owner, 0) if self._store.state_of(item) is ObjectState.COMMITTED else 0

    def last_end(self, key: bytes) -> int:
        """Returns when the last pin on the key ends, or 0 if it has none."""
        owners = self._pins[key][1] if key in self._pins else ()
        return max((self.end_of(owner, key) for owner in owners), default=0)

    def _sweep(self) -> None:
        """Drops the pins of removed objects, so that pins never far outnumber objects."""
        if len(self._pins) > self._sweep_at:
            state_of = self._store.state_of
            for key in [
                k for k, p in self._pins.items() if state_of(p[0]) is not ObjectState.COMMITTED
            ]:
                self._forget(key)
            self._sweep_at = 2 * len(self._pins) + PINS_SLACK

    def reap(self, now: int) -> None:
        """Removes expired pins."""
        if now < self._first_end:
            return
        for until in [end for end in self._ending if end <= now]:
            for owner, key in sorted(self._ending[until]):
                self.unpin(owner, key)
        self._first_end = min(self._ending, default=ALL)
