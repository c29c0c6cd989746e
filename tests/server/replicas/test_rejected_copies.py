"""When a copy may be refused, and how long it then waits."""

from random import Random
from types import SimpleNamespace

import pytest

from p2pkv.clock import SECOND_NS
from p2pkv.server.replicas.rejected_copies import RejectedCopies, is_optional
from p2pkv.types import Member


@pytest.mark.parametrize(
    ("in_sync", "assigned", "leaving", "optional"),
    [
        ("a", "b", "", True),
        ("a", "b", "a", False),
        ("a", "ab", "", False),
        ("a", "bc", "", False),
        ("ab", "ac", "", True),
        ("ab", "ac", "b", False),
        ("abc", "cd", "b", True),
    ],
)
def test_a_copy_is_optional_if_enough_members_can_stay(in_sync, assigned, leaving, optional):
    record = SimpleNamespace(in_sync=[Member(n, 1) for n in in_sync], assigned=tuple(assigned))
    assert is_optional(record, lambda member: member.node not in leaving) is optional


def test_the_backoff_doubles_up_to_some_minutes_and_only_its_start_is_news():
    rejected, now = RejectedCopies(Random(1)), 0
    for seconds in (10, 20, 40, 80, 160, 300, 300):
        assert rejected.add(3, "b", now) is (seconds == 10)
        assert rejected.waiting(now + seconds * SECOND_NS - 1) == [(3, "b")]
        assert not rejected.waits(4, "b", now)
        now += seconds * SECOND_NS * 3 // 2
        assert not rejected.waiting(now)
