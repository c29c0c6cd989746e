"""Records what a ``Cache`` recently did with keys, to explain why a key is missing. Does no I/O.

``Cache.why_miss`` uses these records, through ``misses.py``.
"""

from __future__ import annotations

import enum
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from errno import errorcode
from typing import NamedTuple


class KeyOutcome(enum.Enum):
    """The result of this process's last operation on a key."""

    STORED = "stored"
    DROPPED = "its put was dropped"
    FAILED = "its put failed"
    DELETED = "deleted"
    DECLINED = "found, and not worth loading"
    NOT_IN_TIME = "missed by a lookup that had a time"


class KeyNote(NamedTuple):
    """The last thing that this process did with a key."""

    outcome: KeyOutcome
    at: int
    """The time of the operation, in monotonic nanoseconds."""
    ttl_ns: int = 0
    """The key's time to live, or 0 if it does not expire."""
    generation: int = -1
    """The generation of the key's bucket at that time, or -1 if it is unknown."""
    detail: str = ""


class KeyHistory:
    """Stores the latest ``KeyNote`` for each of the ``keys_max`` most recently recorded keys."""

    def __init__(self, keys_max: int) -> None:
        self._keys_max = keys_max
        self._notes: OrderedDict[bytes, KeyNote] = OrderedDict()
        self.forgotten_total = 0

    def note(self, keys: Iterable[bytes], note: KeyNote) -> None:
        """Gives all these keys the same note."""
        if not self._keys_max:
            self.forgotten_total += len(list(keys))
            return
        notes = self._notes
        for key in keys:
            notes[key] = note
            notes.move_to_end(key)
        while len(notes) > self._keys_max:
            notes.popitem(last=False)
            self.forgotten_total += 1

    def forget(self, keys: Iterable[bytes]) -> None:
        if not self._notes:
            return
        for key in keys:
            self._notes.pop(key, None)

    def of(self, key: bytes) -> KeyNote | None:
        return self._notes.get(key)


class Reason(enum.Enum):
    """Why a key is a miss."""

    PRESENT = "present"
    LATE = "later than computing"
    NEVER_STORED = "never stored"
    EVICTED = "evicted"
    EXPIRED = "expired"
    DELETED = "deleted"
    LOST = "lost with its node"
    PUT_DROPPED = "put was dropped"
    PUT_FAILED = "put failed"
    UNREACHABLE = "owner unreachable"
    BREAKER_OPEN = "breaker open"


class WhyMiss(NamedTuple):
    """The result of ``Cache.why_miss``: a reason and a human-readable explanation."""

    reason: Reason
    text: str


def explain_present(
    lookup: KeyNote | None, put: KeyNote | None, owner: Mapping[str, float]
) -> WhyMiss:
    """Returns why a present key was a miss in its last lookup. ``owner`` has its node's metrics."""
    if lookup is not None and lookup.outcome is KeyOutcome.DECLINED:
        return WhyMiss(Reason.LATE, "it is present, but recent loads were slower than recomputing")
    if lookup is not None and owner.get("disk_late_total") and not (put and put.at > lookup.at):
        text = "it was on disk and slower to load than to recompute, or was stored after the lookup"
        return WhyMiss(Reason.LATE, text)
    return WhyMiss(Reason.PRESENT, "it is present now")


def with_disk(why: WhyMiss, owner: Mapping[str, float]) -> WhyMiss:
    """Appends the state of the primary's disk, if it has one, to a miss explanation."""
    error = owner.get("disk_errno")
    if error is None or why.reason not in (Reason.EVICTED, Reason.NEVER_STORED):
        return why
    off = f"its node's disk is off ({errorcode.get(int(error), error)})"
    return WhyMiss(why.reason, f"{why.text}; {off if error else 'neither memory nor disk has it'}")


def explain(note: KeyNote | None, generation: int, forgotten: int, now: int) -> WhyMiss:
    """Explains a miss that the key's primary has confirmed.

    ``note`` is this process's last write of the key, if any. ``generation`` is the bucket's current
    generation, or -1 if unknown. ``forgotten`` is the number of keys dropped from the history.
    """
    if note is None:
        text = "this process has not stored it, and no copy from another process is present"
        if forgotten:
            text += f" (it may be among the {forgotten} keys dropped from this process's history)"
        return WhyMiss(Reason.NEVER_STORED, text)
    ago = f"{max(0, now - note.at) / 1e9:.1f} s ago"
    if note.outcome is KeyOutcome.DROPPED:
        return WhyMiss(Reason.PUT_DROPPED, f"its put was dropped {ago}: {note.detail}")
    if note.outcome is KeyOutcome.FAILED:
        return WhyMiss(Reason.PUT_FAILED, f"its put failed {ago}: {note.detail}")
    if note.outcome is KeyOutcome.DELETED:
        return WhyMiss(Reason.DELETED, f"this process deleted it {ago}")
    if note.ttl_ns and now - note.at >= note.ttl_ns:
        text = f"stored {ago} with a time to live of {note.ttl_ns / 1e9:g} s"
        return WhyMiss(Reason.EXPIRED, text)
    if -1 < note.generation < generation:
        text = f"stored {ago}; its node was then lost, and its bucket was reset"
        return WhyMiss(Reason.LOST, text)
    return WhyMiss(Reason.EVICTED, f"stored {ago}, then evicted, or deleted by another process")
