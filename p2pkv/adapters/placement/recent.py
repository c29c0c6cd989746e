"""Remembers the runs that lookups have lately found whole. Pure.

An engine need not load the blocks that it has itself. It still asks for them now and then, since
that keeps them from being evicted, and shows which of them it should save again.
"""

from __future__ import annotations

from collections import OrderedDict

from p2pkv.adapters.placement.chains import Chain, Whereabouts
from p2pkv.adapters.placement.directory import NOWHERE
from p2pkv.clock import SECOND_NS

KEPT_NS = 30 * SECOND_NS
RUNS_MAX = 1 << 14
KEYS_MIN = 4096
"""Fewer keys share a message with the others, so they are always asked for."""


class RecentRuns:
    """One thread at a time may use it."""

    def __init__(self) -> None:
        self._runs: OrderedDict[tuple[str, int, bytes], tuple[int, list[int]]] = OrderedDict()

    def note(self, chain: Chain, blocks: range, found: Whereabouts, now: int) -> None:
        """Notes the answer for blocks that begin with a run."""
        if blocks.stop * len(chain.shards) < KEYS_MIN:
            return
        for stop in range(blocks.start + chain.run, blocks.stop + 1, chain.run):
            name, homes = _name(chain, stop), found.homes(range(stop - chain.run, stop))
            self._runs.pop(name, None)
            if NOWHERE not in homes:
                self._runs[name] = now + KEPT_NS, homes
        while len(self._runs) > RUNS_MAX:
            self._runs.popitem(last=False)

    def homes(self, chain: Chain, own: int, now: int) -> list[int]:
        """Returns the homes of the first blocks, up to ``own``, that need not be asked for."""
        known: list[int] = []
        for stop in range(chain.run, min(own, len(chain.names)) + 1, chain.run):
            until, homes = self._runs.get(_name(chain, stop), (now, []))
            if until <= now:
                break
            known += homes
        return known if len(known) * len(chain.shards) >= KEYS_MIN else []


def _name(chain: Chain, stop: int) -> tuple[str, int, bytes]:
    return chain.shards[0].digest, chain.shards[0].rank, chain.names[stop - 1]
