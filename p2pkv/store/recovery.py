"""Warm restart recovery: decides which retained values may be served again. Does no I/O.

While a node holds a bucket, every change is applied to its memory and invalidates the key's copy on
disk. Once the node has stopped or given the bucket up, any values that it retains are *dormant*:
they are not served, and miss any writes on other nodes. Each bucket's values are stored with a
*note*, a small record of the epoch in which this node last served them. A bucket's *epoch* rises
with each new primary, and with each *reset*, which recreates a bucket that has no live replica. I1
to I17 are the invariants in docs/design.md.

Dormant values, in memory or on disk, can be validated in three ways.

*The node is the heir*, that is, it was the bucket's primary and gets the bucket back in the next
epoch. A primary records its epoch in the note when it begins to serve. By then it has committed all
writes that earlier primaries acknowledged (I9), and it commits each further write before the write
is acknowledged (I4). So its values are current to the end of the epoch. If the very next epoch
resets the bucket on the same node, no other node has written (I1). If another process of this node
serves the bucket in between without these values, that also takes an epoch, so the node is then no
longer their heir. A primary that shuts down cleanly before it has begun to serve records its epoch
at shutdown (``bequeath``).

A node may also be promoted to primary just as it stops, and never learn of it. At shutdown it
therefore adds to the note the bucket record that would promote it (a ``Succession``). It does so
for the buckets that it may still get back as their heir. It also does so for the buckets of which
it is a backup, after committing all entries in their logs. If its next process finds exactly that
record in etcd, the stopped process was the epoch's only primary, so no node has written in that
epoch. A node that is about to be handed a bucket adds that record too, since it may crash
(``succession``).

*The primary confirms the values.* While the node receives the bucket's snapshot as a new replica (a
*learner*), all its dormant values are unverified. A value becomes valid when the primary sends its
key and the same version (*stamp*). Later changes arrive with the snapshot or the log.

*The node is a late heir*, that is, it returns after another node has become primary. In the epoch
right after this node's last, the bucket was either reset on another node, or failed over to a
backup because this node was restarting. Since then, the bucket has kept *tombstones* for all keys
that were deleted, replaced or given an expiry. The promoted backup starts recording tombstones
before it commits anything that this node has not committed (I5). Every replica records tombstones
as it commits, and a learner receives them as of its snapshot's log position (the cut). So once the
late heir has received the bucket's snapshot, its write-once values without a tombstone are still
current. A write-once put leaves no tombstone, because its writer declares that the key's bytes
never change.

Values that are still unverified at the end of a snapshot are dropped.

All three ways rely on epochs that never repeat, which holds only within one ``Lineage`` (an
unbroken history) of etcd. If etcd is rolled back and shows no sign of it, the node detects the
rollback from the saved revisions of its own etcd writes
(``server/lifecycle/rollback_detection.py``). Only a manual etcd failover (``p2pkv init
--take-over``) carries write-once values into the next lineage
(``cluster/metadata/local_metadata.py``).

Some valid values are dropped too. A bucket's tombstones are a Bloom filter of 4 KiB, so 1,700 of
them cost a late heir about 1 % of its values in that bucket. It loses all of these values after a
second reset, a restart of the bucket's primary, or a ``delete_range``. A ``delete_range`` of a
tenant's keys costs it only that tenant's values. If a process fails just as it registers, the
node's next process cannot prove that the failed one wrote nothing, and may drop values that have no
other copy.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator
from struct import Struct
from typing import NamedTuple, Protocol

from xxhash import xxh3_64_intdigest

from p2pkv.clock import SECOND_NS
from p2pkv.store.backlog import Counting, Job

log = logging.getLogger("p2pkv.node")

LOG_EVERY_NS = 5 * SECOND_NS
"""The outcome is logged at most this often, since buckets open one by one."""
_NOTE = Struct("<BQQQ")
_VERSION = 1
NO_NOTE = bytes(_NOTE.size)
_SUCCESSION = Struct("<QQQ")
"""A packed ``Succession``, which may be appended to a note."""
ANY_GENERATION = 0


class Succession(NamedTuple):
    """Identifies a bucket record that names the given boot of this node as primary."""

    boot: int
    epoch: int
    generation: int


class Lineage(NamedTuple):
    """Identifies etcd's history, to detect data loss in etcd even if no node was running then."""

    mark: str
    """The ``History.mark`` recorded in etcd."""
    restored: int
    """How far etcd's revision exceeds its Raft index. Only a restore from backup raises this."""


