"""A disk that cannot take everything, under real handlers. The test is the clock and the drive."""

from contextlib import contextmanager
from random import Random

import pytest
from nodeside import KIB, Host, S, answered, leaked_bytes
from simulators.memory_device import MemoryDevice

from p2pkv import ring
from p2pkv._native.library import ffi, lib
from p2pkv.clock import monotonic
from p2pkv.protocol import wire
from p2pkv.protocol.wire import Kind, PutOptions, Status
from p2pkv.server.requests.touch_handler import Touches
from p2pkv.store.arena import Arena
from p2pkv.store.recovery import Lineage
from p2pkv.store.tier import TierOptions

VALUE = bytes(4 * KIB - 256)
OFFERED = PutOptions(write_once=True, offered=True)
DAY_S = 86400


class Node(Host):
    """With a budget, its disk may write about one value a second."""

    def __init__(self, arena, budget, admission):
        device = MemoryDevice(Random(1), 64, 256 * KIB)
        per_day = 4 * KIB * DAY_S if budget else 0
        self.disk = device.open(self.BUCKETS, monotonic(), 10**18, bytes_per_day=per_day)
        tier = TierOptions(self.disk, lambda: Lineage("", 0), admission, threaded=False)
        super().__init__(arena, bucket_count=self.BUCKETS, tier=tier)
        self.now = monotonic()
        if budget:
            lib.p2pkv_disk_wear(ffi.cast("void *", self.disk.address), 0, per_day + 4 * KIB)

    def run(self, seconds=0):
        for step in [0] + [S // 4] * 4 * seconds:
            self.now += step
            while self.store.tier.write(self.now):
                self.disk.flush()

    def save(self, name, blocks, options=OFFERED):
        keys = [b"kv:{%s.1@host}%d" % (name, block) for block in range(blocks)]
        for key in keys:
            self.put({key: VALUE}, options)
        return keys

    def offer(self, keys, has_returned=False, name=None):
        said = self.statuses(Kind.PROMPT, wire.Prompt(keys, name or keys[-1], has_returned))
        return Status.QUOTA not in said and not self.statuses(Kind.PROMPT, wire.Prompt(keys))

    def on_disk(self, keys):
        return sum(bool(self.disk.find(ring.bucket_of(k, self.BUCKETS), k, self.now)) for k in keys)

    @property
    def is_behind(self):
        return bool(self.store.tier.prompts.behind())


@contextmanager
def node_with(budget, admission="all"):
    with Arena.create(1024 * KIB, prefault=True) as arena:
        node = Node(arena, budget, admission)
        yield node
        node.store.validate()
        assert leaked_bytes(node.store) == 0
        node.store.close()
        node.disk.close()


@pytest.fixture
def spent():
    with node_with(budget=True) as node:
        node.save(b"first", 4)
        node.run()
        assert node.is_behind
        yield node


def test_a_disk_without_a_write_backlog_admits_every_block():
    with node_with(budget=False) as node:
        for number in range(4):
            keys = node.save(b"%d" % number, 200)
            node.run()
            assert node.on_disk(keys) == 200
        assert not node.is_behind


def test_an_admitted_prompt_is_written_immediately_and_charged_to_the_future_budget(spent):
    taken, declined = spent.save(b"a", 30), spent.save(b"b", 5)
    assert spent.offer(taken)
    spent.run()
    assert spent.on_disk(taken) == 30
    spent.run(25)
    assert not spent.offer(declined)
    spent.run(10)
    assert spent.on_disk(declined) == 0
    assert spent.offer(declined)


def test_admission_prefers_prompts_already_on_disk_and_then_returning_ones(spent):
    assert spent.offer(spent.save(b"a", 15))
    spent.run()
    assert not spent.offer(spent.save(b"b", 2), has_returned=True)
    assert spent.offer(spent.save(b"a", 17))
    spent.run(12)
    assert not spent.offer(spent.save(b"c", 2))
    assert spent.offer(spent.save(b"d", 2), has_returned=True)


def test_all_ranks_get_the_verdict_of_the_first(spent):
    for rank in range(4):
        keys = spent.save(b"rank%d" % rank, 30)
        assert spent.offer(keys, name=b"prompt")
        spent.run(1)
        assert spent.on_disk(keys) == 30


def test_nothing_behind_a_gap_is_written(spent):
    keys = spent.save(b"a", 10)
    spent.statuses(Kind.DELETE, wire.Delete([keys[3]]))
    assert not spent.offer(keys)
    spent.run()
    assert spent.on_disk(keys) == 3


def test_a_client_without_admission_requests_gets_half_of_the_write_budget(spent):
    offered, single = [], []
    for turn in range(40):
        offered += (keys := spent.save(b"new%d" % turn, 8))
        spent.offer(keys, has_returned=True)
        single += spent.save(b"old%d" % turn, 20, wire.ONCE)
        spent.run(5)
    # Values that are written one by one each pay for the rest of their page.
    assert 70 < spent.on_disk(single) < 110
    assert 70 < spent.on_disk(offered) < 125


def test_listing_blocks_without_admission_overdraws_the_budget_by_a_bounded_amount(spent):
    keys = []
    for number in range(16):
        keys += (some := spent.save(b"%d" % number, 50))
        spent.statuses(Kind.PROMPT, wire.Prompt(some))
        spent.run()
    assert 100 <= spent.on_disk(keys) <= 1024 * KIB // len(VALUE)


def test_slow_drives_take_whole_prompts_until_they_keep_up_again():
    with node_with(budget=False) as node:
        while not node.store.tier.counts().skipped:
            node.save(b"flood%d" % node.requests, 100)
        assert node.is_behind
        node.disk.flush()
        taken, declined = node.save(b"a", 30), node.save(b"b", 30)
        assert node.offer(taken)
        assert not node.offer(declined, has_returned=True)
        node.save(b"evicts all others", 220)
        node.run(61)
        assert (node.on_disk(taken), node.on_disk(declined)) == (30, 0)
        later = node.save(b"later", 30)
        node.run()
        assert node.on_disk(later) == 30


def touch(node, name, blocks, how, cache_bytes=0):
    touches = Touches(node.store, node.sessions, node.limits, lambda: 1)
    node.handlers.answer_also(touches.handlers)
    tails = b"".join(b"%d" % block for block in range(blocks))
    body = wire.Touch(
        [wire.TouchSpan([b"kv:{%s.1@host}" % name], tails, 1, how, 1)], 1, cache_bytes
    )
    return answered(node.ask(Kind.TOUCH, body), Kind.TOUCHED)


def test_a_redundant_block_is_written_to_disk_and_a_touch_reports_it_as_on_disk():
    with node_with(budget=False) as node:
        keys = node.save(b"prompt", 8)
        assert touch(node, b"prompt", 8, wire.Touching.REDUNDANT).found == b"\1" * 8
        assert node.store.stats().redundant_bytes == node.store.stats().used_bytes
        for number in range(5):
            node.save(b"other%d" % number, 64)
            node.run()
        assert not any(map(node.find, keys))
        assert touch(node, b"prompt", 9, wire.Touching.USED).found == b"\2" * 8 + b"\0"
        node.run()
        assert node.disk.metrics().written_blocks == 8 + 5 * 64


@pytest.mark.parametrize("is_marked_first", [False, True])
def test_an_admitted_prompt_becomes_redundant_only_when_it_is_written(spent, is_marked_first):
    keys = spent.save(b"prompt", 8)
    steps = [lambda: spent.offer(keys), lambda: touch(spent, b"prompt", 8, wire.Touching.REDUNDANT)]
    assert all(step() for step in (reversed(steps) if is_marked_first else steps))
    assert spent.store.stats().redundant_bytes == 0
    spent.run()
    assert spent.on_disk(keys) == 8
    assert spent.store.stats().redundant_bytes == 8 * spent.find(keys[0]).extent_bytes


def test_only_the_memory_decides_whether_a_node_is_small(spent):
    with node_with(budget=False) as fast:
        for node in fast, spent:
            assert touch(node, b"prompt", 1, wire.Touching.USED, 512 * KIB).is_small
            assert not touch(node, b"prompt", 1, wire.Touching.USED, 256 * KIB).is_small


@pytest.mark.parametrize(("tails", "tail_bytes"), [(b"123", 2), (bytes(65), 1)])
def test_a_touch_with_a_cut_tail_or_too_many_keys_is_refused(spent, tails, tail_bytes):
    touch(spent, b"prompt", 1, wire.Touching.USED)
    body = wire.Touch([wire.TouchSpan([b"k"], tails, tail_bytes, wire.Touching.USED)], 1)
    assert answered(spent.ask(Kind.TOUCH, body), Kind.ERROR).fault == wire.Fault.BAD_REQUEST


def test_the_heads_of_empty_spans_count_against_the_limit(spent):
    touch(spent, b"prompt", 1, wire.Touching.USED)
    body = wire.Touch([wire.TouchSpan([b"k"] * 13, b"", 1, wire.Touching.USED)] * 5, 1)
    assert answered(spent.ask(Kind.TOUCH, body), Kind.ERROR).fault == wire.Fault.BAD_REQUEST
