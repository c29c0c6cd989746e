"""Admission policy that keeps a drained host's KV cache blocks from evicting those of other hosts.

When a bucket is copied to another node, its recently read or written values get priority there
(``entry_of`` in ``snapshots.py``). That would include *placed* blocks, whose keys an engine chose
so that they are stored on a specific node, usually its local one. A full receiving node would then
evict its own host's blocks to make room for them.

Therefore, when a bucket is no longer assigned to the sending node, its placed blocks are demoted. A
block that has been read since eviction last passed it is inserted without priority, like an old
value. An unread block is admitted only into free memory.

Blocks with a soft or hard pin are not demoted. Nothing is demoted if the receiving node has a disk
to keep what it evicts, unless the sender's own disk has failed (``_demoted`` in ``snapshots.py``).

Does no I/O.
"""

from __future__ import annotations

from msgspec.structs import replace

from p2pkv import ring
from p2pkv.protocol.replica_messages import COSTLY, HARD_PIN, IF_FREE, SOFT_PIN
from p2pkv.protocol.wire import Entry


def demoted(entry: Entry, was_read: bool) -> Entry:
    """Returns the snapshot entry to send for a value whose bucket is leaving its node.

    An unpinned block that an engine placed on this host loses its COSTLY flag. Unless it
    ``was_read``, it also gets IF_FREE, so that it evicts nothing on the learner.
    """
    is_placed = ring.route(entry.key).endswith(ring.PLACED)
    if entry.size < 0 or not is_placed or entry.flags & (SOFT_PIN | HARD_PIN):
        return entry
    return replace(entry, flags=entry.flags & ~COSTLY | (0 if was_read else IF_FREE))
