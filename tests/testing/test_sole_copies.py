"""What the death of a bucket's only copy excuses, and what it never does."""

from __future__ import annotations

import pytest
from test_judge import FAILED, get, if_absent, put

from p2pkv.calls.operations.node_health import REST_MAX_NS
from p2pkv.ring import bucket_of
from p2pkv.testing.failover import shortcomings
from p2pkv.testing.faultplan import FaultKind
from p2pkv.testing.history import Record, by_key
from p2pkv.testing.judge import Verdict, judge
from p2pkv.testing.rounds import Injected
from p2pkv.testing.sole_copies import Trouble, excused

BUCKETS = 64
BLOCK = "w/1"


def verdict(records: list[Record], emptied: bool = True, elsewhere: bool = False) -> Verdict:
    """The key's node is in trouble from 10 to 20."""
    bucket = bucket_of(records[0].key.encode(), BUCKETS) + elsewhere
    return judge(excused(by_key(records), [Trouble(bucket, 10, 20, emptied)], BUCKETS))


ALLOWED = {
    "a miss afterwards": [put("a", 0, 1), get(None, 21, 22)],
    "a hit, and then a miss": [put("a", 0, 1), get("a", 11, 12), get(None, 15, 16)],
    "a key that had no value": [get(None, 0, 1), put("a", 21, 22), get("a", 23, 24)],
    "the loss of its first value": [put("a", 11, 12), get(None, 21, 22)],
    "a conditional put that stores": [put("a", 0, 1), if_absent("b", 21, 22, True)],
    "a block that is gone": [put("a", 0, 1, key=BLOCK), get(None, 21, 22, key=BLOCK)],
}


@pytest.mark.parametrize("case", ALLOWED)
def test_a_reset_excuses_the_loss_of_its_buckets_values(case: str) -> None:
    assert verdict(ALLOWED[case]).good


@pytest.mark.parametrize("case", [case for case in ALLOWED if case != "a key that had no value"])
def test_neither_a_pause_nor_another_buckets_reset_excuses_a_loss(case: str) -> None:
    assert not verdict(ALLOWED[case], emptied=False).good
    assert not verdict(ALLOWED[case], elsewhere=True).good


FORBIDDEN = {
    "a loss before it": [put("a", 0, 1), get(None, 2, 3)],
    "the loss of a later write": [put("a", 21, 22), get(None, 23, 24)],
    "two losses": [put("a", 0, 1), get(None, 11, 12), put("b", 13, 14), get(None, 21, 22)],
    "a replaced value": [put("a", 0, 1), put("b", 2, 3), get("a", 11, 12)],
    "a value that returns": [put("a", 0, 1), get(None, 11, 12), get("a", 13, 14)],
    "a block that outlives it": [put("a", 0, 1, key=BLOCK), get("a", 21, 22, key=BLOCK)],
    "a torn value": [put("a", 0, 1), get("a", 11, 12, fault="torn")],
    "a corrupt value": [put("a", 0, 1), get(None, 11, 12, error="CorruptValue")],
}


@pytest.mark.parametrize("case", FORBIDDEN)
def test_a_reset_excuses_no_other_loss_stale_read_or_corruption(case: str) -> None:
    assert not verdict(FORBIDDEN[case]).good


def test_a_read_may_fail_only_around_a_fault_of_its_own_bucket() -> None:
    written = put("a", 0, 1, key=BLOCK)
    during = [written, get(None, 8, 11, key=BLOCK, **FAILED)]
    assert verdict(during, emptied=False).good
    assert verdict(during, emptied=False, elsewhere=True).failed_reads
    for called, is_excused in (20 + REST_MAX_NS, True), (21 + REST_MAX_NS, False):
        after = [written, get(None, called, called + 1, key=BLOCK, **FAILED)]
        assert verdict(after, emptied=False).good == is_excused


def test_only_the_buckets_of_a_killed_node_may_be_reset() -> None:
    troubles = [Trouble(0, 10, 20, emptied=True), Trouble(1, 10, 20)]
    kill = Injected(
        kind=FaultKind.KILL, at_ns=10, victim="n0", duration_s=1, emptied=2, troubles=troubles
    )
    assert list(shortcomings([kill], 0)) == ["round 1, kill of n0: 1 buckets started again empty"]
