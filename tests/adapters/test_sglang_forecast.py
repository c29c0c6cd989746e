"""What is saved late under SGLang, and when storage calls wait for a step's launch."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from untimed import FOREVER_S

from p2pkv.adapters.sglang import launches
from p2pkv.adapters.sglang.forecast import EvictionForecast
from p2pkv.adapters.sglang.used_pages import SPANS_MAX, UsedPages

POOL = 1000


def exclusive():
    forecast = EvictionForecast(POOL)
    forecast.is_exclusive = True
    return forecast


def test_a_match_by_a_waiting_request_makes_other_nodes_due_but_not_its_own_again():
    forecast = exclusive()
    for name in range(10):
        forecast.released([(name, 100)], is_owed=True)
    assert list(forecast.take_due(POOL, 0)) == [0]
    forecast.matched([(0, 100)])
    assert list(forecast.take_due(POOL, 0)) == [1]
    assert list(forecast.take_due(POOL, POOL)) == list(range(2, 10))


def test_only_older_nodes_are_evicted_before_one_that_is_being_written_back():
    forecast = exclusive()
    for name in range(10):
        forecast.released([(name, 100)], is_owed=True)
    due = forecast.take_due(POOL, 200)
    assert [forecast.tokens_before(node, POOL) for node in due.values()] == [0, 100, 200]
    forecast.matched([(0, 100)])
    assert forecast.tokens_before(due[2], POOL) == 100


def turned_over():
    forecast = exclusive()
    for name in range(8):
        forecast.released([(name, 100)], is_owed=False)
        assert list(forecast.take_due(POOL, 0)) == []
    return forecast


def test_radix_nodes_are_written_back_in_release_order_and_tail_first():
    forecast = exclusive()
    forecast.released([("start", 100), ("end", 100)], is_owed=False)
    forecast.released([("later", 100)], is_owed=False)
    assert list(forecast.take_due(POOL, 0)) == []
    assert list(forecast.take_due(POOL, POOL)) == ["end", "start", "later"]


def test_more_is_written_back_when_running_or_waiting_requests_need_more_tokens():
    forecast = turned_over()
    assert list(forecast.take_due(POOL - 150, 0)) == [0]
    assert list(forecast.take_due(POOL - 150, 200)) == [1, 2]


def test_a_reused_radix_node_is_written_back_last():
    forecast = turned_over()
    assert forecast.held([0])
    assert list(forecast.take_due(POOL - 150, 100)) == [1]
    forecast.released([(0, 100)], is_owed=True)
    assert list(forecast.take_due(POOL, POOL)) == [2, 3, 4, 5, 6, 7, 0]


def test_a_saturated_engine_writes_a_request_back_at_its_end():
    forecast = exclusive()
    forecast.released([("ended", 100)], is_owed=False)
    assert list(forecast.take_due(150, 0)) == ["ended"]


def test_inclusive_caching_only_completes_write_backs_left_from_exclusive_caching():
    forecast = turned_over()
    forecast.is_exclusive = False
    forecast.released([("begun before", 100)], is_owed=True)
    forecast.released([("later", 100)], is_owed=False)
    assert list(forecast.take_due(POOL, POOL)) == [*range(8), "begun before"]
    forecast.released([("last", 100)], is_owed=False)
    assert forecast.take_newest(POOL) == []


def test_a_flush_takes_the_newest_nodes_that_fit_and_the_oldest_of_them_first():
    assert turned_over().take_newest(350) == [5, 6, 7]


def test_a_shared_prefix_that_is_saved_in_batches_for_two_pools_is_not_redundant():
    used = UsedPages()
    for ahead, pages in [("", "ab"), ("ab", "cd"), ("abcd", "e")]:
        used.add(list(ahead), list(pages))
        used.add([], ["other"])
        used.add(list(ahead), list(pages))
    spans = used.take(forks={"d"}, due=())
    assert spans == [([], ["other"], 0), ([], list("abcde"), 4)]
    assert used.take(forks=(), due=()) == []


def test_pages_whose_write_back_is_due_do_not_become_redundant():
    used = UsedPages()
    used.add([], ["system", "due"])
    used.add([], ["system", "running"])
    assert used.take(forks={"system"}, due={"system", "due"}) == [([], ["system", "running"], 1)]


def test_only_the_newest_spans_wait_for_a_write_back():
    used = UsedPages()
    for number in range(SPANS_MAX + 1):
        used.add([], [str(number)])
    assert [span.pages for span in used.take((), ())] == [[str(n + 1)] for n in range(SPANS_MAX)]


@pytest.mark.parametrize("release", ["run_batch", "an idle step"])
def test_a_call_waits_until_the_step_is_launched_or_the_engine_is_idle(monkeypatch, release):
    monkeypatch.setattr(launches, "WAIT_MAX_S", FOREVER_S)
    cache = SimpleNamespace(check_hicache_events=lambda: None)
    scheduler = SimpleNamespace(tree_cache=cache, run_batch=lambda: None, last_batch=object())
    steps = launches.Launches(scheduler)
    steps.install()
    cache.check_hicache_events()
    steps.wait()  # The scheduler itself must not wait.
    with ThreadPoolExecutor(1) as thread:
        call = thread.submit(steps.wait)
        with pytest.raises(TimeoutError):
            call.result(0.05)
        scheduler.last_batch = None
        (scheduler.run_batch if release == "run_batch" else cache.check_hicache_events)()
        call.result(FOREVER_S / 2)
