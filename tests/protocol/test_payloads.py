"""Values in payload frames."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from p2pkv.errors import ProtocolError
from p2pkv.protocol.payloads import packed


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
def test_sizes_that_do_not_match_the_payload_are_rejected(
    frames: list[bytes], sizes: list[int], complaint: str
) -> None:
    with pytest.raises(ProtocolError, match=complaint):
        packed(frames, sizes)


def test_views_are_not_copies() -> None:
    frame = bytearray(b"abcd")
    one, two = packed([frame], [2, 2])
    frame[0] = ord("x")
    assert (bytes(one), bytes(two)) == (b"xb", b"cd")
