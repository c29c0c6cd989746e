"""How far write-backs run ahead of vLLM's evictions, in a cache of 10,000 blocks."""

import pytest

from p2pkv.adapters.vllm.scheduler.exclusive.margin import Demand

IDLE = Demand(10_000)


@pytest.mark.parametrize(
    ("demand", "margin"),
    [
        ({}, 300),
        ({"outputs": 200}, 600),
        ({"prefills": 2000}, 2200),
        ({"waiting": 2000, "queued": 1}, 2200),
        ({"waiting": 50, "queued": 10}, 500),
        ({"waiting": 50, "queued": 300}, 1000),
    ],
)
def test_the_margin_covers_what_requests_will_allocate(demand, margin):
    assert IDLE._replace(**demand).margin == margin


@pytest.mark.parametrize(("loading", "margin"), [(100, 900), (700, 300), (5000, 200)])
def test_margin_and_loads_stay_within_a_tenth_of_the_cache(loading, margin):
    assert IDLE._replace(waiting=2000, loading=loading).margin == margin


def test_loads_never_delay_the_write_backs_that_running_requests_need():
    assert IDLE._replace(prefills=2000, loading=5000).margin == 2200


def test_the_margin_is_large_while_requests_do_not_wait():
    assert IDLE._replace(may_wait=False).margin == 1500
