"""What a tenant can keep from others: sessions, and the memory of its slow transfers."""

import asyncio
import socket
from contextlib import ExitStack
from itertools import count

import pytest
from dataside import DataNode, Wire
from keyside import NEW
from nodeside import KIB, MIB, PLAIN, S
from storeside import Keyed

from p2pkv.clock import monotonic
from p2pkv.protocol import wire
from p2pkv.protocol.permissions import Denial
from p2pkv.protocol.tenants import Tenant, Tenants, prefix_of, session_mark
from p2pkv.protocol.wire import Fault, Kind
from p2pkv.server.requests.events import Transport
from p2pkv.server.requests.held_memory_quota import Held, HeldMemoryQuota, weight_of
from p2pkv.server.requests.sessions import Sessions
from p2pkv.store.arena import Arena
from p2pkv.testing.waiting import until
from p2pkv.transport.cluster_key import KeyFile, tenant_keys
from p2pkv.transport.guard import AccessGuard
from p2pkv.transport.stream import message

SLOW = Tenant(name="slow", prefix=prefix_of(1, b"12345"), memory_min=0.25, trusted=True)
OTHER = Tenant(name="other", prefix=prefix_of(2, b"12345"), memory_min=0.75)
BOTH = Tenants(present=(SLOW, OTHER))
DAY = 86_400 * S
numbers = count(1)


def id_of(tenant):
    return (session_mark(tenant.prefix, False) if tenant else b"C0") + b"%014d" % next(numbers)


@pytest.mark.parametrize(
    ("wishes", "granted"),
    [
        ([(None, 12), (SLOW, 99), (OTHER, 99)], [12, 18, 6]),
        ([(SLOW, 99), (None, 99), (OTHER, 99)], [24, 12, 6]),
        ([(None, 99), (SLOW, 99), (OTHER, 99)], [36, 6, 6]),
        ([(SLOW, 99), (OTHER, 99), (None, 99)], [24, 6, 6]),
    ],
)
def test_a_tenant_that_connects_last_still_gets_its_share_of_sessions(wishes, granted):
    with Keyed() as kv:
        all = Sessions(kv.store, ttl_ns=S, alloc_ns=S, read_ns=S, sessions_max=36, answers_max=1)
        all.guard.tenants = BOTH
        assert granted == [
            sum(all.begin(id_of(who), None, 1, 0, bool(who)) is not None for _ in range(wish))
            for who, wish in wishes
        ]


# -- when something is ended


def first_end(transfers_at, tenants=BOTH):
    """Returns the second in which transfers are first ended, and their slots.

    ``transfers_at(second)`` gives the slot, the percent of the memory and the age of each.
    """
    guard, ended = AccessGuard(KeyFile()), []
    guard.tenants = tenants
    held_memory = HeldMemoryQuota(guard, 100, 30 * S)
    for second in range(200):
        transfers = [
            Held(slot, size, (second - age) * S, lambda slot=slot: ended.append(slot))
            for slot, size, age in transfers_at(second)
        ]
        held_memory.enforce(transfers, second * S)
        if ended:
            return second, ended
    return None


def test_only_transfers_above_the_quota_are_aborted_and_only_after_the_deadline():
    assert first_end(lambda t: [(1, 10, t)] * 5 + [(2, 50, t)]) == (30, [1] * 3)


def test_quick_transfers_and_short_excesses_are_left_alone():
    assert first_end(lambda t: [(1, 90, 1), (1, 5, t)]) is None
    assert first_end(lambda t: [(1, 90, t % 40)] * (t % 40 < 15)) is None


def test_a_short_pause_does_not_reset_the_deadline():
    assert first_end(lambda t: [(1, 90, t % 25)] * (t % 25 > 0)) == (32, [1])


def test_the_largest_borrowers_transfer_is_aborted_first():
    plain = Tenants(present=tuple(Tenant(name=t.name, prefix=t.prefix) for t in BOTH.present))
    assert first_end(lambda t: [(1, 20, t), (2, 79, t)], plain) == (30, [2])


# -- on data connections

SIZE = MIB - 4 * KIB
KEYS = [SLOW.prefix + b"%d" % number for number in range(14)]


class Slow:
    """A tenant that is guaranteed 4 of a node's 16 MiB. No connection counts as stalled there."""

    def __init__(self, node, stack):
        self.node, self.sessions, self._stack = node, node.host.sessions, stack
        self.set_tenants(BOTH)
        self.session = self.sessions.begin(id_of(SLOW), None, monotonic(), 0, True)
        self.session.admit(*tenant_keys((NEW,), SLOW, False), SLOW)

    def set_tenants(self, tenants):
        self.sessions.guard.tenants = tenants
        self.node.store.set_tenants(tenants)

    def connect(self):
        ours, theirs = socket.socketpair()
        theirs.setblocking(False)
        theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * KIB)
        self.node.server._serve(theirs, Transport.UNIX, False, self.session.id)
        return Wire(self._stack.enter_context(ours))

    async def ask(self, path, kind, body, payload=b""):
        await asyncio.to_thread(path.send, kind, next(numbers), body, payload)
        return (await asyncio.to_thread(path.receive))[0].body

    async def put(self, path, key):
        answer = await self.ask(path, Kind.PUT, wire.Put([key], [SIZE], PLAIN), bytes(SIZE))
        assert not answer.statuses

    async def leave_unread(self, path, kind, body):
        path.send(kind, next(numbers), body)
        await asyncio.to_thread(path.read, 1)

    def kept_by_other(self):
        """Fills the other tenant's guarantee, and returns how many of its 12 values stay."""
        store, keys = self.node.store, [OTHER.prefix + b"%d" % number for number in range(12)]
        for key in keys:
            [made] = store.allocate_batch([0], [key], [SIZE], monotonic())
            if not isinstance(made, wire.Status):
                store.commit_batch([made], monotonic())
        return sum(map(bool, store.find_batch([0] * 12, keys, monotonic())))


