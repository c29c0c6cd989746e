"""The store's ring of keys that left."""

import struct

from storeside import MIB, Keyed, S, named
from xxhash import xxh3_64_intdigest

from p2pkv.protocol.tenants import prefix_of
from p2pkv.protocol.wire import Removed
from p2pkv.store.digests import key_hash
from p2pkv.store.store import ALL


def test_removed_keys_are_logged_from_the_first_query_on():
    with Keyed() as kv:
        kv.put(b"early", b"deleted")
        kv.delete(b"early")
        assert kv.store.removals(0, ALL) == Removed(0, None)
        kv.put(b"deleted")  # overwritten
        kv.delete(b"deleted")
        kv.put(b"expired", ttl_ms=1)
        kv.store.reap(2 * S)
        kv.fill(keys := named(range(20)))
        left = [key_hash(key) for key in (b"deleted", b"expired", *kv.missing(keys))]
        kv.store.drop_bucket(0)
        assert kv.store.removals(0, ALL) == Removed(6, left)
        assert kv.store.removals(4, 2).hashes == left[4:]
        for since, most in ((None, ALL), (7, ALL), (3, 2)):
            assert kv.store.removals(since, most) == Removed(6, None)


def test_a_cursor_older_than_the_removal_log_gets_a_gap():
    with Keyed(8 * MIB) as kv:
        kv.store.removals(None, 0)
        keys = named(range((1 << 16) + 1))
        kv.commit(kv.store.allocate_batch(*kv.at(keys), [0] * len(keys), kv.now))
        kv.delete(*keys)
        assert kv.store.removals(0, ALL).hashes is None
        assert kv.store.removals(1, ALL).hashes == list(map(key_hash, keys[1:]))


def colliding(target, head):
    """Returns a key that begins with these 16 bytes and has the hash ``target``.

    XXH3 folds the last 16 bytes of such a key by one multiplication, here by 1.
    """
    secret = struct.unpack("<2Q", bytes.fromhex("ded46de9839097db7240a4a4b7b3671f"))

    def unmixed(number):
        number = (number ^ number >> 32) * pow(0x165667919E3779F9, -1, 1 << 64) % (1 << 64)
        return number ^ number >> 37

    def key(factor):
        return head + struct.pack("<2Q", factor ^ secret[0], 1 ^ secret[1])

    return key((unmixed(target) - unmixed(xxh3_64_intdigest(key(0)))) % (1 << 64))


def test_a_hash_collision_does_not_reveal_another_tenants_key_history(kv):
    theirs = b"somebody/else/block-17"
    ours = colliding(xxh3_64_intdigest(theirs), prefix_of(1, b"12345") + b"ab")
    assert xxh3_64_intdigest(ours) == xxh3_64_intdigest(theirs)
    kv.put(theirs)
    kv.delete(theirs)
    assert kv.store.history(0, theirs, kv.now) is not None
    assert kv.store.history(0, ours, kv.now) is None
