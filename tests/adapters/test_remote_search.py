"""Which lookups search other hosts for a short tail."""

import random

import pytest

from p2pkv.adapters.placement.remote_search import EMPTY_SEARCHES, RemoteSearchPolicy


def searches(policy, *, has_found=False, is_foreign=False):
    if policy.skips(100):
        return False
    policy.searched(100, has_found=has_found, is_foreign=is_foreign)
    return True


@pytest.mark.parametrize("hosts", [2, 16])
def test_random_routing_finds_the_history_when_most_chats_have_one_turn(hosts):
    policy, found = RemoteSearchPolicy(may_skip=True), []
    for _ in range(100_000):
        has_moved = random.random() < 0.1 and random.randrange(hosts) > 0
        has_searched = searches(policy, has_found=has_moved, is_foreign=has_moved)
        found += [has_searched] * has_moved
    assert sum(found) > 0.95 * len(found)


@pytest.mark.parametrize(("is_foreign", "expected"), [(False, 16), (True, 256)])
def test_only_another_engines_tail_suspends_skipping_for_long(is_foreign, expected):
    policy = RemoteSearchPolicy(may_skip=True)
    assert searches(policy, has_found=True, is_foreign=is_foreign)
    assert all(searches(policy) for _ in range(expected))
    assert sum(searches(policy) for _ in range(10 * EMPTY_SEARCHES)) == 10