@pytest.fixture
async def slow():
    with Arena.create(16 * MIB, prefault=True) as arena, ExitStack() as stack:
        async with DataNode(arena, stall_ns=100 * DAY) as node:
            yield Slow(node, stack)


async def trickled_put(slow, path, key):
    before = slow.node.store.stats().allocated
    path.sock.sendall(message(Kind.PUT, next(numbers), 0, wire.Put([key], [SIZE], PLAIN), SIZE))
    await until(lambda: slow.node.store.stats().allocated > before, "the put has its memory")


async def unread_value(slow, path, key):
    await slow.put(path, key)
    await slow.leave_unread(path, Kind.GET, wire.Get([key]))


async def unread_range(slow, path, key):
    await slow.put(path, key)
    await slow.leave_unread(path, Kind.GET, wire.Get([key], starts=[0], lengths=[64 * KIB]))


async def unread_piece(slow, path, key):
    await slow.put(path, key)
    [token] = (await slow.ask(path, Kind.OPEN, wire.Open([key]))).tokens
    await slow.leave_unread(path, Kind.READ, wire.Read(token, 0, 64 * KIB))
    await slow.ask(slow.connect(), Kind.RELEASE, wire.Release([token]))


async def earlier_allocation(slow, path, key):
    slow.set_tenants(Tenants(present=(Tenant(name="slow", prefix=SLOW.prefix, memory_min=1),)))
    assert all((await slow.ask(path, Kind.ALLOC, wire.Alloc([key], [SIZE], PLAIN))).ids)


async def earlier_token(slow, path, key):
    slow.set_tenants(Tenants(present=(Tenant(name="slow", prefix=SLOW.prefix, memory_min=1),)))
    await slow.put(path, key)
    assert all((await slow.ask(path, Kind.OPEN, wire.Open([key]))).tokens)


@pytest.mark.parametrize(
    "hold",
    [trickled_put, unread_value, unread_range, unread_piece, earlier_allocation, earlier_token],
)
async def test_slow_transfers_are_aborted_to_restore_another_tenants_guarantee(slow, hold):
    for key in KEYS:
        await hold(slow, slow.connect(), key)
    slow.set_tenants(BOTH)
    slow.node.server.drop_stalled(monotonic())
    assert slow.kept_by_other() == 2
    slow.node.server.drop_stalled(monotonic() + DAY)
    assert slow.sessions.guard.denials == {("slow", Denial.HELD_MEMORY): 10}
    await until(lambda: slow.kept_by_other() == 12, "the other tenant has its guarantee")


async def test_an_allocation_in_shared_memory_counts_beyond_its_deadline(slow):
    path, alloc = slow.connect(), wire.Alloc(KEYS[:4], [SIZE] * 4, PLAIN, shared=True)
    ids = (await slow.ask(path, Kind.ALLOC, alloc)).ids
    slow.node.server.drop_stalled(monotonic() + DAY)
    assert slow.node.store.stats().allocated == 0
    assert (await slow.ask(path, Kind.ALLOC, alloc)).fault == Fault.NOT_READY
    await slow.ask(path, Kind.ABORT, wire.Abort(ids))
    assert all((await slow.ask(path, Kind.ALLOC, alloc)).ids)


@pytest.mark.parametrize("end", ["commit", "close"])
async def test_shared_extents_count_across_connections_until_they_end(slow, end):
    path, held_memory = slow.connect(), slow.sessions.held_memory
    await slow.put(path, KEYS[0])
    before = held_memory.bytes_left(SLOW)
    alloc = wire.Alloc(KEYS[:4], [SIZE] * 4, wire.PutOptions(if_absent=True), shared=True)
    ids = (await slow.ask(path, Kind.ALLOC, alloc)).ids
    assert held_memory.bytes_left(SLOW) == before - weight_of(3 * SIZE, 3)
    assert (await slow.ask(slow.connect(), Kind.ALLOC, alloc)).fault == Fault.NOT_READY
    if end == "commit":
        assert not (await slow.ask(path, Kind.COMMIT, wire.Commit(ids[1:], True))).statuses
        assert slow.node.natively(Kind.COMMIT) == 1
    else:
        path.sock.close()
    await until(lambda: held_memory.bytes_left(SLOW) == before, "the tenant holds nothing")
