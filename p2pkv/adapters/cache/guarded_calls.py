"""Runs a client's calls under circuit breakers, of which write-once reads have their own.

A fenced node takes no writes, but still has its hits. So failed writes stop only writes, while
failed reads stop both.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

from p2pkv import ring
from p2pkv.adapters.cache.breaker import BreakerPolicy
from p2pkv.adapters.cache.outcomes import outcomes_of
from p2pkv.adapters.cache.probing import TROUBLE, NotAsked, Peer, PeerGuard
from p2pkv.client import Client
from p2pkv.operations.arguments import Key
from p2pkv.operations.hits_only import Unconfirmed, hits_only
from p2pkv.types import Member

Call = Callable[[Sequence[int]], Sequence[Any]]
"""Gets the indices of the keys to ask for. Returns their outcomes, or raises a BatchError."""


class GuardedCalls:
    """Any thread may use it. Without ``write_once``, reads are guarded just as writes are."""

    def __init__(
        self,
        client: Client,
        policy: BreakerPolicy,
        recovered: Callable[[], None],
        *,
        write_once: bool,
    ) -> None:
        self._client = client
        self.reads = PeerGuard(client, policy, recovered, of="hits" if write_once else "all")
        self.writes = (
            PeerGuard(client, policy, recovered, of="writes") if write_once else self.reads
        )
        self._write_once = write_once

    @property
    def failing(self) -> list[Peer]:
        """The peers that have an open breaker of either kind."""
        return (
            list({*self.reads.failing, *self.writes.failing}) if self.reads or self.writes else []
        )

    def write(self, keys: Sequence[Key], call: Call) -> list[Any]:
        """Returns each key's outcome of a call that needs a serving primary."""
        refused = self.writes.refused(keys) if self.writes else {}
        if self._write_once and self.reads:
            refused |= self.reads.refused(keys)
        outcomes = _outcomes(len(keys), call, refused)
        _learn(self.writes, keys, outcomes, refused)
        return outcomes

    def read(self, keys: Sequence[Key], call: Call) -> list[Any]:
        """Returns each key's outcome of a lookup or get. Backups stand in for failing primaries."""
        refused = self.reads.refused(keys) if self.reads else {}
        away = set(filter(None, self.reads.failing)) if refused and self._write_once else set()
        of_backups = self._with_backups(keys, list(refused), away) if away else set()
        skipped = {i: error for i, error in refused.items() if i not in of_backups}
        with hits_only(away if of_backups else ()) if self._write_once else nullcontext():
            outcomes = _outcomes(len(keys), call, skipped)
        for i in of_backups:
            if outcomes[i] is None or isinstance(outcomes[i], TROUBLE):
                outcomes[i] = refused[i]
        _learn(self.reads, keys, outcomes, refused)
        if Unconfirmed in map(type, outcomes):
            self._note_stalls(keys, outcomes)
        return outcomes

    def _note_stalls(self, keys: Sequence[Key], outcomes: list[Any]) -> None:
        """Counts unconfirmed misses as failed writes, whose probes also fetch a newer ring.

        Once a stall has outlasted a probe, they become NotAsked, as for any node that is away.
        """
        items = [i for i, outcome in enumerate(outcomes) if type(outcome) is Unconfirmed]
        stalled = [keys[i] for i in items]
        self.writes.learn(stalled, [outcomes[i] for i in items])
        for at, error in self.writes.refused(stalled, probes_min=1).items():
            outcomes[items[at]] = error

    def _with_backups(self, keys: Sequence[Key], items: list[int], away: set[Member]) -> set[int]:
        """Returns the items that have a backup which is not away."""
        client, table = self._client, self._client.router.table
        if not (table and table.backups and client._ops.any_copy):
            return set()
        gone = {n for n, member in enumerate(table.members) if member in away}
        buckets = ring.buckets_of(client._ops.stored_keys(keys), table.bucket_count)
        return {i for i in items if not gone.issuperset(table.backups[buckets[i]])}

    def figures(self) -> dict[str, int]:
        """Returns the breakers' metrics by name."""
        return {
            "peers_refused": len(self.failing),
            "breakers_opened_total": sum(guard.opened_total for guard in {self.reads, self.writes}),
        }


def _outcomes(keys: int, call: Call, refused: Mapping[int, NotAsked]) -> list[Any]:
    if not refused:
        return outcomes_of(call, range(keys))
    asked = [i for i in range(keys) if i not in refused]
    answers = iter(outcomes_of(call, asked) if asked else ())
    return [refused.get(i) or next(answers) for i in range(keys)]


def _learn(
    guard: PeerGuard, keys: Sequence[Key], outcomes: list[Any], refused: Mapping[int, NotAsked]
) -> None:
    if not refused:
        guard.learn(keys, outcomes)
    elif asked := [i for i in range(len(keys)) if i not in refused]:
        guard.learn([keys[i] for i in asked], [outcomes[i] for i in asked])
