"""How a batch is cut into parts for several connections."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pkv.calls.drivers.lanes import cut


@pytest.mark.parametrize(
    ("sizes", "lanes", "parts"),
    [
        ([], 4, [range(0)]),
        ([5], 4, [range(1)]),
        ([5, 4], 4, [range(2)]),
        ([5, 5], 4, [range(1), range(1, 2)]),
        ([5, 5, 5, 5], 2, [range(2), range(2, 4)]),
        ([5, 5, 5, 5], 3, [range(2), range(2, 3), range(3, 4)]),
        ([20, 1, 1], 4, [range(1), range(1, 3)]),
        ([0, 0, 10, 0], 2, [range(3), range(3, 4)]),
    ],
)
def test_a_batch_is_split_into_parts_of_similar_size(
    sizes: list[int], lanes: int, parts: list[range]
) -> None:
    assert cut(sizes, lanes, least=5) == parts


@given(st.lists(st.integers(0, 50), max_size=40), st.integers(1, 6))
def test_every_item_is_in_one_part_and_no_part_is_empty(sizes: list[int], lanes: int) -> None:
    parts = cut(sizes, lanes, least=10)
    assert [i for part in parts for i in part] == list(range(len(sizes)))
    assert len(parts) <= max(1, min(lanes, sum(sizes) // 10))
    assert all(parts) or not sizes
