"""A full node frees memory for a large value in steps, and serves other requests in between."""

from collections import deque
from contextlib import ExitStack

import pytest
from nodeside import MIB, PLAIN, A, B, C
from replicating import Cluster, keys_in

from p2pkv.clock import MILLISECOND_NS
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import Op, OpKind
from p2pkv.protocol.wire import Fault, Kind, Status
from p2pkv.server.requests.large_puts import LargePuts

SIZE, COUNT = 3 * MIB, 8192
[KEY] = keys_in(0, 1)
ALLOC = wire.Alloc([KEY], [SIZE], PLAIN)
STAGE = wire.Stage(0, 1, 1, Op(int(OpKind.PUT), KEY, SIZE), 0)


class FullNode:
    """Every other value has been read, so that eviction leaves only small holes."""

    def __init__(self, node, now, sender):
        self.handlers, self.store, self.now = node.handlers, node.store, now
        self.steps = deque()
        self.handlers.large_puts = LargePuts(
            self.handlers.core, self.steps.append, lambda: self.now
        )
        self.session = node.sessions.begin(bytes(16), sender, now)
        keys = [b"small%d" % n for n in range(COUNT)]
        made = self.store.allocate_batch([1] * COUNT, keys, [960] * COUNT, now)
        self.store.commit_batch(made, now)
        self.read = [1] * (COUNT // 2), keys[::2]
        self.store.find_batch(*self.read, now, use=True)

    def ask(self, kind, body):
        head = wire.decode(wire.encode(kind, 1, 0, body), MIB)
        return self.handlers.respond(self.session.id, head, [], self.now)

    def finish(self, deferred):
        while self.steps:
            before = self.store.stats()
            self.now += 10 * MILLISECOND_NS
            self.steps.popleft()()
            after = self.store.stats()
            assert after.counters.moved_bytes - before.counters.moved_bytes <= MIB
            assert before.objects - after.objects <= 1024
        self.store.validate()
        return deferred.response[1]


@pytest.fixture
def full(monkeypatch):
    monkeypatch.setattr("p2pkv.server.requests.large_puts.LARGE_BYTES", MIB)
    with ExitStack() as stack, Cluster(stack, arena_bytes=8 * MIB) as cluster:
        cluster.start(A, B, buckets=(0, 1))
        yield lambda member, sender=None: FullNode(cluster[member], cluster.now, sender)


@pytest.mark.parametrize(
    ("member", "sender", "kind", "body"),
    [(A, None, Kind.ALLOC, ALLOC), (B, A, Kind.STAGE, STAGE)],
    ids=["primary", "backup"],
)
def test_each_step_is_small_and_values_in_use_stay(full, member, sender, kind, body):
    node = full(member, sender)
    node.finish(node.ask(kind, body))
    assert node.store.stats().allocated == 1
    assert all(node.store.find_batch(*node.read, node.now))


@pytest.mark.parametrize(
    ("reads_end", "status"), [(True, Status.OK), (False, Status.OUT_OF_MEMORY)]
)
def test_a_backup_waits_briefly_for_reads_in_flight(full, reads_end, status):
    node = full(B, A)
    held = node.store.find_batch(*node.read, node.now, hold=True)
    deferred = node.ask(Kind.STAGE, STAGE)
    for _ in range(100):
        node.steps.popleft()()
    node.store.release_batch(held if reads_end else [])
    assert node.finish(deferred).status == status


def test_a_repeated_first_piece_evicts_nothing_more(full):
    node = full(B, A)
    node.finish(node.ask(Kind.STAGE, STAGE))
    before = node.store.stats().objects
    assert node.ask(Kind.STAGE, STAGE)[1] == wire.Staged(Status.OK)
    assert node.store.stats().objects == before


def test_rejected_requests_evict_nothing(full):
    node = full(B, C)
    assert node.ask(Kind.STAGE, STAGE)[1].status == Status.CONFLICT
    assert list(node.ask(Kind.ALLOC, ALLOC)[1].statuses) == [Status.NOT_PRIMARY]
    assert node.ask(Kind.ALLOC, wire.Alloc([KEY], [], PLAIN))[1].fault == Fault.BAD_REQUEST
    assert node.store.stats().objects == COUNT


def test_nothing_is_allocated_for_a_session_that_has_ended_meanwhile(full):
    node = full(A)
    deferred = node.ask(Kind.ALLOC, ALLOC)
    node.handlers.sessions.end(node.session)
    assert node.finish(deferred).fault == Fault.NO_SESSION
    assert node.store.stats().allocated == 0
