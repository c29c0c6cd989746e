"""What releases 0.8 to 0.10 have offered to programs still exists, and takes the same calls."""

import pytest
import released_api

from p2pkv.operations.removals import RemovalCursor
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Reply
from p2pkv.types import Member


@pytest.mark.processes
def test_every_released_name_exists_and_accepts_its_former_calls():
    assert list(released_api.breaks()) == []


@pytest.mark.parametrize(
    "changed",
    [
        lambda a, renamed=0, *, c=0: 0,
        lambda a, b, *, c=0: 0,
        lambda a, new=0, b=0, *, c=0: 0,
        lambda a, *, b=0, c=0: 0,
        lambda a, b=0, *, new, c=0: 0,
        lambda a, b=0: 0,
    ],
)
def test_an_incompatible_signature_is_detected(changed):
    released_api.check_calls("(a, b=0, *, c=0)", lambda a=0, b=0, new=0, c=0: 0)
    with pytest.raises(TypeError):
        released_api.check_calls("(a, b=0, *, c=0)", changed)


@pytest.mark.parametrize("keyword", ["answer", "response"])
def test_a_removal_cursor_takes_its_response_under_either_keyword(keyword):
    cursor, member = RemovalCursor(), Member("n1", 1)
    reply = Reply(wire.Kind.REMOVED, wire.Removed(position=7, hashes=[5]), (), 0)
    assert cursor.advance(member, **{keyword: reply}) == [5]
    assert cursor.positions == {member: 7}
    with pytest.raises(TypeError):
        cursor.advance(member)
