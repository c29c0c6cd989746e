"""The benchmarks' account of the blocks in an engine's cache and its node."""

from lib.block_usage import count_kinds, shares_of

PARENTS = {b"a2": b"a1", b"a3": b"a2", b"b2": b"b1", b"b3": b"b2", b"c2": b"c1"}


def test_each_block_of_both_caches_has_one_kind():
    in_use, free = [b"a1", b"a1", None], [b"c1", b"c2"]
    stored = {b"a1", b"a2", b"a3", b"b2", b"b3", b"c2"}
    counts = count_kinds(in_use, free, stored, PARENTS, capacity=20)
    assert counts == {"useful": 6, "twice_in_use": 2, "twice_free": 1, "unusable": 2, "empty": 9}
    assert shares_of(counts)["useful"] == 0.3


def test_a_run_without_samples_has_no_shares():
    assert shares_of({"steps": 5}) == {}
