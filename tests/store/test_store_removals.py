"""The store's ring of keys that left."""

from storeside import MIB, Keyed, S, named

from p2pkv.operations.removals import key_hash
from p2pkv.protocol.wire import Removed
from p2pkv.store.store import ALL


def test_deleted_expired_and_evicted_keys_are_kept_once_somebody_asks():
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


def test_who_comes_too_late_is_told_so():
    with Keyed(8 * MIB) as kv:
        kv.store.removals(None, 0)
        keys = named(range((1 << 16) + 1))
        kv.commit(kv.store.allocate_batch(*kv.at(keys), [0] * len(keys), kv.now))
        kv.delete(*keys)
        assert kv.store.removals(0, ALL).hashes is None
        assert kv.store.removals(1, ALL).hashes == list(map(key_hash, keys[1:]))
