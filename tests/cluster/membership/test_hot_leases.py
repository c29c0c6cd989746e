"""The primary's table of hot-copy leases. ``test_hot_leasing.py`` simulates its use."""

import pytest

from p2pkv.clock import SECOND_NS
from p2pkv.cluster.membership.hot_leases import HOT_LEASE_NS, RECALL_NS, HotLeases
from p2pkv.cluster.membership.read_leases import RATE_ERROR

NOW = 100 * SECOND_NS
END = NOW + HOT_LEASE_NS


def leased(*keys):
    leases = HotLeases()
    for key in keys:
        assert leases.grant(1, key, END, NOW)
    return leases


@pytest.mark.parametrize("limit", [NOW + HOT_LEASE_NS // 2, END, END + SECOND_NS])
def test_a_lease_expires_first_at_its_holder_despite_clock_drift(limit):
    leases, end = HotLeases(), min(limit, END)
    slow_holder_ns = leases.grant(1, b"k", limit, NOW) / (1 - RATE_ERROR)
    fast_primary_ns = (end - NOW) / (1 + RATE_ERROR)
    assert 0.9 * fast_primary_ns < slow_holder_ns <= fast_primary_ns
    assert leases.recall(1, b"k", end - 1)
    assert not leases.recall(1, b"k", end)


@pytest.mark.parametrize("limit", [0, NOW])
def test_no_lease_is_granted_once_its_limit_has_passed(limit):
    leases = HotLeases()
    assert leases.grant(1, b"k", limit, NOW) == 0
    assert not leases.ends


def test_a_shorter_lease_does_not_shorten_an_earlier_one():
    leases = leased(b"k")
    leases.grant(1, b"k", NOW + 2, NOW + 1)
    assert leases.recall(1, b"k", END - 1)


def test_a_write_waits_only_if_it_changes_a_key_during_its_lease():
    leases = leased(b"k")
    assert not leases.recall(2, b"k", NOW)
    assert not leases.recall(1, b"other", NOW)
    assert not leases.recall(1, b"k", NOW, after_ns=HOT_LEASE_NS)
    assert not leases.is_recalled(b"k", NOW)
    assert leases.recall(1, b"k", NOW, after_ns=HOT_LEASE_NS - 1)


def test_a_recall_outlasts_the_lease_and_then_expires():
    leases = leased(b"k")
    leases.recall(1, b"k", NOW)
    leases.prune(END)
    assert leases.is_recalled(b"k", END)
    assert not leases.is_recalled(b"k", NOW + RECALL_NS)


def test_a_range_recalls_all_its_keys_and_counts_each_once():
    keys = b"a1", b"a2", b"b"
    leases = leased(*keys)
    assert not leases.recall_range(2, b"", NOW)
    assert not leases.recall_range(1, b"c", NOW)
    assert leases.recall_range(1, b"a", NOW)
    assert leases.recall_range(1, b"a1", NOW)
    assert [leases.is_recalled(key, NOW) for key in keys] == [True, True, False]
    assert leases.recalled_total == 2


def test_pruning_removes_only_expired_leases():
    leases = leased(b"k")
    leases.grant(2, b"later", END + 1, NOW + 1)
    assert leases.prune(END - 1) == {b"k", b"later"}
    assert leases.prune(END) == {b"later"}
    assert leases.ends.keys() == {2}
