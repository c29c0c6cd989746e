"""An engine learns from real nodes which of its blocks are gone."""

from clusters import Cluster
from keyside import NEW, key_file

from p2pkv.adapters.events import ledger
from p2pkv.adapters.events.watching import Watcher
from p2pkv.calls.operations.removals import RemovalCursor
from p2pkv.store.digests import key_hash


def test_blocks_are_removed_once_and_only_when_no_copy_serves_them(etcd, tmp_path, monkeypatch):
    for timer in ("SWEEP_EVERY_NS", "SILENCE_NS"):  # neither may come to the rescue
        monkeypatch.setattr(ledger, timer, 1 << 60)
    config = {"key_file": key_file(tmp_path / "key", NEW), "memory_limit_bytes": 16 << 20}
    with Cluster(2, etcd=etcd, replication_factor=2, **config) as cluster, cluster.client() as kv:
        watcher, cursor, believed = Watcher(kv), RemovalCursor(), set()

        def save(name, count, size=1):
            keys = [b"%s%d" % (name, i) for i in range(count)]
            for key in keys:
                kv.put(key, bytes(size), write_once=True)
            assert watcher.stored(keys, [[key] for key in keys]) == [range(count)]
            believed.update(keys)
            watcher.look()

        def agrees():
            watcher.look()
            for block in watcher.take_removed():
                believed.remove(block)
            return believed == dict(kv.scan_keys()).keys()

        save(b"a", 40, 1 << 18)
        cluster.wait(lambda: not kv.removals(cursor).gap, "the gaps do not end")
        kv.delete(b"a1")
        assert set(kv.removals(cursor).hashes) == {key_hash(b"a1")}
        cluster.wait(agrees, "a deleted block is believed in")
        assert len(believed) == 39

        save(b"b", 40, 1 << 18)
        cluster.wait(agrees, "evicted blocks are believed in")
        assert 0 < len(believed) < 64

        kv.delete_range(b"")
        save(b"c", 40)
        cluster["n0"].terminate()
        cluster.wait(agrees, "blocks that moved were removed")
        assert len(believed) == 40

        cluster["n1"].kill()
        cluster["n1"].start()
        cluster.wait(agrees, "blocks of buckets that started again are believed in")
        assert not believed
