"""When blocks that a bucket left on disk count again. Pure.

While a node holds a bucket, each change voids the key's block. Once it has crashed, or given the
bucket up, the blocks lie dormant and miss what is written elsewhere. They come back in two ways.

*As the heir.* A primary notes its epoch when it begins to serve. By then it has committed all that
earlier ones acknowledged (I9), and it commits each further write before that is acknowledged (I4).
So its disk is current to the end of the epoch. If the very next epoch starts the bucket anew on the
same node, nobody else has written (I1). A life without the disk takes an epoch too.
A primary that stops in order before it has begun to serve notes its epoch then (``bequeath``).

*As a learner.* All blocks are in doubt, and one counts when the primary offers its key and stamp.
What changes after the offer comes with the snapshot or the log. The rest is voided.

Both rest on epochs that never repeat, which holds only within one ``Lineage`` of etcd.
Where etcd goes back and shows no sign of it, receipts tell (``server/disk_witness.py``).
"""

from __future__ import annotations

from struct import Struct
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

_NOTE = Struct("<BQQQ")
_VERSION = 1


class Lineage(NamedTuple):
    """What tells that etcd has lost data, also where no node lived to see it."""

    mark: str
    """Of its ``History``."""
    restored: int
    """By how much its revision is ahead of its own log. Only a restore raises that."""


def note_of(lineage: Lineage, epoch: int) -> bytes:
    """What is kept with a bucket's blocks. ``epoch``: that it is served in; 0: none."""
    return _NOTE.pack(_VERSION, xxh3_64_intdigest(lineage.mark.encode()), lineage.restored, epoch)


def is_comparable(note: bytes, lineage: Lineage) -> bool:
    """Whether epochs and stamps mean what they meant at the note."""
    version, mark, restored, _ = _NOTE.unpack_from(note)
    same = (version, mark) == (_VERSION, xxh3_64_intdigest(lineage.mark.encode()))
    return same and lineage.restored <= restored


def is_heir(note: bytes, epoch: int) -> bool:
    """Of the node on which the bucket starts anew in ``epoch``."""
    served: int = _NOTE.unpack_from(note)[-1]
    return 0 < served == epoch - 1
