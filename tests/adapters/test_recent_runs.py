"""What an engine remembers of its lookups."""

from __future__ import annotations

from p2pkv.adapters.keys import BlockKeys, Fingerprint
from p2pkv.adapters.placement.chains import Chain, Whereabouts
from p2pkv.adapters.placement.homes import OwnHomes
from p2pkv.adapters.placement.recent import KEPT_NS, RecentRuns
from p2pkv.adapters.placement.search_plan import Search


def test_expired_runs_take_no_memory():
    shard = BlockKeys(Fingerprint(model="m", dtype="d", block_tokens=16, layout="l"), 0, 1)
    recent, found = RecentRuns(), Whereabouts()
    found.found[0] = 1
    for number in range(100):
        chain, now = Chain([shard], [b"%32d" % number], 1), number * KEPT_NS // 10
        recent.note(Search(chain, range(1), found), OwnHomes(), now)
        assert recent.is_due(chain, range(1), now)
        assert not recent.is_due(chain, range(1), now)
    assert len(recent._runs) == len(recent._checked) == 10
