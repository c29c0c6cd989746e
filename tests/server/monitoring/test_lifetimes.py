"""How long a node expects a tenant's value to stay."""

import pytest
from storeside import account

from p2pkv.clock import SECOND_NS
from p2pkv.server.monitoring.lifetimes import LIFETIME_MAX_S, Lifetimes, obtainable_bytes

NOBODY = account(most=1000)


def after(seconds, accounts_at, slot=0):
    """Asks once a second, and returns the last answer."""
    lifetimes = Lifetimes(accounts_at(0), 0)
    answers = [lifetimes.of(slot, accounts_at(s), s * SECOND_NS) for s in range(seconds + 1)]
    return answers[-1]


def test_a_lifetime_is_the_time_in_which_the_memory_is_filled():
    lifetime = after(200, lambda s: [account(1000, 1000, 1000, 50 * s, overflow=10 * s)])
    assert lifetime == pytest.approx((20, 1000, 0.2))


def test_kept_memory_does_not_count_as_write_traffic():
    assert after(9, lambda s: [account(1000, 1000, 1000)]).memory_lifetime_s == LIFETIME_MAX_S


def test_a_lifetime_follows_the_traffic_up_and_down():
    def burst(second):
        return [account(1000, 1000, 1000, 100 * min(40, max(0, second - 1000)))]

    assert after(1040, burst).memory_lifetime_s == pytest.approx(10)
    assert after(1400, burst).memory_lifetime_s > 100


def test_an_idle_period_stops_counting_once_the_memory_has_refilled():
    def morning(second):
        return [account(1000, 1000, 1000, 100 * (min(40, second) + max(0, second - 1000)))]

    assert after(1012, morning).memory_lifetime_s == pytest.approx(10)


def test_other_tenants_traffic_shortens_the_lifetime_only_without_a_guaranteed_share():
    def beside_a_flood(least):
        return lambda s: [NOBODY, account(0, least, 1000), account(1000, 0, 1000, 100 * s)]

    assert after(50, beside_a_flood(0), slot=1) == pytest.approx((10, 1000, 0))
    assert after(50, beside_a_flood(100), slot=1) == (LIFETIME_MAX_S, 1000, 0)


def test_a_tenant_at_its_maximum_share_has_a_short_lifetime_on_an_empty_node():
    lifetime = after(50, lambda s: [NOBODY, account(100, 0, 100, 50 * s)], slot=1)
    assert lifetime == pytest.approx((2, 100, 0))


def test_a_new_tenant_does_not_inherit_the_traffic_of_a_removed_one():
    def replaced(s):
        return [NOBODY, account(500, 500, 1000, 900 * s if s < 20 else 10 * (s - 20))]

    assert after(400, replaced, slot=1).memory_lifetime_s == pytest.approx(100)


@pytest.mark.parametrize(
    ("others", "obtainable"),
    [
        ([], 1000),
        ([(1000, 900)], 100),
        ([(200, 900)], 800),
        ([(1000, 0)], 1000),
        ([(100, 200), (900, 300)], 600),
    ],
)
def test_a_tenant_obtains_what_others_do_not_hold_by_their_guarantees(others, obtainable):
    accounts = [NOBODY, account(0, 100, 1000), *(account(*other, 1000) for other in others)]
    assert obtainable_bytes(1, accounts) == obtainable
