"""Hot copies in a holder's store."""

import pytest
from storeside import KIB, MIB, Keyed, value_of

from p2pkv._native.index import Reader
from p2pkv.clock import SECOND_NS, monotonic
from p2pkv.protocol.wire import HotLease
from p2pkv.server.replicas.hot_leasing import Holder

SIZE = 8 * KIB - 64
"""Of which 128 fill a MiB."""
OWN = [b"own%d" % i for i in range(400)]


def lent(count, stamp=1):
    return [HotLease(b"hot%d" % i, stamp, SIZE, 0, 3600 * SECOND_NS) for i in range(count)]


def fetch(kv, holder, hot_leases):
    items = holder.allocate(hot_leases, kv.now)
    for item in items:
        kv.store.write(item.offset, value_of(item.key, SIZE))
    holder.keep(items, kv.now)
    return len(items)


@pytest.mark.parametrize("buckets", [1, 65536])
def test_a_hot_copy_is_readable_through_the_index_only_while_leased(buckets):
    with Keyed(MIB, buckets) as kv:
        holder, reader, keys = Holder(kv.store), kv.reader(), [b"hot0", b"other"]
        kv.open_gates(0)
        unknown, too_early = ([None, None], [0, 1]), holder.ask(monotonic())
        fetch(kv, holder, lent(1))
        holder.take(too_early, lent(1))
        assert reader.get(keys, MIB) == unknown
        holder.take(holder.ask(2), [HotLease(b"hot0", 1, SIZE, 0, 1)])
        kv.store.reap(monotonic())
        assert reader.get(keys, MIB) == unknown

        assert not holder.take(holder.ask(monotonic()), lent(1))
        for _ in range(3):
            assert reader.get(keys, MIB) == ([value_of(b"hot0", SIZE), None], [1])
        assert Reader(reader.maps, hot=False).get(keys, MIB) == unknown
        assert (kv.find(b"hot0"), kv.stats.objects) == ([None], 0)
        holder.take(holder.ask(monotonic()), lent(1))
        asked = holder.ask(monotonic())
        assert asked.body.reads == {b"hot0": 3}
        kv.store.validate()

        assert holder.take(asked, lent(1, stamp=2)) == lent(1, stamp=2)
        assert (reader.get(keys, MIB), kv.stats.used_bytes) == (unknown, 0)


@pytest.mark.parametrize(("own", "copies"), [(0, 32), (120, 8), (128, 0)])
def test_hot_copies_use_free_memory_and_are_evicted_first(own, copies):
    with Keyed(MIB) as kv:
        holder = Holder(kv.store)
        kv.fill(OWN[:own], size=SIZE)
        assert fetch(kv, holder, lent(40)) == copies
        assert len(holder.ask(kv.now).body.refused) == 40 - copies
        kv.fill(OWN[own:128], size=SIZE)
        assert not kv.missing(OWN[:128])
        assert holder.take(holder.ask(kv.now), lent(40)) == lent(40)
        assert not kv.store.take_losses()


def test_a_node_that_already_evicts_keeps_a_few_hot_copies():
    with Keyed(MIB) as kv:
        holder = Holder(kv.store)
        kv.fill(OWN[:200], size=SIZE)
        assert fetch(kv, holder, lent(9)) == 2
        kv.fill(OWN[200:], size=SIZE)
        assert not holder.take(holder.ask(kv.now), lent(2))
        kv.fill([b"all"], size=MIB - 64)
