"""Remembers the runs that lookups have lately found whole. Pure.

An engine need not load the blocks that it has itself. It still asks for them now and then, since
that keeps them from being evicted, and shows which of them it should save again.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from p2pkv.adapters.keys import INTERIM_HOME_MIN
from p2pkv.adapters.placement.chains import Chain, Whereabouts
from p2pkv.clock import SECOND_NS

KEPT_NS = 30 * SECOND_NS
RUNS_MAX = 1 << 14
KEYS_MIN = 4096
"""Fewer keys share a message with the others, so they are always asked for."""


class _Run(NamedTuple):
    until: int
    homes: list[int]
    entries: set[int]


class RecentRuns:
    """One thread at a time may use it."""

    def __init__(self) -> None:
        self._runs: OrderedDict[tuple[str, int, bytes], _Run] = OrderedDict()

    def note(self, chain: Chain, blocks: range, found: Whereabouts, now: int) -> None:
        """Notes the answer for blocks that begin with a run."""
        if blocks.stop * len(chain.shards) < KEYS_MIN:
            return
        for stop in range(blocks.start + chain.run, blocks.stop + 1, chain.run):
            run = range(stop - chain.run, stop)
            name, homes = _name(chain, stop), found.homes(run)
            self._runs.pop(name, None)
            if max(homes) < INTERIM_HOME_MIN:  # NOWHERE is greater than that too.
                self._runs[name] = _Run(now + KEPT_NS, homes, found.entries.intersection(run))
        while len(self._runs) > RUNS_MAX:
            self._runs.popitem(last=False)

    def recall(self, chain: Chain, own: int, into: Whereabouts, now: int) -> int:
        """Fills in the first blocks, up to ``own``, that need no lookup. Returns how many."""
        homes: list[int] = []
        entries: set[int] = set()
        for stop in range(chain.run, min(own, len(chain.names)) + 1, chain.run):
            run = self._runs.get(_name(chain, stop))
            if run is None or run.until <= now:
                break
            homes += run.homes
            entries |= run.entries
        if len(homes) * len(chain.shards) < KEYS_MIN:
            return 0
        into.found.update(enumerate(homes))
        into.entries.update(entries)
        return len(homes)


def _name(chain: Chain, stop: int) -> tuple[str, int, bytes]:
    return chain.shards[0].digest, chain.shards[0].rank, chain.names[stop - 1]
