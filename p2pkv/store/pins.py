"""Pins that clients hold for a time."""

from __future__ import annotations

from p2pkv.protocol.arena_layout import State
from p2pkv.protocol.wire import Status
from p2pkv.store.expiry import ExpiryHeap
from p2pkv.store.objects import Object
from p2pkv.store.store import Store

PINS_SLACK = 1024


class _HeldPin:
    """A client's pin on an object."""

    __slots__ = ("expires_at", "item", "place")

    def __init__(self, place: tuple[bytes, bytes], item: Object) -> None:
        self.place = place
        self.item = item
        self.expires_at = 0


class Pins:
    """Pins by client and key, each until its time."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._pins: dict[tuple[bytes, bytes], _HeldPin] = {}
        self._expiry: ExpiryHeap[_HeldPin] = ExpiryHeap()
        self._sweep_at = PINS_SLACK

    def __len__(self) -> int:
        return len(self._pins)

    def pin(self, owner: bytes, item: Object, until: int) -> Status:
        """Pin an object, or prolong the pin of this owner."""
        place = (owner, item.key)
        held = self._pins.get(place)
        if held is None or held.item is not item:
            status = self._store.pin(item)
            if status is not Status.OK:
                return status
            self.unpin(*place)
            held = self._pins[place] = _HeldPin(place, item)
            self._sweep()
        if until > held.expires_at:
            self._expiry.set(held, until)
        return Status.OK

    def unpin(self, owner: bytes, key: bytes) -> None:
        held = self._pins.pop((owner, key), None)
        if held is not None:
            self._expiry.set(held, 0)
            self._store.unpin(held.item)

    def _sweep(self) -> None:
        """Drop pins whose object has left, so that they are never many more than the objects."""
        if len(self._pins) > self._sweep_at:
            left = [p for p, held in self._pins.items() if held.item.state is not State.COMMITTED]
            for place in left:
                self.unpin(*place)
            self._sweep_at = 2 * len(self._pins) + PINS_SLACK

    def reap(self, now: int) -> None:
        for held in self._expiry.due(now, len(self._expiry)):
            self.unpin(*held.place)

    def clear(self) -> None:
        for place in list(self._pins):
            self.unpin(*place)
