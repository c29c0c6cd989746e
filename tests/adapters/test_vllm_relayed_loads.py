"""The order in which a relayed load takes its windows, and how it ends."""

import threading

import pytest

from p2pkv.adapters.worker.relayed_loads import load_windows, windows_of


def test_windows_are_ordered_round_robin_by_node():
    assert windows_of("aaaaabbbca", 2) == [[0, 1], [5, 6], [8], [2, 3], [7], [4, 9]]


def test_a_missing_block_skips_later_windows_but_not_earlier_ones():
    fetched, loaded, is_past_the_gap = [], [], threading.Event()

    def fetch(window):
        fetched.extend(window)
        if window == [4, 5]:
            is_past_the_gap.set()

    def load(window, _):
        # This holds one of the two threads, so no further window begins until the gap is known.
        if window == [2, 3]:
            assert is_past_the_gap.wait(60)
        loaded.extend(window)
        return 1 if window == [20, 21] else len(window)

    assert load_windows(windows_of("a" * 20 + "b" * 20, 2), fetch, load, 1) == 21
    assert sorted(fetched) == sorted(loaded) == list(range(22))


def test_no_window_is_fetched_far_ahead_of_its_load():
    """Its copies would expire."""
    unread, most, both = set(), [], threading.Barrier(2, timeout=60)

    def fetch(window):
        unread.add(window[0])
        most.append(len(unread))

    def load(window, _):
        both.wait()
        unread.remove(window[0])
        return 1

    assert load_windows(windows_of("a" * 40, 1), fetch, load, 1) == 40
    assert max(most) == 2


def test_a_load_that_raises_ends_only_after_its_other_windows():
    together, returned, ended = threading.Barrier(4, timeout=60), threading.Event(), []

    def load(window, _):
        together.wait()
        if window == [0]:
            raise RuntimeError("the device is lost")
        ended.append(returned.wait(0.05))
        return 1

    with pytest.raises(RuntimeError):
        load_windows(windows_of("abcd", 1), len, load, 2)
    returned.set()
    assert ended == [False] * 3
