"""A state or a window that SGLang saves on its own is placed only by a verified position."""

import pytest

from p2pkv.adapters.sglang.positions import prefix_in


@pytest.mark.parametrize(
    ("spans", "prefix"), [(["e"], "abcd"), (["cde", "cde"], "ab"), (["bc"], "a"), (["ab"], "")]
)
def test_the_prefix_ends_before_the_first_saved_page(spans, prefix):
    assert prefix_in(list("abcde"), spans) == list(prefix)


@pytest.mark.parametrize("spans", [[], [None], ["x"], ["bd"], ["ex"], ["de", "e"]])
def test_an_uncertain_position_gives_no_prefix(spans):
    assert prefix_in(list("abcde"), spans) is None
