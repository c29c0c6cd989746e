"""What the store counts for balancing and for hot copies."""

from collections import Counter

from storeside import PAGE, named

from p2pkv.adapters.keys import placed_tag
from p2pkv.store.objects import Carried


def test_bucket_traffic_counters_reset_when_they_are_read(kv):
    kv.fill(named(range(20)))
    kv.get(b"k19")
    kv.get(b"k19", use=False)
    size = kv.stats.value_bytes
    assert kv.store.take_carried() == {0: Carried(size, 1, PAGE, 20, 20 * PAGE, 20 * PAGE - size)}
    assert kv.store.take_carried() == {0: Carried(size)}


def test_bytes_with_a_placement_tag_are_counted_separately(kv):
    kv.fill([b"{%s}a" % placed_tag(b"run", 7), b"}", b"{tag}@host}", b"me@host"])
    assert kv.store.take_carried()[0].placed_bytes == PAGE


def test_early_and_late_reads_are_sampled_alike(kv):
    kv.fill([b"early", b"late", b"gone"])
    kv.find(*[b"early"] * 5000, *[b"gone"] * 2500, *[b"late"] * 2500, use=True)
    kv.delete(b"gone")
    reads, sample = kv.store.take_reads()
    counts = Counter(item and item.key for item in sample)
    assert (reads, len(sample)) == (10000, 512)
    assert [round(counts[key] / 128) for key in (b"early", None, b"late")] == [2, 1, 1]
    assert kv.store.take_reads() == (0, [])
