"""Client side of hot-key replication: tracks hot copies, and selects the copy to read. Does no I/O.

A *hot copy* is a temporary extra copy of a frequently read value, on another node (a *holder*). The
client's list of hot copies is only a hint, because a holder serves its copy only while it has a
valid lease from the primary. If the holder does not serve the copy, the client reads the key from
the primary.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from random import Random
from typing import Any, NamedTuple

from p2pkv.clock import SECOND_NS
from p2pkv.protocol.requests import Peer
from p2pkv.types import Member

FRESH_NS, KEPT_NS = SECOND_NS, 30 * SECOND_NS
"""A primary's list of hot keys is fetched again after FRESH_NS, and forgotten after KEPT_NS."""

Holders = list[tuple[Member, float]]
"""The nodes that hold a hot key, each with the fraction of its reads that it serves."""


def choose(holders: Holders, local: Container[Member], chance: Random) -> Member:
    """Returns a holder on the reader's own host, or else a random one, chosen by weight."""
    members, weights = [member for member, _ in holders], [weight for _, weight in holders]
    return next((m for m in members if m in local), None) or chance.choices(members, weights)[0]


class HotList(NamedTuple):
    at_ns: int
    holders: dict[bytes, Holders]


class HotKeys:
    """The hot keys that one client knows.

    Thread-safe, since a race only loses an update.
    """

    def __init__(self) -> None:
        self.lists: dict[Peer, HotList] = {}
        """Each primary's list of hot keys. The dict is replaced, never changed."""
        self._names: set[bytes | str] = set()
        self._oldest_ns = 0

    def take(self, primary: Peer, holders: dict[bytes, Holders], now: int) -> None:
        self._keep(self.lists | {primary: HotList(now, holders)}, now)

    def heard_of(self, primary: Peer, keys: list[bytes], now: int) -> None:
        """Notes that a response of the primary has marked these keys as having hot copies."""
        at_ns, holders = self.lists.get(primary) or HotList(now - FRESH_NS, {})
        if new := set(keys).difference(holders):
            self.take(primary, holders | {key: [] for key in new}, max(at_ns, now - FRESH_NS))

    def failed(self, holder: Peer, keys: Iterable[bytes]) -> None:
        """Stops querying this holder for these keys, until their primary names it again."""
        for _, holders in self.lists.values():
            for key in holders.keys() & keys:
                holders[key] = [entry for entry in holders[key] if entry[0] != holder]

    def meets(self, keys: Iterable[Any], now: int) -> bool:
        """Returns True if any of these keys, as a caller has given them, may be hot."""
        if now - self._oldest_ns >= KEPT_NS:
            self._keep(self.lists, now)
        try:
            return not self._names.isdisjoint(keys)
        except (TypeError, ValueError):
            return True

    def _keep(self, lists: dict[Peer, HotList], now: int) -> None:
        lists = self.lists = {
            p: t for p, t in lists.items() if t.holders and now - t.at_ns < KEPT_NS
        }
        keys = [key for _, holders in lists.values() for key in holders]
        self._names = {*keys, *(key.decode(errors="replace") for key in keys)}
        self._oldest_ns = min((at_ns for at_ns, _ in lists.values()), default=now)
