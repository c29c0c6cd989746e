"""When a hit is worth loading."""

from p2pkv.adapters.cache.cost_model import LOAD_KEPT_NS, CostModel
from p2pkv.clock import SECOND_NS


def pace_with(*load_seconds: float) -> CostModel:
    """Of an engine that stores ten blocks a second after it missed them."""
    pace = CostModel()
    for at in range(0, 3 * SECOND_NS, SECOND_NS):
        pace.missed(range(10), at)
        pace.missed(range(10), at + SECOND_NS - 1)  # another request with the same prompt
        pace.stored(range(10), at + SECOND_NS)
    for seconds in load_seconds:
        pace.loaded(10, 1000, seconds, 0)
    return pace


def test_slow_loads_are_declined_and_tried_again_later() -> None:
    assert not pace_with(2, 2, 2).pays(10, 0)
    assert pace_with(2, 2, 2).pays(10, LOAD_KEPT_NS)


def test_a_hit_is_not_declined_based_on_few_samples_an_outlier_or_much_shorter_loads() -> None:
    assert pace_with(9, 9).pays(10, 0)
    assert pace_with(0.9, 99, 0.9).pays(10, 0)
    assert pace_with(2, 2, 2).pays(100, 0)


def test_local_and_remote_load_times_are_estimated_separately() -> None:
    assert pace_with(2, 2, 2).pays(10, 0, local=10)
    pace = pace_with()
    for _ in range(3):
        pace.loaded(10, 1000, 2, 0, local=10)
        pace.loaded(10, 1000, 2, 0, local=9)
    assert [pace.pays(10, 0, local) for local in (0, 10)] == [True, False]


def test_queueing_time_is_not_counted_as_compute_time() -> None:
    """200 prompts of ten blocks miss at once, and the engine computes eight in each second."""
    pace, prompts = CostModel(), [range(first, first + 10) for first in range(0, 2000, 10)]
    for prompt in prompts:
        pace.missed(prompt, 0)
    for number, prompt in enumerate(prompts):
        pace.stored(prompt, (number // 8 + 1) * SECOND_NS)
    assert 1 / 80 <= pace.measured_s < 1.1 / 80


def test_slow_batches_cause_a_long_load_to_be_declined() -> None:
    pace = pace_with()
    for _ in range(3):
        pace.loaded(128, 1000, 20, 0)
    assert not pace.pays(1500, 0)