def note_of(lineage: Lineage, epoch: int) -> bytes:
    """Returns the recovery record (*note*) to store with a bucket's values.

    ``epoch`` is the epoch in which this node is the bucket's primary, or 0 if it is not.
    """
    return _NOTE.pack(_VERSION, xxh3_64_intdigest(lineage.mark.encode()), lineage.restored, epoch)


def is_comparable(note: bytes, lineage: Lineage) -> bool:
    """Returns True if the note is from this etcd history, so its epochs and stamps are valid."""
    version, mark, restored, _ = _NOTE.unpack_from(note)
    same = (version, mark) == (_VERSION, xxh3_64_intdigest(lineage.mark.encode()))
    return same and lineage.restored <= restored


def served_in(note: bytes) -> int:
    """Returns the note's last epoch as primary, or 0 if the node has been a learner since."""
    epoch: int = _NOTE.unpack_from(note)[-1]
    return epoch


def is_heir(note: bytes, epoch: int) -> bool:
    """Returns True if this node was primary in the epoch just before the reset in ``epoch``."""
    return 0 < served_in(note) == epoch - 1


class Place(Protocol):
    """The disk or the memory, as a location of dormant values."""

    def note(self, bucket: int) -> bytes: ...

    def set_note(self, bucket: int, note: bytes) -> None: ...

    def count(self, bucket: int) -> int:
        """Returns the number of dormant values of a bucket that is not open, or just opened."""

    def drop(self, bucket: int) -> Job:
        """Drops the bucket's dormant values, and clears its note."""

    def accept(self, bucket: int) -> Counting:
        """Serves all the bucket's dormant values again, and returns their number."""

    def mark_unverified(self, bucket: int) -> Job: ...

    def revive(self, bucket: int) -> Counting:
        """Serves the unverified write-once values without a tombstone, and returns their number."""

    def drop_unverified(self, bucket: int) -> Counting: ...


