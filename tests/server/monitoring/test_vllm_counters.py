"""The counters of vLLM's adapters, between a tally and a node's tables."""

import pytest

from p2pkv.adapters.blocks.tally import COUNTS, ENCODER_COUNTS, TIER_COUNTS, Tally
from p2pkv.adapters.exclusive.policy import State
from p2pkv.adapters.exclusive.recalls import Outcome
from p2pkv.adapters.reasons import NotLoaded, NotSaved
from p2pkv.clock import seconds
from p2pkv.protocol.vllm_usage import COMMON, NONFINITE_IN, SERIES, to_report
from p2pkv.protocol.wire import Usage
from p2pkv.server.monitoring.vllm_counters import KEPT_MAX, VllmCounters

NAMES = COUNTS | ENCODER_COUNTS | TIER_COUNTS


def test_each_counter_and_label_value_is_reported_in_exactly_one_way():
    tally = Tally()
    tally.add(**dict.fromkeys(NAMES, 1))
    for reason in (*NotLoaded, *NotSaved):
        tally.skip(reason, 1)
    for state in State:
        tally.count_state(state)
    for outcome in Outcome:
        tally.count_recall(outcome, 1)
    reported = [name.removeprefix("vllm_") for name in SERIES]
    assert sorted(tally.take()) == sorted([*reported, *COMMON])


def test_vllm_and_the_report_each_get_a_count_once():
    tally = Tally()
    tally.add(lookups=1)
    assert tally.take() == {"lookups": 1}
    tally.add(lookups=2, loaded_bytes=9)
    assert [tally.take_usage() for _ in "12"] == [{"vllm_lookups": 3}, {}]
    assert tally.take() == {"lookups": 2, "loaded_bytes": 9}


@pytest.mark.parametrize("name", [name for name in NAMES if "nonfinite" in name])
def test_the_age_of_a_nonfinite_value_counts_from_its_last_report(name):
    counters = VllmCounters()
    for at, counts in {0: {name: 1}, 10: {name: 1}, 20: {"lookups": 1}}.items():
        counters.take(Usage("f", "m", to_report(counts, "p")), seconds(at), "a")
    assert counters.snapshot(seconds(25)).nonfinite_ages_s == {("a", "m", "p"): 15}


def test_a_node_sums_known_names_by_model_and_ignores_others():
    counters, unknown = VllmCounters(), {"vllm_new": 1, "vllm_unsaved_blocks:new": 1}
    counters.take(Usage("f", "other", unknown), 0)
    for fingerprint in "fg":
        before = counters.snapshot(0)
        counters.take(Usage(fingerprint, "m", unknown | {"vllm_lookups": 2}), 0)
    assert before.counts == {("(cluster)", "m"): {"vllm_lookups": 2}}
    assert counters.snapshot(0).counts == {("(cluster)", "m"): {"vllm_lookups": 4}}


def test_a_tenant_with_many_models_evicts_only_its_own_idle_ones():
    counters, counts = VllmCounters(), {"vllm_lookups": 1, NONFINITE_IN + "p": 1}
    counters.take(Usage("f", "m", counts), 0, "quiet")
    for number in range(3 * KEPT_MAX):
        for model in ("m", str(number)):
            counters.take(Usage("f", model, counts), 0, "busy")
    totals, ages = counters.snapshot(0)
    assert len(totals) == len(ages) == KEPT_MAX
    assert totals["quiet", "m"] == {"vllm_lookups": 1}
    assert totals["busy", "m"] == {"vllm_lookups": 3 * KEPT_MAX}
    assert ("quiet", "m", "p") in ages


def test_a_total_covers_all_models_and_labels():
    counters, tally = VllmCounters(), Tally()
    for model, outcome in ("a", Outcome.WRITTEN), ("b", Outcome.TIMED_OUT):
        tally.count_recall(outcome, 250_000_000)
        counters.take(Usage("f", model, tally.take_usage()), 0)
    assert [counters.total(name) for name in ("recalls", "recall_seconds")] == [2, 500_000]
