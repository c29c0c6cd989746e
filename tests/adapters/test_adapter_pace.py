"""When a hit is worth loading."""

from p2pkv.adapters.cache.pace import LOAD_KEPT_NS, Pace
from p2pkv.clock import SECOND_NS


def pace_with(*load_seconds: float) -> Pace:
    """Of an engine that stores ten blocks a second after it missed them."""
    pace = Pace()
    for _ in range(3):
        pace.missed(range(10), 0)
        pace.missed(range(10), SECOND_NS - 1)  # another request with the same prompt
        pace.stored(range(10), SECOND_NS)
    for seconds in load_seconds:
        pace.loaded(10, 1000, seconds, 0)
    return pace


def test_slow_loads_are_declined_and_tried_again_later() -> None:
    assert not pace_with(2, 2, 2).pays(10, 0)
    assert pace_with(2, 2, 2).pays(10, LOAD_KEPT_NS)


def test_few_loads_an_outlier_and_much_shorter_ones_prove_nothing() -> None:
    assert pace_with(9, 9).pays(10, 0)
    assert pace_with(0.9, 99, 0.9).pays(10, 0)
    assert pace_with(2, 2, 2).pays(100, 0)


def test_local_and_remote_loads_say_nothing_of_each_other() -> None:
    assert pace_with(2, 2, 2).pays(10, 0, local=10)
    pace = pace_with()
    for _ in range(3):
        pace.loaded(10, 1000, 2, 0, local=10)
        pace.loaded(10, 1000, 2, 0, local=9)
    assert [pace.pays(10, 0, local) for local in (0, 10)] == [True, False]
