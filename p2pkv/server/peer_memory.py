"""Nodes on the same host: values are taken from their memory instead of being sent.

The sender holds what it names until it has the answer. Should it have given up meanwhile (because
this node was paused, say), the header before each value tells: it is cleared before the memory is
used for anything else, and versions never come back.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv import _native
from p2pkv.store.arena import Arena
from p2pkv.store.objects import Object
from p2pkv.transport.shared_memory import SharedArena
from p2pkv.types import Member

Source = tuple[str, int, bytes]
"""File, bytes and proof of a node's memory."""

PULL_THREADS = 2
"""So many copy a batch, each 4 MiB or more: its client waits, and one core alone does not use up
the memory's bandwidth."""
NEIGHBOURS_MAX = 64
"""Memories that are kept mapped; the one that was mapped first goes."""


class Neighbours:
    """The memories of other nodes on this host, mapped when first needed."""

    def __init__(self, arena: Arena) -> None:
        self._own = arena
        self._mapped: dict[Member, tuple[Source, SharedArena]] = {}
        self.pulled_bytes = 0

    def pull(
        self,
        sender: Member,
        source: Source | None,
        items: Sequence[Object],
        offsets: Sequence[int],
        versions: Sequence[int],
    ) -> bool:
        """Copy the values of ``items``, which lie at ``offsets`` there. False: the memory cannot be
        read here, or it is no longer what it was."""
        arena = self._arena(sender, source)
        if arena is None:
            return False
        view = self._own.view
        places, sizes = [item.offset for item in items], [item.size for item in items]
        self.pulled_bytes += sum(sizes)
        if arena.region is not None:
            own = self._own.address, len(view)
            # Around the caches, whatever the size: nobody reads a copy soon.
            return _native.pull(
                arena.region, own, offsets, places, sizes, versions,
                threads=PULL_THREADS, streaming_min=0,
            )  # fmt: skip
        if not all(map(arena.holds, offsets, sizes)):
            return False
        arena.read(offsets, [view[at : at + size] for at, size in zip(places, sizes, strict=True)])
        keys = [item.key for item in items]
        return all(map(arena.unchanged, keys, offsets, sizes, versions))

    def _arena(self, sender: Member, source: Source | None) -> SharedArena | None:
        known = self._mapped.get(sender)
        if known is not None and known[0] == source:
            return known[1]
        arena = SharedArena.open(*source) if source is not None else None
        if source is None or arena is None:
            return None
        while len(self._mapped) >= NEIGHBOURS_MAX:
            del self._mapped[next(iter(self._mapped))]
        self._mapped[sender] = source, arena
        return arena
