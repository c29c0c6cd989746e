"""The rules by which blocks get their homes, and are found there."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st
from vllmside import FINGERPRINT

from p2pkv.adapters.keys import BlockKeys
from p2pkv.adapters.placement.chains import Chain
from p2pkv.adapters.placement.directory import HOMES_MAX, NOWHERE, DirectoryEntry, leads
from p2pkv.adapters.placement.homes import MemoryUse, Turnovers
from p2pkv.adapters.placement.placer import places_by_host
from p2pkv.adapters.vllm.worker.shards import same_ranks
from p2pkv.types import Member

RUN = 4
NODES = [Member(f"n{i}", 1) for i in range(8)]


def homes_named(*written: list[int], blocks: int = 8) -> list[tuple[int, ...]]:
    """Each argument has the homes up to an entry's block. Later ones are newer."""
    entries = {len(homes) - 1: DirectoryEntry.of(homes, t) for t, homes in enumerate(written)}
    return [x.homes for x in leads(entries, range(blocks), RUN) for _ in range(x.start, x.stop)]


def test_keys_and_entries_keep_their_format():
    chain = Chain([BlockKeys(FINGERPRINT, rank) for rank in (2, 3)], [b"\1" * 13, b"\2" * 13], RUN)
    stem, name = FINGERPRINT.digest().encode(), b"02" * 13
    assert chain.keys(1, 2, 7) == [
        b"kv:{%s.0101010101010101.7@host}%d.%s" % (stem, rank, name) for rank in (2, 3)
    ]
    (key,) = chain.entry_keys(range(1, 2))
    assert key == b"kv-directory:{%s.2.0101010101010101}%s" % (stem, name[:24])
    value = bytes.fromhex("01 0900000000000000 01000000 0700 02000000 0500")
    assert DirectoryEntry.of([5, 5, 7], 9).encode() == value
    assert DirectoryEntry.decode(value) == (9, [(1, 7), (2, 5)])


def test_an_entry_stands_for_the_blocks_before_it_and_the_rest_of_its_run():
    assert homes_named([1, 1, NOWHERE, 2, 3], blocks=9) == [(1,), (1,), (), (2,), *[(3,)] * 4, ()]


def test_a_newer_entry_overrules_what_it_has_seen_and_hides_nothing_else():
    assert homes_named([1, 1, 2, 2, 3], [4, 4])[:5] == [(4,), (4,), (4, 2), (4, 2), (3,)]


SPANS = st.lists(st.tuples(st.integers(0, 2**32 - 1), st.integers(0, NOWHERE)), max_size=60)
VALUES = st.binary() | st.builds(DirectoryEntry, st.integers(0, 3), SPANS).map(
    DirectoryEntry.encode
)


@given(st.dictionaries(st.integers(3, 29), VALUES), st.integers(1, 40))
def test_any_entries_give_a_few_homes_for_exactly_the_blocks(values, run):
    entries = {at: e for at, value in values.items() if (e := DirectoryEntry.decode(value))}
    found = list(leads(entries, range(3, 30), run))
    assert [at for lead in found for at in range(lead.start, lead.stop)] == list(range(3, 30))
    assert all(len(x.homes) <= HOMES_MAX and x.start // run == (x.stop - 1) // run for x in found)


def written(demands, sizes=(200,) * 8, turnovers=None, filled=None):
    """Returns the runs that go from each host to each node once the caches have turned over."""
    turnovers, filled, moves = turnovers or Turnovers(), filled or Counter(), Counter()
    rounds = 12 * sum(sizes) // sum(demands)
    for number in range(rounds):
        pairs = zip(NODES, sizes, strict=True)
        use = {n: MemoryUse(s, min(s, filled[n]), max(0, filled[n] - s)) for n, s in pairs}
        turnovers.take(use, NODES)
        choice = turnovers.choice()
        for host, demand in enumerate(demands):
            for i in range(demand):
                run = b"%d/%d/%d" % (number, host, i)
                node = choice.node_for(run, NODES[host : host + 1], NODES, None)
                filled[node] += 1
                moves[host, NODES.index(node)] += number >= rounds // 2
    return +moves


def test_hosts_that_are_about_equally_busy_keep_all_their_blocks():
    assert all(host == node for host, node in written([10, 12, 8, 10, 13, 7, 10, 10]))


@pytest.mark.parametrize(
    "demands", [[20], [10] * 4, [10] * 7, [40] + [5] * 7, [0] * 8 + [20]],
    ids=["one engine", "half", "one idle host", "one busy host", "no node on the host"],
)  # fmt: skip
@pytest.mark.parametrize("sizes", [(200,) * 8, (100, 300) * 4], ids=["equal", "unequal"])
def test_all_memory_is_used_however_unequal_the_hosts_are(demands, sizes):
    moves = written(demands, sizes)
    mean = moves.total() / sum(sizes)
    for node, size in enumerate(sizes):
        assert 0.55 < sum(n for (_, to), n in moves.items() if to == node) / size / mean < 1.5


def test_a_host_keeps_its_blocks_again_once_it_is_less_busy():
    turnovers, filled = Turnovers(), Counter(dict.fromkeys(NODES, 0))
    assert written([40] + [5] * 7, turnovers=turnovers, filled=filled)[0, 1]
    written([8] + [10] * 7, turnovers=turnovers, filled=filled)
    assert all(a == b for a, b in written([12] + [10] * 7, turnovers=turnovers, filled=filled))


@pytest.mark.parametrize("kept", [0, 200])
def test_the_restart_of_a_node_makes_no_other_overflow(kept):
    turnovers, again = Turnovers(), Member("n0", 2)
    written([10] * 8, turnovers=turnovers)
    turnovers.take({again: MemoryUse(200, kept, 0)}, [again, *NODES[1:]])
    assert not turnovers.choice().overflowing


def test_a_prompt_that_has_left_its_host_stays_on_one_usable_node():
    turnovers = Turnovers()
    turnovers.take(dict.fromkeys(NODES, MemoryUse(100, 50, 0)), NODES)
    choose, runs = turnovers.choice().node_for, [b"%d" % i for i in range(50)]
    assert {choose(run, NODES[:1], NODES[1:], NODES[3]) for run in runs} == {NODES[3]}
    assert {choose(run, (), NODES[:2], NODES[3]) for run in runs} == set(NODES[:2])


def test_an_earlier_naming_places_by_hash_unless_the_option_says_otherwise():
    cases = (None, "content"), (None, "sampled"), ("host", "legacy"), ("hash", "content")
    assert [places_by_host(*case) for case in cases] == [True, False, True, False]


def test_only_ranks_with_the_same_bytes_on_the_same_host_share_a_fetch():
    assert [same_ranks(rank, 4, "aaabbbbb") for rank in (2, 3, 4)] == [(2, 3), (0, 1), (0, 4)]
