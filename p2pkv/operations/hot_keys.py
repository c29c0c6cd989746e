"""Which keys have hot copies, as their primaries told a client, and which copy it reads. Pure.

All of it is a hint: a holder answers only while its loan lasts, and else the primary is asked.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from random import Random
from typing import Any, NamedTuple

from p2pkv.clock import SECOND_NS
from p2pkv.protocol.requests import Peer
from p2pkv.types import Member

FRESH_NS, KEPT_NS = SECOND_NS, 30 * SECOND_NS
"""Until a primary is asked again as its keys are read, and until it is forgotten."""

Shares = list[tuple[Member, float]]


def choose(shares: Shares, local: Container[Member], chance: Random) -> Member:
    """A holder on the reader's own host, or else one by the shares."""
    members, weights = [member for member, _ in shares], [share for _, share in shares]
    return next((m for m in members if m in local), None) or chance.choices(members, weights)[0]


class Told(NamedTuple):
    at_ns: int
    shares: dict[bytes, Shares]


class HotKeys:
    """Of one client. For any thread: a race only loses an update."""

    def __init__(self) -> None:
        self.told: dict[Peer, Told] = {}
        """By primary. Replaced, never changed."""
        self._names: set[bytes | str] = set()
        self._oldest_ns = 0

    def take(self, primary: Peer, shares: dict[bytes, Shares], now: int) -> None:
        self._keep(self.told | {primary: Told(now, shares)}, now)

    def heard_of(self, primary: Peer, keys: list[bytes], now: int) -> None:
        """An answer has said that these have copies."""
        at_ns, shares = self.told.get(primary) or Told(now - FRESH_NS, {})
        if new := set(keys).difference(shares):
            self.take(primary, shares | {key: [] for key in new}, max(at_ns, now - FRESH_NS))

    def failed(self, holder: Peer, keys: Iterable[bytes]) -> None:
        """It is not asked for these until their primary names it again."""
        for _, shares in self.told.values():
            for key in shares.keys() & keys:
                shares[key] = [share for share in shares[key] if share[0] != holder]

    def meets(self, keys: Iterable[Any], now: int) -> bool:
        """Whether any of these keys, as a caller has given them, is hot."""
        if now - self._oldest_ns >= KEPT_NS:
            self._keep(self.told, now)
        try:
            return not self._names.isdisjoint(keys)
        except (TypeError, ValueError):
            return True

    def _keep(self, told: dict[Peer, Told], now: int) -> None:
        told = self.told = {p: t for p, t in told.items() if t.shares and now - t.at_ns < KEPT_NS}
        keys = [key for _, shares in told.values() for key in shares]
        self._names = {*keys, *(key.decode(errors="replace") for key in keys)}
        self._oldest_ns = min((at_ns for at_ns, _ in told.values()), default=now)
