"""What an engine remembers of its lookups."""

from __future__ import annotations

import pytest

from p2pkv.adapters.keys import BlockKeys, Fingerprint
from p2pkv.adapters.placement.chains import BlockLocations, Chain
from p2pkv.adapters.placement.homes import OwnHomes
from p2pkv.adapters.placement.recent import KEPT_NS, RecentRuns
from p2pkv.adapters.placement.search_plan import Search

SHARD = BlockKeys(Fingerprint(model="m", dtype="d", block_tokens=16, layout="l"), 0, 1)


def test_expired_runs_take_no_memory():
    recent, found = RecentRuns(), BlockLocations()
    found.found[0] = 1
    for number in range(100):
        chain, now = Chain([SHARD], [b"%32d" % number], 1), number * KEPT_NS // 10
        recent.note(Search(chain, range(1), found), OwnHomes(), now)
        assert recent.is_due(chain, range(1), now)
        assert not recent.is_due(chain, range(1), now)
    assert len(recent._runs) == len(recent._checked) == 10


@pytest.mark.parametrize(
    ("prompts", "recalled"), [(["sa", "sb", "sc"], 1), (["sa", "sab", "sabc"], 0)]
)
def test_a_conversation_on_another_host_is_not_taken_for_a_shared_prefix(prompts, recalled):
    """Only its lookups keep it from being evicted there."""
    recent, found = RecentRuns(), BlockLocations()
    found.found[0] = 1
    for letters in prompts:
        chain = Chain([SHARD], [letter.encode() * 32 for letter in letters], 1)
        recent.note(Search(chain, range(len(letters)), found), OwnHomes(), 0)
    assert recent.known_prefix(chain, 1, BlockLocations(), 0) == recalled
