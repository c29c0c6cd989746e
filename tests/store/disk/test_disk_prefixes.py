"""Searches of a disk by prefix: they find every block, and read few others."""

from contextlib import closing
from random import Random

import pytest
from seeds import new_random
from simulators.memory_device import MemoryDevice

from p2pkv.protocol.tenants import in_range
from p2pkv.store.disk.blocks import Block, WriteOutcome
from p2pkv.store.disk.listing import ListingPages

BUCKETS, WALL = 4, 18 * 10**17


def write(disk, key, bucket, stamp=1):
    while disk.write(Block(key, bucket, stamp, 1), b"v", 0) is WriteOutcome.BUSY:
        disk.work(0)


def found(disk, prefix):
    return {(block.bucket, block.key) for block in disk.blocks(range(BUCKETS), 0, prefix)}


@pytest.mark.parametrize("prefix", [b"job/7/", b"job/", b"jo"])
@pytest.mark.parametrize("other", [b"kv:%d", b"/a/%d", b"%032x"])
def test_listing_and_deleting_a_prefix_read_no_key_of_another_path(prefix, other):
    device, wanted = MemoryDevice(Random(0), segments=64), set()
    with closing(device.open(BUCKETS, 0, WALL)) as disk:
        for number in range(3000):
            write(disk, other % number, number % BUCKETS)
            if number % 1001 == 0:
                write(disk, key := b"job/7/%d" % number, number % BUCKETS)
                wanted.add((number % BUCKETS, key))
    with closing(device.open(BUCKETS, 0, WALL)) as disk:
        before = disk.metrics().reads
        assert found(disk, prefix) == wanted
        afters = [(bucket, b"") for bucket in range(BUCKETS)]
        assert len(ListingPages(disk).first(9, afters, prefix, 0)) == len(wanted)
        for bucket in range(BUCKETS):
            disk.invalidate_range(bucket, prefix)
        disk.work(0)
        assert disk.metrics().reads - before == 3 * len(wanted)
        assert disk.metrics().blocks == 3000


@pytest.mark.parametrize(("segments", "paths", "steps"), [(8, 12, 4000), (128, 9000, 10_000)])
def test_a_search_finds_what_a_full_listing_finds(segments, paths, steps):
    """The ring wraps around, or there are more paths than lists."""
    rng, device = new_random(), MemoryDevice(Random(0), segments=segments)
    disk = device.open(BUCKETS, 0, WALL)

    def new_key():
        path = rng.choice([0, 0, rng.randrange(paths), rng.randrange(paths), rng.randrange(paths)])
        start = rng.choice([b"%d/", b"%d/", b"/%d:", b"%d", b"long" * 15 + b"%d/"]) % path
        return start + b"%d" % rng.randrange(40)

    try:
        for step in range(1, steps + 1):
            key, bucket, chance = new_key(), rng.randrange(BUCKETS), rng.random()
            if chance < 0.1:
                disk.invalidate(bucket, key)
            elif chance < 0.102:
                disk.invalidate_range(bucket, key[:-1])
            elif chance < 0.1022:
                disk.drop(bucket)
            else:
                write(disk, key, bucket, rng.randrange(1, 3))
            if step % (steps // 10) == 0:
                everything = found(disk, b"")
                disk.work(0)
                assert found(disk, b"") <= everything, "the sweep has left no covered block"
                everything = found(disk, b"")
                for _, key in rng.sample(sorted(everything), min(20, len(everything))):
                    prefix = key[: rng.randrange(1, len(key) + 1)]
                    expected = {place for place in everything if in_range(place[1], prefix)}
                    assert found(disk, prefix) == expected
                    assert disk.most_with(prefix) >= len(expected)
                if rng.random() < 0.3:
                    disk.close()
                    disk = device.open(BUCKETS, 0, WALL)
    finally:
        disk.close()
