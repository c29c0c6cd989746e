"""Decides when the blocks that a bucket left on disk may be served again. Pure.

While a node holds a bucket, each change invalidates the key's block. Once the node has crashed or
given the bucket up, the blocks lie dormant and miss what is written elsewhere. They come back in
two ways.

*The node is the heir.* A primary notes its epoch when it begins to serve. By then it has committed
all that earlier primaries acknowledged (I9), and it commits each further write before that is
acknowledged (I4). So its disk is current to the end of the epoch. If the very next epoch starts the
bucket anew on the same node, nobody else has written (I1). A run of the node without its disk uses
up an epoch too. A primary that shuts down cleanly before it has begun to serve notes its epoch then
(``bequeath``).

*The node is a learner.* All blocks are unverified, and one becomes valid when the primary offers
its key and stamp. Changes after the offer come with the snapshot or the log. The remaining blocks
are invalidated.

Both ways rest on epochs that never repeat, which holds only within one ``Lineage`` of etcd. If etcd
is rolled back and shows no sign of it, receipts reveal that (``server/disk_witness.py``).
"""

from __future__ import annotations

from struct import Struct
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

_NOTE = Struct("<BQQQ")
_VERSION = 1


class Lineage(NamedTuple):
    """Identifies etcd's history, so that a loss of data shows even if no node was running then."""

    mark: str
    """This is the mark of etcd's ``History``."""
    restored: int
    """etcd's revision is ahead of its own log by this much. Only a restore raises the number."""


def note_of(lineage: Lineage, epoch: int) -> bytes:
    """Returns the note to store with a bucket's blocks. ``epoch`` is the one in which this node
    serves the bucket, or 0."""
    return _NOTE.pack(_VERSION, xxh3_64_intdigest(lineage.mark.encode()), lineage.restored, epoch)


def is_comparable(note: bytes, lineage: Lineage) -> bool:
    """Returns True if epochs and stamps still mean what they meant when the note was written."""
    version, mark, restored, _ = _NOTE.unpack_from(note)
    same = (version, mark) == (_VERSION, xxh3_64_intdigest(lineage.mark.encode()))
    return same and lineage.restored <= restored


def is_heir(note: bytes, epoch: int) -> bool:
    """Returns True if the note says that this node served the bucket in the epoch just before
    ``epoch``, in which the bucket starts anew here."""
    served: int = _NOTE.unpack_from(note)[-1]
    return 0 < served == epoch - 1
