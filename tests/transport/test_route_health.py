"""When a route for RDMA is probed, and what is reported of it."""

from p2pkv.clock import SECOND_NS
from p2pkv.transport.rdma.route_health import ANSWER_NS, PAUSE_MAX_NS, STEADY_NS, RouteHealth


def up_since(health: RouteHealth, now: int) -> bool:
    health.probed(now)
    return health.came_up(now)


def pause_after_failure(health: RouteHealth, now: int) -> float:
    health.failed("cut", now)
    step = SECOND_NS // 4
    return next(n for n in range(1000) if health.is_due(now + n * step)) / 4


def test_probes_back_off_exponentially_while_transfers_keep_failing() -> None:
    health, pauses = RouteHealth(lambda: 1.0), []
    for now in range(0, 9 * PAUSE_MAX_NS, PAUSE_MAX_NS):
        up_since(health, now)
        pauses.append(pause_after_failure(health, now))
    assert pauses == [0, 0.5, 1, 2, 4, 8, 16, 30, 30]
    up_since(health, 10 * PAUSE_MAX_NS)
    assert pause_after_failure(health, 10 * PAUSE_MAX_NS + STEADY_NS) == 0


def test_one_outage_is_reported_once_however_many_probes_fail() -> None:
    health = RouteHealth(lambda: 0.0)
    assert not up_since(health, 0)
    assert health.failed("cut", 1)
    health.probed(2)
    assert not health.unanswered(2 + ANSWER_NS)
    assert not health.failed("timed out", 3 + ANSWER_NS)
    assert up_since(health, PAUSE_MAX_NS)
    assert health.fallbacks == 1


def test_a_probe_without_a_response_is_reported_but_not_repeated() -> None:
    health = RouteHealth(lambda: 0.0)
    health.probed(0)
    assert not health.unanswered(ANSWER_NS - 1)
    assert health.unanswered(ANSWER_NS)
    assert not health.is_due(100 * PAUSE_MAX_NS)
