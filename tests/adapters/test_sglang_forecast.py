"""What is saved late under SGLang, and when storage calls wait for a step's launch."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from untimed import FOREVER_S

from p2pkv.adapters.sglang import launches
from p2pkv.adapters.sglang.forecast import EvictionForecast

POOL = 1000


def filled():
    """Returns the forecast of a pool that nine prompts have just filled for the first time."""
    forecast = EvictionForecast(POOL)
    for name in "abcdefghi":
        assert not forecast.keeps_up
        forecast.released([(name, 100)], is_owed=False)
        assert forecast.take_due(POOL, 0) == []
    assert forecast.keeps_up
    return forecast


def turned_over():
    forecast = filled()
    for name in range(8):
        forecast.released([(name, 100)], is_owed=False)
        assert forecast.take_due(POOL, 0) == []
    return forecast


def test_nodes_are_due_in_the_order_of_their_release_and_a_prompt_from_its_end():
    forecast = filled()
    forecast.released([("start", 100), ("end", 100)], is_owed=False)
    forecast.released([("later", 100)], is_owed=False)
    assert forecast.take_due(POOL, 0) == []
    assert forecast.take_due(POOL, POOL) == ["end", "start", "later"]


def test_more_is_due_when_running_or_waiting_requests_need_more():
    forecast = turned_over()
    assert forecast.take_due(POOL - 100, 0) == [0]
    assert forecast.take_due(POOL - 100, 200) == [1, 2]


def test_a_node_that_a_request_uses_again_is_due_last():
    forecast = turned_over()
    assert forecast.held([0])
    assert forecast.take_due(POOL - 100, 100) == [1]
    forecast.released([(0, 100)], is_owed=True)
    assert forecast.take_due(POOL, POOL) == [2, 3, 4, 5, 6, 7, 0]


def test_a_crowded_engine_saves_what_it_owes_and_then_nothing_until_its_pool_has_turned_over():
    forecast = turned_over()
    assert forecast.take_due(100, 0) == list(range(8))
    forecast.released([("begun before", 100)], is_owed=True)
    due = []
    for name in range(100, 117):
        assert not forecast.keeps_up
        forecast.released([(name, 100)], is_owed=False)
        due += forecast.take_due(POOL, 0)
    assert forecast.keeps_up
    assert due == ["begun before"]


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
