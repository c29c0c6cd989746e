"""Adjusts a recorded client history for losses that are legitimate with only one copy. Does no I/O.

- A bucket whose node was killed may be reset (recreated empty). The reset is modelled as a delete
  of each of its keys, at some moment between the fault and the bucket's new etcd record. So values
  written after the reset must survive, and values written before it must not reappear.
- A read may fail while its bucket is on a faulty node, and afterwards for ``REST_MAX_NS``, the
  longest time for which a client bypasses a failed node. Reads of other buckets must succeed.

The adjusted history is checked as usual, by ``judge.py``. No fault excuses a stale or corrupt
value.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from p2pkv import ring
from p2pkv.calls.operations.node_health import REST_MAX_NS
from p2pkv.testing.history import Record
from p2pkv.testing.judge import RESET
from p2pkv.testing.linearizability import Kind


class Trouble(NamedTuple):
    """A period during which a bucket's only copy was on a faulty node, in monotonic nanoseconds."""

    bucket: int
    began_ns: int
    ended_ns: int
    emptied: bool = False
    """True if the node was killed, and the period ended with a reset of the bucket."""


def excused(
    histories: dict[str, list[Record]], troubles: Sequence[Trouble], bucket_count: int
) -> dict[str, list[Record]]:
    """Returns the histories, adjusted so that losses expected with one copy pass the checks.

    Adds a synthetic delete of each key for each reset of its bucket, and removes the reads that
    failed because the bucket's node was faulty.
    """
    by_bucket: dict[int, list[Trouble]] = {}
    for period in troubles:
        by_bucket.setdefault(period.bucket, []).append(period)
    result = {}
    for key, records in histories.items():
        of_key = by_bucket.get(ring.bucket_of(key.encode(), bucket_count), [])
        kept = [record for record in records if not _may_fail(record, of_key)]
        kept += [_reset(key, period) for period in of_key if period.emptied]
        result[key] = sorted(kept, key=lambda record: record.called)
    return result


def _reset(key: str, period: Trouble) -> Record:
    return Record(
        client=RESET, kind=Kind.DELETE, key=key, called=period.began_ns, returned=period.ended_ns
    )


def _may_fail(record: Record, fault_periods: Sequence[Trouble]) -> bool:
    """Returns True for a read that got no response and overlapped one of the ``fault_periods``."""
    if record.kind is not Kind.GET or record.error in ("", "CorruptValue"):
        return False
    called_ns = record.called - REST_MAX_NS
    return any(t.began_ns <= record.returned and called_ns <= t.ended_ns for t in fault_periods)