class Recovery:
    """Validates the dormant values in memory or on disk. ``where`` names them in log messages."""

    def __init__(
        self, place: Place, where: str, lineage: Callable[[], Lineage], buckets: int
    ) -> None:
        self.recovered = 0
        """The number of dormant values that are served again."""
        self.outdated = 0
        """The number of dormant values that were dropped because their keys may have changed."""
        self._place = place
        self._where = where
        self._logged = 0, 0
        self._log_at = 0
        self._lineage = lineage
        self._unseen = range(buckets)
        self._before_snapshot: dict[int, bytes] = {}
        """Each bucket's note from before this node became a learner. Survives snapshot retries."""

    def take_incomparable(self) -> list[int]:
        """Returns the buckets whose values are from another etcd history, on the first call only.

        All buckets are checked when the first one opens, because ``Lineage.restored``, the evidence
        of an etcd restore, shrinks over time.
        """
        unseen, self._unseen = self._unseen, range(0)
        return [bucket for bucket in unseen if self._is_incomparable(bucket)]

    def _is_incomparable(self, bucket: int) -> bool:
        note = self._place.note(bucket)
        is_used = any(note) or self._place.count(bucket) > 0
        return is_used and not is_comparable(note, self._lineage())

    def prepare(self, bucket: int, epoch: int) -> Generator[int, None, bool]:
        """Keeps, hides or drops the dormant values of a bucket that is about to be opened.

        The bucket is being reset on this node in ``epoch``, or copied from its primary if ``epoch``
        is 0. Returns True if this node was primary in the previous epoch. The caller must then call
        ``inherit`` after opening the bucket.
        """
        place, next_note = self._place, note_of(self._lineage(), epoch)
        if self._is_incomparable(bucket):
            yield from self.drop(bucket)
        note = place.note(bucket)
        inherits = is_heir(note, epoch)
        if not epoch:
            yield from self.hide(bucket)
            if served_in(note):
                self._before_snapshot[bucket] = note
        elif not inherits:
            yield from self.drop(bucket)
        place.set_note(bucket, next_note)
        return inherits

    def hide(self, bucket: int) -> Job:
        """Makes all values of a closed bucket unverified."""
        return self._place.mark_unverified(bucket)

    def inherit(self, bucket: int) -> Job:
        accepted = yield from self._place.accept(bucket)
        self.recovered += accepted

    def keep_write_once(self, bucket: int) -> Job:
        """Serves the write-once values of a hidden and reopened bucket, and drops the others.

        ``placement.provisional`` says when that is allowed. The note changes only when the node
        begins to serve, so a crash before that brings nothing back.
        """
        yield from self._revive(bucket)
        yield from self._drop_unverified(bucket)

    def _revive(self, bucket: int) -> Job:
        revived = yield from self._place.revive(bucket)
        self.recovered += revived

    def _drop_unverified(self, bucket: int) -> Job:
        dropped = yield from self._place.drop_unverified(bucket)
        self.outdated += dropped

    def note_epoch(self, bucket: int, epoch: int) -> None:
        """Records that this node is primary in ``epoch``, and has committed all earlier writes."""
        self._place.set_note(bucket, note_of(self._lineage(), epoch))

    def expect_succession(self, bucket: int, succession: Succession) -> None:
        """Records that this node may be promoted as ``succession`` describes.

        If the next process finds that record in etcd, the values are current through its epoch.
        """
        note = self._place.note(bucket)[: _NOTE.size]
        self._place.set_note(bucket, note + _SUCCESSION.pack(*succession))

    def forget_succession(self, bucket: int) -> None:
        self._place.set_note(bucket, self._place.note(bucket)[: _NOTE.size])

    def expect_inheritance(self, bucket: int, boot: int) -> None:
        """Records at shutdown that the planner may still reset this closed bucket on ``boot``."""
        if (epoch := served_in(self._place.note(bucket))) and self._place.count(bucket):
            self.expect_succession(bucket, Succession(boot, epoch + 1, ANY_GENERATION))

    def confirm_succession(self, bucket: int, actual: Succession) -> None:
        """Marks ``actual.epoch`` as served, if the previous process expected this promotion."""
        note = self._place.note(bucket)
        expected = _SUCCESSION.unpack_from(note + bytes(_SUCCESSION.size), _NOTE.size)
        if expected in (actual, actual._replace(generation=ANY_GENERATION)):
            *lineage, _ = _NOTE.unpack_from(note)
            self._place.set_note(bucket, _NOTE.pack(*lineage, actual.epoch))

    def learned(self, bucket: int, tombstones_since: Callable[[], int]) -> Job:
        """Serves or drops the values that are still unverified when a snapshot completes.

        ``tombstones_since`` returns the epoch in which the bucket's tombstones begin, or 0 if it
        has none. Replication continues between the job's steps and adds tombstones. If they are
        restarted in the meantime, they no longer cover this node's absence, so the remaining values
        are dropped.
        """
        note, since = self._before_snapshot.pop(bucket, NO_NOTE), tombstones_since()
        if is_heir(note, since) and is_comparable(note, self._lineage()):
            for step in self._revive(bucket):
                yield step
                if tombstones_since() != since:
                    break
        yield from self._drop_unverified(bucket)

    def last_served(self, bucket: int) -> int:
        """Returns the epoch through which a closed bucket's dormant values are current, or 0."""
        note = self._place.note(bucket)
        counts = is_comparable(note, self._lineage()) and self._place.count(bucket)
        return served_in(note) if counts else 0

    def drop(self, bucket: int) -> Job:
        """Drops the dormant values of a bucket that is not open, or just opened."""
        self.outdated += self._place.count(bucket)
        self._before_snapshot.pop(bucket, None)
        yield from self._place.drop(bucket)

    def log_outcome(self, now: int) -> None:
        """Logs how many dormant values were recovered or dropped since the last such message."""
        recovered, outdated = self.recovered - self._logged[0], self.outdated - self._logged[1]
        if (recovered or outdated) and now >= self._log_at:
            self._logged, self._log_at = (self.recovered, self.outdated), now + LOG_EVERY_NS
            log.info(
                "%d %s are served again; %d were dropped, because their buckets were reassigned or "
                "changed in the meantime",
                recovered,
                self._where,
                outdated,
            )
