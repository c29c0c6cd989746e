from __future__ import annotations

import pytest

from p2pkv.adapters.cache.hit_counts import REPORT_NS, HitCounter
from p2pkv.adapters.cache.key_history import (
    KeyHistory,
    KeyNote,
    KeyOutcome,
    Reason,
    explain,
    with_disk,
)

S = 1_000_000_000


@pytest.mark.parametrize(
    ("note", "generation", "reason", "text"),
    [
        (None, 0, Reason.NEVER_STORED, "has not stored it"),
        (
            KeyNote(KeyOutcome.STORED, 0, generation=1),
            1,
            Reason.EVICTED,
            "stored 9.0 s ago, then evicted",
        ),
        (
            KeyNote(KeyOutcome.STORED, 0, generation=1),
            2,
            Reason.LOST,
            "its bucket was reset",
        ),
        (KeyNote(KeyOutcome.STORED, 0, generation=-1), 2, Reason.EVICTED, "evicted"),
        (KeyNote(KeyOutcome.STORED, 0, generation=2), -1, Reason.EVICTED, "evicted"),
        (KeyNote(KeyOutcome.STORED, 0, ttl_ns=9 * S), 0, Reason.EXPIRED, "a time to live of 9 s"),
        (KeyNote(KeyOutcome.STORED, 0, ttl_ns=9 * S + 1), 0, Reason.EVICTED, "evicted"),
        (KeyNote(KeyOutcome.DELETED, 0), 0, Reason.DELETED, "this process deleted it 9.0 s ago"),
        (
            KeyNote(KeyOutcome.DROPPED, 0, detail="full"),
            0,
            Reason.PUT_DROPPED,
            "dropped 9.0 s ago: full",
        ),
        (
            KeyNote(KeyOutcome.FAILED, 0, detail="no room"),
            0,
            Reason.PUT_FAILED,
            "failed 9.0 s ago: no room",
        ),
    ],
)
def test_a_miss_is_explained_by_the_keys_last_recorded_outcome(
    note: KeyNote | None, generation: int, reason: Reason, text: str
) -> None:
    why = explain(note, generation, 0, 9 * S)
    assert why.reason is reason
    assert text in why.text


def test_a_full_history_drops_the_oldest_key_and_mentions_that_in_explanations() -> None:
    history = KeyHistory(2)
    history.note([b"a", b"b"], KeyNote(KeyOutcome.STORED, 0))
    history.note([b"a"], KeyNote(KeyOutcome.DELETED, 1))
    history.note([b"c"], KeyNote(KeyOutcome.STORED, 2))
    assert history.of(b"b") is None
    assert [history.of(k) for k in (b"a", b"c")] == [
        KeyNote(KeyOutcome.DELETED, 1),
        KeyNote(KeyOutcome.STORED, 2),
    ]
    why = explain(history.of(b"b"), 0, history.forgotten_total, 3)
    assert why.reason is Reason.NEVER_STORED
    assert "the 1 keys dropped" in why.text


def test_a_history_with_zero_capacity_records_nothing() -> None:
    history = KeyHistory(0)
    history.note([b"a"], KeyNote(KeyOutcome.STORED, 0))
    assert history.of(b"a") is None


# -- hits


def counted(hits: HitCounter) -> tuple[int, int, int]:
    return hits.hits_total, hits.misses_total, hits.unavailable_total


def test_a_request_is_counted_at_its_first_resolution_only() -> None:
    hits = HitCounter(10)
    hits.resolved("r", 3, 2)
    hits.resolved("r", 3, 2)
    hits.resolved("r", 5, 0)
    assert counted(hits) == (3, 2, 0)


def test_a_growing_request_counts_only_its_new_blocks() -> None:
    hits = HitCounter(10)
    hits.resolved("r", 2, 1)
    hits.resolved("r", 5, 1)
    hits.resolved("r", 2, 6)
    assert counted(hits) == (2 + 2, 1 + 1 + 2, 0)


def test_calls_without_a_request_are_counted_each() -> None:
    hits = HitCounter(10)
    for _ in range(3):
        hits.resolved(None, 1, 1, 1)
    assert counted(hits) == (3, 3, 3)


def test_a_request_that_is_finished_or_forgotten_counts_anew() -> None:
    hits = HitCounter(1)
    hits.resolved("a", 1, 0)
    hits.finished("a")
    hits.finished("a")
    hits.resolved("a", 1, 0)
    hits.resolved("b", 1, 0)
    hits.resolved("a", 1, 0)
    assert counted(hits) == (4, 0, 0)


def test_misses_due_to_unavailable_nodes_are_counted_separately() -> None:
    hits = HitCounter(10)
    hits.resolved("r", 1, 3, 2)
    hits.resolved("r", 0, 4, 4)
    assert counted(hits) == (1, 3, 2)


def test_the_first_lookup_and_the_first_hit_are_reported_and_then_each_minute() -> None:
    hits = HitCounter(10)
    hits.resolved(None, 0, 4)
    assert hits.report(1).startswith("found 0 of 4 blocks: the cluster responded")
    hits.resolved(None, 0, 4)
    assert hits.report(2) == ""
    hits.resolved(None, 3, 1)
    assert hits.report(3) == "found 3 of 8 blocks"
    hits.resolved(None, 1, 5, 2)
    assert hits.report(REPORT_NS + 2) == ""
    assert hits.report(REPORT_NS + 3) == (
        "found 1 of 6 blocks; 2 missed because a node was unavailable or the lookup did not finish"
    )
    assert hits.report(9 * REPORT_NS) == ""


def test_a_miss_explanation_includes_the_error_that_disabled_the_disk() -> None:
    why = explain(KeyNote(KeyOutcome.STORED, 0), 0, 0, 0)
    assert with_disk(why, {}) == why
    assert with_disk(why, {"disk_errno": 28}).text.endswith("is off (ENOSPC)")
