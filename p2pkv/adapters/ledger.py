"""The blocks of the store that routers credit to one engine. Pure.

Routers count stores against removals, so each block is told once when it comes and once when it
goes. What nodes report, and a gap in that, only casts doubt: a block goes when its primary says
that it is not there. So copies, moves and late reports need no rules of their own.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice

from p2pkv.clock import SECOND_NS
from p2pkv.operations.removals import RemovedKeys, key_hash

SWEEP_EVERY_NS = 60 * SECOND_NS
"""All blocks are checked without a reason, too: older nodes report nothing."""
SILENCE_NS = 10 * SECOND_NS
"""A block that nobody answers for is given up after this, which outlasts a failover."""

Keys = Sequence[bytes]
"""Of one block, a key for each rank."""


class Ledger:
    """Blocks are named by the engine's hashes. Beyond ``blocks_max`` the least recent go."""

    def __init__(self, blocks_max: int) -> None:
        self._blocks_max = blocks_max
        self._keys: OrderedDict[bytes, Keys] = OrderedDict()
        self._by_hash: dict[int, bytes] = {}
        self._gone: set[bytes] = set()
        """Routers still believe in these."""
        self._doubted: OrderedDict[bytes, None] = OrderedDict()
        self._asked: set[bytes] = set()
        self._silent_since: dict[bytes, int] = {}
        self._sweep: list[bytes] = []
        self._sweep_at = 0

    # -- what routers are told

    def add(self, blocks: Sequence[bytes], keys: Sequence[Keys]) -> list[bool]:
        """These blocks of a chain were there a moment ago; for each, whether that is news."""
        news = [block not in self._keys and block not in self._gone for block in blocks]
        for block, of_block in zip(reversed(blocks), reversed(keys), strict=True):  # tails go first
            self._add(block, of_block)
        while len(self._keys) > self._blocks_max:
            self._remove(next(iter(self._keys)))
        return news

    def _add(self, block: bytes, keys: Keys) -> None:
        if block in self._keys and block not in self._asked:
            self._keys.move_to_end(block)
            return
        self._keys[block] = keys
        for key in keys:
            self._by_hash[key_hash(key)] = block
        self._gone.discard(block)
        self._asked.discard(block)  # the answer may be from before it was saved again
        self._doubted[block] = None  # and its removal may have been reported already

    def _remove(self, block: bytes) -> None:
        for key in self._keys.pop(block):
            self._by_hash.pop(key_hash(key), None)
        self._doubted.pop(block, None)
        self._asked.discard(block)
        self._silent_since.pop(block, None)
        self._gone.add(block)

    def remove_all(self) -> None:
        self._gone.update(self._keys)
        for part in (self._keys, self._by_hash, self._doubted, self._asked, self._silent_since):
            part.clear()

    def take_gone(self) -> set[bytes]:
        gone, self._gone = self._gone, set()
        return gone

    # -- what the store is asked

    def doubt(self, removals: RemovedKeys) -> None:
        self._doubt(filter(None, map(self._by_hash.get, removals.hashes)))
        if removals.gap:
            self._sweep_at = 0

    def sweep(self, most: int, now: int) -> None:
        """Doubt so many more of all blocks, if it is time. A sweep ends before the next begins."""
        if not self._sweep and now >= self._sweep_at:
            self._sweep, self._sweep_at = list(self._by_hash.values()), now + SWEEP_EVERY_NS
        self._doubt(block for block in self._sweep[-most:] if block in self._keys)
        del self._sweep[-most:]

    def _doubt(self, blocks: Iterable[bytes]) -> None:
        self._doubted.update(dict.fromkeys(blocks))

    @property
    def doubted(self) -> int:
        return len(self._doubted)

    def ask(self, most: int) -> dict[bytes, Keys]:
        """Doubted blocks, to be looked up and ``answered`` before the next call."""
        self._asked = set(islice(self._doubted, most))
        for block in self._asked:
            del self._doubted[block]
        return {block: self._keys[block] for block in self._asked}

    def answered(self, there: Mapping[bytes, object], now: int) -> None:
        """``there``: by key True, False, or anything else for no answer."""
        asked, self._asked = self._asked, set()
        for block in asked:
            outcomes = [there.get(key) for key in self._keys[block]]
            if outcomes.count(True) == len(outcomes):
                self._silent_since.pop(block, None)
            elif False in outcomes or now - self._silent_since.setdefault(block, now) >= SILENCE_NS:
                self._remove(block)
            else:
                self._doubted[block] = None
