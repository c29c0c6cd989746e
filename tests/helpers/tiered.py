"""Handlers over a real store and disk, whose reads are done only when a test says so."""

from contextlib import closing
from random import Random

from nodeside import KIB, Host, answered, flat
from simulators.memory_device import MemoryDevice

from p2pkv import ring
from p2pkv.clock import monotonic
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import WRITE_ONCE
from p2pkv.protocol.responses import Deferred
from p2pkv.protocol.wire import Kind, Status
from p2pkv.store.disk.blocks import Block
from p2pkv.store.recovery import Lineage
from p2pkv.store.tier import TierOptions

MEMORY = 64 * KIB
FIRST = Lineage("", 0)


class Tiered(Host):
    def __init__(self, arena, admission, segments=16):
        self.device = MemoryDevice(Random(1), segments, 256 * KIB)
        self.disk = self.device.open(self.BUCKETS, monotonic(), 10**18)
        tier = TierOptions(self.disk, lambda: FIRST, admission, threaded=False)
        super().__init__(arena, bucket_count=self.BUCKETS, tier=tier)
        self.now = monotonic()

    def evict(self):
        made = self.store.allocate_batch([0], [b"all"], [MEMORY - 64], self.now)
        self.store.abort_batch(made)
        self.disk.flush()

    def stow(self, values, options=wire.PLAIN):
        self.put(values, options)
        self.evict()

    def begin(self, kind, body):
        self.requests += 1
        head, answer = wire.Head(kind, self.requests, 0, body), Deferred()
        answer.follow(self.handlers.respond(self.session.id, head, (), self.now))
        return answer

    def work(self):
        self.disk.work(self.now)
        self.store.tier.loads.finish(self.now)

    def done(self, kind, body):
        answer = self.begin(kind, body)
        self.work()
        return answer.response

    def read(self, key):
        return value_of(self.done(Kind.GET, wire.Get([key])))

    def write_to_disk(self, key, value):
        """Has the effect of another client's write-once put, and of that value's eviction."""
        block = Block(key, ring.bucket_of(key, self.BUCKETS), 99, len(value), WRITE_ONCE)
        self.disk.write(block, value, self.now)

    def survives_power_cut(self, key):
        self.device.power_cut(kept=0)
        with closing(self.device.open(self.BUCKETS, self.now, 10**18)) as disk:
            return bool(disk.find(ring.bucket_of(key, self.BUCKETS), key, self.now))

    def has(self, key):
        return not self.statuses(Kind.EXISTS, wire.Exists([key]))


def value_of(response):
    statuses = answered(response, Kind.VALUES).statuses
    return Status(statuses[0]) if statuses else b"".join(flat(response[2]))
