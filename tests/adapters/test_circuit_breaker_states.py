"""The states of a node as an engine sees them, and their transitions."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pkv.adapters.nodes.circuit_breaker import CircuitBreakers, NodeState
from p2pkv.clock import MILLISECOND_NS as MS
from p2pkv.config import CacheConfig

HEALTHY, READ_ONLY, UNAVAILABLE = NodeState
CONFIG = CacheConfig(failures_max=2, open_first_s=0.1, open_last_s=1.0)


def after(*events, seed=1):
    """A state stands for a failure that leads to it, and a list for a success of that kind."""
    health = CircuitBreakers(CONFIG, Random(seed))
    for event in events:
        if isinstance(event, list):
            health.answered(["a", "unknown"], *event)
        else:
            health.failed("a", event, 7, "late", 0)
    return health


def state_of(health):
    return (
        UNAVAILABLE
        if "a" in health.unavailable
        else READ_ONLY
        if "a" in health.failing
        else HEALTHY
    )


@pytest.mark.parametrize(
    ("events", "state"),
    [
        ([UNAVAILABLE], HEALTHY),
        ([UNAVAILABLE, UNAVAILABLE], UNAVAILABLE),
        ([UNAVAILABLE, [UNAVAILABLE], UNAVAILABLE], HEALTHY),
        ([UNAVAILABLE, READ_ONLY], HEALTHY),
        ([READ_ONLY, [UNAVAILABLE], READ_ONLY], READ_ONLY),
        ([READ_ONLY, READ_ONLY, [UNAVAILABLE], [READ_ONLY]], READ_ONLY),
        ([READ_ONLY, READ_ONLY, UNAVAILABLE, UNAVAILABLE], UNAVAILABLE),
        ([UNAVAILABLE, UNAVAILABLE, READ_ONLY, READ_ONLY, [UNAVAILABLE]], UNAVAILABLE),
    ],
)
def test_consecutive_failures_open_the_breaker_and_successful_calls_do_not_close_it(events, state):
    health = after(*events)
    assert state_of(health) is state
    assert health.unavailable <= health.failing <= {"a"}
    assert health.left_healthy_total == (state is not HEALTHY)


@pytest.mark.parametrize("before", [READ_ONLY, UNAVAILABLE])
@pytest.mark.parametrize("found", NodeState)
def test_a_probe_decides_the_state(before, found):
    health = after(before, before)
    health.probed("a", found, "", 0)
    assert state_of(health) is found
    assert bool(health.records) == (found is not HEALTHY)


def test_failures_of_in_flight_calls_do_not_delay_the_probe():
    health = after(UNAVAILABLE, UNAVAILABLE)
    due = health.next_probe
    assert not health.failed("a", UNAVAILABLE, 0, "late", due - 1)
    assert (health.due(due - 1), health.due(due), health.records["a"].bucket) == ([], ["a"], 7)


def test_the_pause_between_probes_doubles_up_to_a_bound_and_has_jitter():
    health = after(UNAVAILABLE, UNAVAILABLE)
    for most in (200, 400, 800, *[1000] * 2000):
        health.probed("a", UNAVAILABLE, "still late", 0)
        assert most * MS // 2 <= health.next_probe <= most * MS
    assert len({after(UNAVAILABLE, UNAVAILABLE, seed=seed).next_probe for seed in range(20)}) == 20


def test_a_departed_nodes_record_is_dropped_unless_its_breaker_is_open():
    once, unavailable = after(UNAVAILABLE), after(UNAVAILABLE, UNAVAILABLE)
    for health in (once, unavailable):
        health.keep_only({"b"})
    assert (list(once.records), unavailable.due(1000 * MS)) == ([], ["a"])


@given(st.lists(st.tuples(st.sampled_from(["fail", "ok", "probe"]), st.sampled_from(NodeState))))
def test_a_node_that_is_not_healthy_is_always_probed_soon(acts):
    health = after()
    for now, (act, state) in enumerate(acts):
        if act == "fail":
            health.failed("a", state, 0, "late", now)
        elif act == "ok":
            health.answered(["a"], state)
        elif health.failing:
            health.probed("a", state, "late", now)
        assert health.due(now + 1000 * MS) == list(health.failing)
