"""The estimate of what the store saves an engine."""

import logging
from collections import Counter
from types import SimpleNamespace

import pytest

from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache.hit_counts import REPORT_NS
from p2pkv.adapters.cache.savings import Savings
from p2pkv.protocol.wire import USAGE


@pytest.fixture
def reported():
    return Counter()


@pytest.fixture
def savings(reported):
    return Savings(SimpleNamespace(add_counts=reported.update))


def test_avoided_time_is_reported_once_the_prefill_speed_is_known(savings, reported):
    savings.loaded(100, None, 0)
    assert +reported == {"loaded_tokens": 100}
    savings.spent(0.25)
    savings.loaded(50, 0.01, 0)
    savings.loaded(10, 0.02, 0)
    assert reported == {
        "loaded_tokens": 160,
        "avoided_microseconds": 1_700_000,
        "overhead_microseconds": 250_000,
    }
    assert reported.keys() <= set(USAGE)


def test_savings_are_added_to_vllms_metrics_once(savings):
    tally = Tally()
    savings.listener = tally.add
    savings.loaded(100, 0.01, 0)
    assert tally.take() == {"loaded_tokens": 100, "avoided_seconds": 1.0}


def test_savings_are_logged_at_the_first_load_and_then_once_a_minute(savings, caplog):
    with caplog.at_level(logging.INFO, "p2pkv"):
        savings.loaded(1000, None, 0)
        savings.loaded(1000, 0.001, REPORT_NS - 1)
        savings.spent(0.5)
        savings.loaded(1000, 0.001, REPORT_NS)
        savings.spent(2.75)
        savings.loaded(1, 0.001, 2 * REPORT_NS)
    unknown, saved, busy = caplog.messages
    assert "1,000 prompt tokens were loaded instead of computed (no estimate of the time" in unknown
    assert "3,000 prompt tokens were loaded instead of computed, which saved about 3 s" in saved
    assert "which saved about 3 s of prefill" in busy, "lookups run beside the engine's steps"
