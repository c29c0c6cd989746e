"""Values in payload frames."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pkv.errors import ProtocolError
from p2pkv.protocol.payloads import packed, placed


def contents(views: Sequence[memoryview]) -> list[bytes]:
    return [bytes(v) for v in views]


@pytest.mark.parametrize(
    ("frames", "sizes", "values"),
    [
        ([], [], []),
        ([], [0], [b""]),
        ([], [0, 0, 0], [b""] * 3),
        ([b"abc"], [3], [b"abc"]),
        ([b"abc"], [1, 2], [b"a", b"bc"]),
        ([b"abc"], [0, 1, 0, 2, 0], [b"", b"a", b"", b"bc", b""]),
        ([b"ab", b"c"], [2, 1], [b"ab", b"c"]),
        ([b"ab", b"c"], [0, 1, 1, 0, 0, 1, 0], [b"", b"a", b"b", b"", b"", b"c", b""]),
    ],
)
def test_packed_values(frames: list[bytes], sizes: list[int], values: list[bytes]) -> None:
    assert contents(packed(frames, sizes)) == values
    assert contents(placed(frames, sizes, [])) == values
    starts = [sum(sizes[:i]) for i in range(len(sizes))]
    assert contents(placed(frames, sizes, starts)) == values


@pytest.mark.parametrize(
    ("frames", "sizes", "complaint"),
    [
        ([], [1], "a payload frame of 0 bytes for a value of 1"),
        ([b"a"], [2], "a payload frame of 1 bytes for a value of 2"),
        ([b"ab", b"cd"], [1, 2, 1], "spans two payload frames"),
        ([b"ab", b"cd"], [4], "a payload frame of 2 bytes for a value of 4"),
        ([b"ab"], [1], "longer than the announced"),
        ([b"ab"], [], "longer than the announced"),
        ([b"ab", b"c"], [2], "longer than the announced"),
        ([b"ab", b""], [2], "longer than the announced"),
        ([b"", b"ab"], [2], "a payload frame of 0 bytes for a value of 2"),
    ],
)
def test_packed_values_that_do_not_match_the_payload(
    frames: list[bytes], sizes: list[int], complaint: str
) -> None:
    with pytest.raises(ProtocolError, match=complaint):
        packed(frames, sizes)


@pytest.mark.parametrize(
    ("frames", "sizes", "starts", "values"),
    [
        ([b"ab--cd"], [2, 2], [0, 4], [b"ab", b"cd"]),
        ([b"ab--cd"], [2, 0, 2], [0, 6, 4], [b"ab", b"", b"cd"]),
        ([b"-ab", b"cd-"], [2, 2], [1, 3], [b"ab", b"cd"]),
        ([b"-ab", b"", b"xx", b"cd-"], [2, 0, 2], [1, 3, 5], [b"ab", b"", b"cd"]),
        ([b"ab", b"cd"], [0, 2, 0, 2, 0], [0, 0, 2, 2, 4], [b"", b"ab", b"", b"cd", b""]),
        ([], [0, 0], [0, 0], [b"", b""]),
    ],
)
def test_values_at_positions(
    frames: list[bytes], sizes: list[int], starts: list[int], values: list[bytes]
) -> None:
    assert contents(placed(frames, sizes, starts)) == values


@pytest.mark.parametrize(
    ("frames", "sizes", "starts", "complaint"),
    [
        ([b"abc"], [1], [0, 1], "2 positions for 1 values"),
        ([b"abc"], [2], [2], "outside of the payload"),
        ([b"abc"], [1], [3], "outside of the payload"),
        ([b"abc"], [1], [1 << 61], "outside of the payload"),
        ([], [1], [0], "outside of the payload"),
        ([b"ab", b"cd"], [1], [4], "outside of the payload"),
        ([b"ab", b"cd"], [2], [1], "spans two payload frames"),
        ([b"ab", b"cd"], [2, 1], [2, 0], "spans two payload frames"),
        ([b"ab", b"cd"], [3], [2], "spans two payload frames"),
        ([b"abc"], [1], [-1], "outside of the payload"),
        ([b"abc"], [1], [-3], "outside of the payload"),
        ([b"abc"], [2], [-3], "outside of the payload"),
        ([b"abc"], [-1], [2], "outside of the payload"),
    ],
)
def test_positions_that_do_not_match_the_payload(
    frames: list[bytes], sizes: list[int], starts: list[int], complaint: str
) -> None:
    with pytest.raises(ProtocolError, match=complaint):
        placed(frames, sizes, starts)


@settings(max_examples=300, deadline=None)
@given(data=st.data())
def test_values_come_back_from_any_payload_that_holds_them(data: st.DataObject) -> None:
    values = data.draw(st.lists(st.binary(max_size=6), max_size=8))
    frames, starts, at = [b""], [], 0
    for value in values:
        if frames[-1] and data.draw(st.booleans()):
            frames.append(b"")
        gap = data.draw(st.binary(max_size=2))
        starts.append(at + len(gap))
        frames[-1] += gap + value
        at += len(gap) + len(value)
    frames = [f for f in frames if f]
    sizes = [len(v) for v in values]
    assert contents(placed(frames, sizes, starts)) == values if starts else not values


def test_views_are_not_copies() -> None:
    frame = bytearray(b"abcd")
    one, two = packed([frame], [2, 2])
    frame[0] = ord("x")
    assert (bytes(one), bytes(two)) == (b"xb", b"cd")
