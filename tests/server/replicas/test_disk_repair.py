"""A backup gets back the blocks that it lacks, and never one that a write has made stale."""

import asyncio
from contextlib import ExitStack, closing
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from nodeside import KIB, LIMITS, A, B, S
from replicating import BUCKETS, Cluster, keys_in
from simulators.memory_device import MemoryDevice

from p2pkv import clock
from p2pkv.config import NodeConfig
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Reply
from p2pkv.protocol.wire import Kind
from p2pkv.server.replicas.disk_check import DiskCheck
from p2pkv.server.replicas.disk_repair import DiskRepair
from p2pkv.store.disk.blocks import Block
from p2pkv.store.recovery import Lineage
from p2pkv.store.tier import TierOptions

KEYS, VALUE = keys_in(0, 60), b"v" * 200


class Pair(Cluster):
    """A leads bucket 0, and has values on its disk that its backup lacks."""

    def __init__(self, stack):
        disks = {m: MemoryDevice(Random(1), 16, 64 * KIB).open(BUCKETS, S, 10**18) for m in (A, B)}
        tiers = {
            m: TierOptions(stack.enter_context(closing(d)), lambda: Lineage("", 0), threaded=False)
            for m, d in disks.items()
        }
        super().__init__(stack, tiers=tiers, bucket_count=BUCKETS)
        stack.enter_context(patch.object(clock, "monotonic", lambda: self.now))
        driver = SimpleNamespace(exchange=self._offer, carry_out=self._send)
        config = NodeConfig(cluster="c", node_id="a", limits=LIMITS)
        self.sides = {
            m: DiskRepair(config, self[m].store, self[m].replicas, driver, lambda _: True)
            for m in disks
        }
        for member in disks:
            stack.callback(self[member].store.close)
        self.disks, self.on_the_way = disks, []
        self.start(A, B)
        for stamp, key in enumerate(KEYS, 1):
            block = Block(key, 0, stamp, len(VALUE), 0, self.now + stamp * 1000 * S)
            disks[A].write(block, VALUE, self.now)
        disks[A].flush()
        self.check = DiskCheck(self[A].store, driver, lambda: {0: [B]}, self.sides[A], 0, Random(1))

    async def _offer(self, requests, deadline_ns):
        [request] = requests
        return [Reply(Kind.STATUSES, self[B].learning.take_offer(request.body, A, self.now), ())]

    async def _send(self, exchange):
        [request] = exchange.requests
        if request.body.entries and self.on_the_way:
            self.on_the_way.pop()()
        status = self.sides[B].take(request.body, A, request.payload, self.now)
        return [Reply(Kind.STATUSES, wire.Statuses(bytes([status])), ())]

    def repair(self):
        asyncio.run(self.check.check_some(self[A].store.tier))
        self.settle()

    def blocks(self, member):
        return {key: block for key in KEYS if (block := self.disks[member].find(0, key, self.now))}

    def delete_first(self):
        self[A].delete(KEYS[0])
        self.settle()


@pytest.fixture
def pair():
    with ExitStack() as stack:
        yield Pair(stack)


def facts(blocks):
    return {key: (block.stamp, block.size, block.expires_at) for key, block in blocks.items()}


def test_one_sample_repairs_the_whole_bucket_without_using_memory(pair):
    pair.repair()
    assert facts(pair.blocks(B)) == facts(pair.blocks(A))
    assert pair.sides[B].repaired_total == len(KEYS)
    assert not pair[A].keys() | pair[B].keys()
    pair.repair()
    assert (pair.check.missing, pair.sides[B].repaired_total) == (0, len(KEYS))


def test_a_block_that_is_deleted_on_its_way_stays_deleted(pair):
    pair.on_the_way.append(pair.delete_first)
    pair.repair()
    assert list(pair.blocks(B)) == KEYS[1:]


def test_a_delete_that_overtakes_the_write_to_the_disk_is_not_undone(pair):
    write, late = pair.sides[B]._write, [pair.delete_first]

    def write_late(*arguments):
        while late:
            late.pop()()
        return write(*arguments)

    pair.sides[B]._write = write_late
    pair.repair()
    assert list(pair.blocks(B)) == KEYS[1:]


def test_a_full_disk_evicts_nothing_for_a_repair(pair):
    disk = pair.disks[B]
    for key in keys_in(0, 40, "own"):
        disk.write(Block(key, 0, 1, 30 * KIB), bytes(30 * KIB), pair.now)
        disk.flush()
    pair.repair()
    assert pair.check.missing
    assert not pair.blocks(B)
