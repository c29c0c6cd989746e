"""Tracks which stored blocks an engine has announced to routers in KV cache events. Does no I/O.

Routers count a block's "stored" events against its "removed" events, so each event must be sent
exactly once. Nodes report the keys that they remove. Such a report only marks the block as
unverified, and a gap in the reports marks all blocks. A block is announced as removed once a lookup
on its primary node confirms that it is gone. Replicas, bucket moves and late reports therefore need
no special handling. A block is also announced as removed if its lookups fail for 10 s, or if the
ledger drops it to stay within ``blocks_max``.

Each event names a storage *medium*, such as ``CPU`` or ``STORAGE``, and routers count each medium
separately. This module keeps a block's latest keys and medium. If the medium changes, the block is
announced as stored in the new medium and removed from the old one.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import filterfalse, islice

from p2pkv.client_access import RemovedKeys
from p2pkv.clock import SECOND_NS
from p2pkv.store.digests import key_hash

SWEEP_EVERY_NS = 60 * SECOND_NS
"""All announced blocks are verified at this interval, in case a removal report was lost."""
SILENCE_NS = 10 * SECOND_NS
"""A block is removed if its lookups fail for this long, which outlasts a failover."""

Keys = Sequence[bytes]
"""The keys of one block, one for each rank."""


class Ledger:
    """The announced blocks, keyed by the engine's block hash and limited to ``blocks_max`` (LRU).

    Removal reports identify keys by a hash that includes the tenant's key prefix, so
    ``tenant_prefix`` must be the client's prefix.
    """

    def __init__(self, blocks_max: int, tenant_prefix: bytes = b"") -> None:
        self._prefix = tenant_prefix
        self._blocks_max = blocks_max
        self._keys: OrderedDict[bytes, Keys] = OrderedDict()
        self._by_hash: dict[int, bytes] = {}
        self._media: dict[bytes, str] = {}
        self._gone: set[tuple[bytes, str]] = set()
        """The removals that have not been sent to routers yet, each as a block and its medium."""
        self._unverified: OrderedDict[bytes, None] = OrderedDict()
        self._queried: set[bytes] = set()
        self._missing: set[bytes] = set()
        """The store lacks these blocks. They are removed with the next events."""
        self._silent_since: dict[bytes, int] = {}
        self._sweep: list[bytes] = []
        self._sweep_at = 0

    # -- events for routers

    def add(
        self, blocks: Sequence[bytes], keys: Sequence[Keys], media: Sequence[str]
    ) -> list[bool]:
        """Adds consecutive blocks of a prompt that were just saved or found in the store.

        Returns True for each block that needs a store event, because it has not been announced for
        its medium.
        """
        seen = list(zip(blocks, keys, media, strict=True))
        # Tail blocks are added first, so that they are evicted first.
        news = [self._add(*each) for each in reversed(seen)][::-1]
        while len(self._keys) > self._blocks_max:
            self._remove(next(iter(self._keys)))
        return news

    def _add(self, block: bytes, keys: Keys, medium: str) -> bool:
        if block in self._keys:
            same = self._keys[block] == keys and self._media[block] == medium
            if same and block not in self._queried and block not in self._missing:
                self._keys.move_to_end(block)
                return False
            self._remove(block)  # This also drops a pending result, which may predate the save.
        new = (block, medium) not in self._gone
        self._keys[block], self._media[block] = keys, medium
        for key in keys:
            self._by_hash[key_hash(self._prefix + key)] = block
        self._gone.discard((block, medium))
        self._unverified[block] = None  # Its removal may have been reported already.
        return new

    def _remove(self, block: bytes) -> None:
        for key in self._keys.pop(block):
            self._by_hash.pop(key_hash(self._prefix + key), None)
        self._unverified.pop(block, None)
        self._queried.discard(block)
        self._missing.discard(block)
        self._silent_since.pop(block, None)
        self._gone.add((block, self._media.pop(block)))

    def remove_all(self) -> None:
        self._gone.update(self._media.items())
        self._media.clear()
        self._missing.clear()
        for part in (
            self._keys,
            self._by_hash,
            self._unverified,
            self._queried,
            self._silent_since,
        ):
            part.clear()

    def take_gone(self, comes_back: Callable[[bytes], bool] | None = None) -> dict[str, set[bytes]]:
        """Returns the blocks that were removed, by the medium under which they were announced.

        If ``comes_back(block)`` is true, the caller expects a missing block to be saved again. It
        then stays announced until its next verification.
        """
        missing, self._missing = self._missing, set()
        for block in filterfalse(comes_back, missing) if comes_back else missing:
            self._remove(block)
        gone: dict[str, set[bytes]] = {}
        for block, medium in self._gone:
            gone.setdefault(medium, set()).add(block)
        self._gone.clear()
        return gone

    # -- verification against the store

    def mark_unverified(self, removals: RemovedKeys) -> None:
        self._mark_unverified(filter(None, map(self._by_hash.get, removals.hashes)))
        if removals.gap:
            self._sweep_at = 0

    def sweep(self, most: int, now: int) -> None:
        """Marks up to ``most`` further blocks as unverified, if a sweep of all is due or in
        progress."""
        if not self._sweep and now >= self._sweep_at:
            self._sweep, self._sweep_at = list(self._by_hash.values()), now + SWEEP_EVERY_NS
        self._mark_unverified(block for block in self._sweep[-most:] if block in self._keys)
        del self._sweep[-most:]

    def _mark_unverified(self, blocks: Iterable[bytes]) -> None:
        self._unverified.update(dict.fromkeys(blocks))

    @property
    def unverified(self) -> int:
        return len(self._unverified)

    def ask(self, most: int) -> dict[bytes, Keys]:
        """Returns up to ``most`` unverified blocks. Look them up, and call ``answered`` next."""
        self._queried = set(islice(self._unverified, most))
        for block in self._queried:
            del self._unverified[block]
        return {block: self._keys[block] for block in self._queried}

    def answered(self, there: Mapping[bytes, object], now: int) -> None:
        """Takes the lookup's outcome by key: True, False, or anything else for a failure."""
        queried, self._queried = self._queried, set()
        for block in queried:
            outcomes = [there.get(key) for key in self._keys[block]]
            if outcomes.count(True) == len(outcomes):
                self._silent_since.pop(block, None)
            elif False in outcomes:
                self._missing.add(block)
            elif now - self._silent_since.setdefault(block, now) >= SILENCE_NS:
                self._remove(block)
            else:
                self._unverified[block] = None
