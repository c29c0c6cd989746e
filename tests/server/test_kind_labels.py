"""Metrics name the kinds of messages as released versions did, whatever the code calls them."""

import pytest

from p2pkv.monitoring.metrics import kind_label


@pytest.mark.parametrize(
    ("number", "label"), [(10, "get"), (28, "lease"), (83, "lend"), (85, "borrow"), (86, "loans")]
)
def test_a_kind_keeps_its_released_label(number: int, label: str) -> None:
    assert kind_label(number) == label
