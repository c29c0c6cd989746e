"""How a store lists, describes and stores the values of a bucket that moves."""

import random

import pytest
from storeside import KIB, MIB, PAGE, named, value_of

from p2pkv.protocol.replica_messages import COSTLY, IF_FREE, PIN_FOLLOWS
from p2pkv.protocol.wire import Entry, Status
from p2pkv.store.arena import Arena
from p2pkv.store.objects import CLIENT_PIN
from p2pkv.store.pieces import BucketPieces


def test_keys_are_listed_in_the_order_of_their_writes_without_being_sorted(kv):
    keys = named([3, 1, 4, 0, 2])
    kv.fill(keys)
    assert list(BucketPieces(kv.store, 0).pages(2)) == [keys[:2], keys[2:4], keys[4:]]
    assert not kv.store.sort(0, 0)


@pytest.mark.parametrize("seed", range(20))
def test_a_listing_ends_and_has_all_keys_that_stay_unchanged(make, seed):
    kv, chance = make(MIB), random.Random(seed)
    keys = named(range(60))
    kv.fill(keys[:20], size=1)
    kv.store.sort(0, chance.choice([0, 10, 20]))
    kv.fill(keys[20:], size=1)
    unchanged, listed = set(keys), []
    for page in BucketPieces(kv.store, 0).pages(3):
        listed += page
        assert len(listed) <= 3 * len(keys)
        changed = chance.sample(keys, 2)
        unchanged -= set(changed)
        kv.delete(changed[0])
        kv.put(changed[1], size=1)
        kv.store.sort(0, chance.choice([0, 0, 0, 5]))
    assert unchanged <= set(listed)


def test_small_values_share_a_buffer_and_large_ones_are_not_copied(make):
    kv = make(MIB)
    sizes = {b"a": 10, b"b": 0, b"c": 20, b"d": 8 * KIB, b"e": 30, b"f": 8 * KIB}
    for key, size in sizes.items():
        kv.put(key, size=size)
    pieces = BucketPieces(kv.store, 0)
    with pieces.holding([b"missing", *sizes], kv.now, 12 * KIB) as piece:
        assert [entry.size for entry in piece.entries] == [-1, 10, 0, 20, 8 * KIB, 30]
        first, large, last = pieces.payload(piece)
        assert (first, last) == (b"a" * 10 + b"c" * 20, b"e" * 30)
        assert large.obj is kv.arena.view.obj
        kv.delete(b"d")
        kv.fill(named(range(300)))
        assert large == value_of(b"d", 8 * KIB)
    assert kv.stats.retiring == 0


def test_a_put_waits_for_values_that_are_being_sent(kv):
    kv.put(b"sent", size=40 * KIB)
    with BucketPieces(kv.store, 0).holding([b"sent"], kv.now, MIB):
        assert kv.put(b"new", size=40 * KIB) == [Status.STALLED]
    kv.find(b"sent", hold=True)
    assert kv.put(b"new", size=40 * KIB) == [Status.OUT_OF_MEMORY]


def test_only_unread_unpinned_blocks_are_withheld_from_a_full_learner(kv):
    keys = unread, small, read, pinned = named(range(4), "{run.1@host}")
    kv.fill([unread, read, pinned, b"other"])
    kv.put(small, size=PAGE - 1)
    kv.find(read, use=True)
    kv.store.repin(*kv.find(pinned), add=CLIENT_PIN)
    how = {"demotes": True, "too_large": {0: PAGE}}
    with BucketPieces(kv.store, 0).holding([*keys, b"other"], kv.now, MIB, **how) as piece:
        found = [(entry.size, entry.flags) for entry in piece.entries]
    assert found[:4] == [
        (-1, IF_FREE),
        (PAGE - 1, IF_FREE),
        (PAGE, 0),
        (PAGE, COSTLY | PIN_FOLLOWS),
    ]
    assert found[4][0] == PAGE


def test_a_piece_is_stored_while_the_arena_grows(make):
    kv = make(Arena.create(256 * MIB))
    entries = [Entry(key, MIB, stamp=1) for key in named(range(40))]
    assert BucketPieces(kv.store, 0).replace(entries, memoryview(bytes(40 * MIB)), kv.now) == []
