"""What routers are told of blocks, whatever the order of reports and answers."""

from collections import Counter
from random import Random

import pytest

from p2pkv.adapters.events.ledger import SILENCE_NS, SWEEP_EVERY_NS, Ledger
from p2pkv.calls.operations.removals import RemovalCursor, RemovedKeys
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Lost, Reply
from p2pkv.store.digests import key_hash
from p2pkv.types import Member


def add(ledger, *blocks):
    return ledger.add(
        blocks, [(block + b"0", block + b"1") for block in blocks], ["CPU"] * len(blocks)
    )


def gone(ledger):
    return ledger.take_gone().get("CPU", set())


def check(ledger, outcome, now=0):
    ledger.sweep(100, now)
    ledger.answered({key: outcome for keys in ledger.ask(100).values() for key in keys}, now)
    return gone(ledger)


@pytest.mark.parametrize("seed", range(20))
def test_routers_get_each_event_once_and_converge_on_the_stored_blocks(seed):
    random, ledger = Random(seed), Ledger(100)
    there, believed, reports, answer = set(), Counter(), [], {}
    for step in [*random.choices(range(5), k=300), 2, 3, 3, 3, 4]:
        block = b"%d" % random.randrange(6)
        if step == 0:
            there.add(block)
            believed[block] += add(ledger, block)[0]
        elif step == 1:  # one rank's key leaves a backup, or the primary
            reports.append(key_hash(block + b"1"))
            there -= {block} if random.random() < 0.5 else set()
        elif step == 2:
            ledger.mark_unverified(
                random.choice([RemovedKeys(reports, False), RemovedKeys([], True)])
            )
            reports = []
        elif step == 3:
            ledger.answered(answer, 0)
            ledger.sweep(100, 0)
            keys = [key for keys in ledger.ask(100).values() for key in keys]
            answer = {key: key.endswith(b"0") or key[:-1] in there for key in keys}
        else:
            believed.subtract(gone(ledger))
        assert set(believed.values()) <= {0, 1}
        assert there <= set(+believed)
    assert set(+believed) == there


@pytest.mark.parametrize("seed", range(5))
def test_routers_know_a_block_only_under_its_last_medium(seed):
    random, ledger, believed, last = Random(seed), Ledger(9), Counter(), {}
    for _ in range(200):
        block, medium = random.choice([b"a", b"b"]), random.choice(["CPU", "STORAGE"])
        last[block] = medium
        keys = [block + random.choice([b"here", b"there"])]
        believed[block, medium] += ledger.add([block], [keys], [medium])[0]
        if random.random() < 0.1:
            ledger.remove_all()
            last.clear()
        if random.random() < 0.4:
            for medium, blocks in ledger.take_gone().items():
                believed.subtract((block, medium) for block in blocks)
            assert believed == Counter(last.items())


@pytest.mark.parametrize("asked", [0, 1])
def test_a_block_added_again_with_new_keys_is_tracked_under_the_new_keys(asked):
    ledger = Ledger(9)
    ledger.add([b"a"], [[b"old"]], ["CPU"])
    ledger.ask(asked)
    assert ledger.add([b"a"], [[b"new"]], ["CPU"]) == [False]
    ledger.answered({b"old": False}, 0)
    assert not check(ledger, True)
    ledger.mark_unverified(RemovedKeys([key_hash(b"old")], False))
    assert not ledger.unverified
    ledger.mark_unverified(RemovedKeys([key_hash(b"new")], False))
    assert check(ledger, False) == {b"a"}


def test_a_block_on_an_unresponsive_node_is_removed_only_after_a_timeout():
    ledger = Ledger(9)
    add(ledger, b"a")
    assert check(ledger, None) == check(ledger, True, 1) == set()
    ledger.mark_unverified(RemovedKeys([], gap=True))
    assert check(ledger, None, SILENCE_NS) == set()
    assert check(ledger, None, 2 * SILENCE_NS) == {b"a"}


def test_the_next_sweep_detects_an_unreported_removal():
    ledger = Ledger(9)
    add(ledger, b"a")
    assert check(ledger, True) == check(ledger, False, SWEEP_EVERY_NS - 1) == set()
    assert check(ledger, False, SWEEP_EVERY_NS) == {b"a"}


def test_a_full_ledger_evicts_the_tail_of_the_least_recent_chain():
    ledger = Ledger(4)
    for chain in ((b"a", b"b"), (b"c", b"d"), (b"a", b"b", b"e")):
        add(ledger, *chain)
    assert gone(ledger) == {b"d"}
    ledger.remove_all()
    assert gone(ledger) == {b"a", b"b", b"c", b"e"}
    assert add(ledger, b"a") == [True]


def test_an_unresponsive_node_causes_only_one_gap_in_the_removal_stream():
    cursor, node = RemovalCursor(), Member("n", 1)
    assert cursor.advance(node, Reply(wire.Kind.REMOVED, wire.Removed(0, [7]), ())) == [7]
    assert [cursor.advance(node, Lost("silent")) for _ in range(2)] == [None, []]
