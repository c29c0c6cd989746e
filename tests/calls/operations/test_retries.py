"""The retry loop with native calls, hot copies, hedging and the reads of engine adapters.

``test_routing.py`` has its basic rules, and ``test_copies_for_clients.py`` those for backups.
"""

import pytest
from clientside import (
    BROKEN,
    BUCKETS,
    LATE,
    SMALL,
    A,
    B,
    C,
    Desk,
    key_in,
    refused,
    reply,
    statuses,
    table,
    values,
)

from p2pkv.calls.operations.cache_reads import CacheReads, Unconfirmed
from p2pkv.calls.operations.near_cache import NearCache
from p2pkv.calls.operations.retries import BatchOperation, keyed
from p2pkv.clock import SECOND_NS
from p2pkv.errors import Conflict, Indeterminate, ProtocolError, Stalled, Unreachable
from p2pkv.protocol import wire
from p2pkv.protocol.requests import OVERDUE, Lost, PartialResult, Request
from p2pkv.protocol.wire import Fault, Kind, PutOptions, Status

K0, K1, K2 = KEYS = [key_in(bucket) for bucket in range(3)]
REFUSED = Lost("connection refused", unconnected=True)


def replicated(revision=1):
    """A is the primary of all buckets, and B their backup."""
    return table(members=[A, B, C], backups=[[B]] * BUCKETS, revision=revision)


@pytest.fixture
def desk():
    return Desk(replicated())


def get(desk, *keys, **options):
    return desk.start(desk.ops.batch_get(keys, **options))


def asked(script):
    return [(request.to, request.body.keys) for request in script.requests]


# -- continuing a native call


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_native_calls_results_and_requests_are_taken_over(desk, has_failed):
    if has_failed:
        desk.router.note(A, BROKEN, desk.now - 1, desk.now)
        desk.router.note(B, values(), desk.now, desk.now)
    script = get(desk, *KEYS, begun=PartialResult([b"0", None, None], [2], [(A, [1])], 77))
    assert asked(script) == [(A, [K1]), (A, [K2])]
    assert [(r.id, r.sent, r.begun) for r in script.requests] == [
        (77, True, True),
        (0, False, False),
    ]
    assert script.answer(values(b"1"), values(b"2")).result == [b"0", b"1", b"2"]


def test_a_posted_request_is_awaited_and_not_sent_again(desk):
    posted = Request(A, Kind.GET, wire.Get([K0, K1]))
    script = get(desk, K0, K1, begun=PartialResult([None, None], [], posted=posted))
    assert script.request is posted
    assert posted.begun
    assert script.answer(values(b"0", b"1")).result == [b"0", b"1"]


# -- hot copies


def with_hot_copies(*keys, limits=None):
    desk = Desk(table(members=[A, B, C]), limits)
    desk.router.hot.take(A, {key: [(C, 1.0)] for key in keys}, desk.now)
    return desk


def test_a_key_that_its_primary_marks_as_hot_is_then_read_from_the_hot_copy(desk):
    get(desk, K0, K1).answer(
        reply(wire.Values(b"", [1, 1], [], bytes([1, wire.HOT_LEASED])), b"01")
    )
    assert asked(get(desk, K0)) == [(A, [K0])]
    script = get(desk, K0, K1).answer(reply(wire.HotHolders({K1: [(C, 1.0)]})))
    assert asked(script) == [(C, [K1]), (A, [K0])]
    assert script.answer(values(b"1"), values(b"0")).result == [b"0", b"1"]


@pytest.mark.parametrize(
    "failure",
    [BROKEN, LATE, values(Status.MISS), values(b"too", b"many"), refused(Fault.INTERNAL)],
    ids=["broken", "timeout", "miss", "malformed", "error"],
)
@pytest.mark.parametrize("value", [b"v", None])
def test_the_primary_is_queried_immediately_if_a_hot_copy_fails(failure, value):
    desk = with_hot_copies(K0)
    script = get(desk, K0, timeout=0.1)
    assert script.given_up_ns > desk.now
    assert asked(script.answer(failure)) == [(A, [K0])]
    assert script.answer(values(value or Status.MISS)).result == [value]
    assert desk.router.hot.lists[A].holders[K0] == []


def test_requests_for_hot_copies_respect_the_batch_limit():
    keys = [b"%d" % i for i in range(SMALL.batch_keys_max + 1)]
    assert asked(get(with_hot_copies(*keys, limits=SMALL), *keys)) == [
        (C, keys[:-1]),
        (C, keys[-1:]),
    ]


def test_a_slow_hot_copy_is_hedged_with_the_primary():
    desk = with_hot_copies(K0)
    desk.router.hedging.credit = 1
    script = get(desk, K0)
    assert script.effect.hedge(script.requests)
    script.send([OVERDUE])
    assert asked(script) == [(A, [K0])]


def test_only_gets_use_hot_copies():
    desk = with_hot_copies(K0)
    for operation in desk.ops.batch_exists([K0]), desk.ops.batch_put({K0: b"v"}, PutOptions()):
        assert desk.start(operation).request.to == A


# -- slow and failed primaries


def test_bypassing_a_slow_primary_pays_for_each_extra_request(desk):
    hedging = desk.router.hedging
    desk.router.welcomed(wire.Welcome(B, 1, wire.Abilities()))
    hedging.overdue(A, SECOND_NS, desk.now)
    hedging.credit = 5
    desk.router.hear(2)
    script = get(desk, K0).routes(replicated(2))
    assert (script.request.to, int(hedging.credit)) == (B, 4)
    script.answer(values(Status.NOT_PRIMARY))
    assert (script.request.to, int(hedging.credit), script.effect.hedge) == (A, 3, None)


@pytest.mark.parametrize(
    ("connected", "revision", "credit", "hedges"),
    [(B, 1, 1, True), (B, 1, 0, False), (B, 2, 1, False), (B, 2, 2, True), (C, 1, 9, False)],
)
def test_a_hedge_needs_a_connected_backup_and_credit_for_a_stale_rings_refresh(
    desk, connected, revision, credit, hedges
):
    desk.router.welcomed(wire.Welcome(connected, 1, wire.Abilities()))
    desk.router.hear(revision)
    script = get(desk, K0)
    desk.router.hedging.credit = credit
    assert script.effect.hedge(script.requests) == hedges
    assert desk.router.hedging.credit == credit - hedges


def test_a_hedged_call_avoids_the_slow_node_even_after_its_bypass_has_ended(desk):
    desk.router.welcomed(wire.Welcome(B, 1, wire.Abilities()))
    desk.router.hedging.credit = 1
    script = get(desk, K0)
    desk.router.hedging.overdue(A, 0, desk.now)
    assert script.effect.hedge(script.requests)
    script.send([OVERDUE])
    assert script.request.to == B


def test_a_write_does_not_affect_the_hedging_credit(desk):
    Write(desk)
    assert desk.router.hedging.credit == 0


@pytest.mark.parametrize("avoided", ["bypassed", "slow"])
def test_a_stale_ring_is_not_refreshed_from_the_node_that_a_read_avoids(desk, avoided):
    desk.router.hear(2)
    if avoided == "slow":
        desk.router.hedging.credit = 1
        desk.router.hedging.overdue(A, SECOND_NS, desk.now)
        script = get(desk, K0)
    else:
        desk.ops.reads = CacheReads(True, [A])
        script = get(desk, K0, K1).answer(values(b"0", Status.DEFERRED))
    assert script.request.kind == Kind.ROUTES
    assert script.request.to != A


def test_a_key_of_an_unreachable_primary_fails_early_once_its_backup_declines(desk):
    desk.router.note(A, REFUSED, desk.now - 1000 * SECOND_NS, desk.now)
    script = get(desk, K0).answer(values(Status.NOT_PRIMARY)).pause().routes()
    while not script.done:
        assert script.request.kind in (Kind.UNREACHED, Kind.PING)
        script.answer(REFUSED)
    assert isinstance(script.error.results[0], Unreachable)


def test_a_read_of_a_replicated_bucket_that_stays_stalled_raises_stalled(desk):
    script = get(desk, K0, timeout=1).answer(values(Status.STALLED)).pause().routes().pass_time(1)
    assert type(script.answer(values(Status.STALLED)).error.results[0]) is Stalled


def test_a_lookup_is_sent_as_a_get_only_to_backups():
    desk = Desk(table([A, C] * (BUCKETS // 2), members=[A, B, C], backups=[[B]] * BUCKETS))
    desk.router.note(A, BROKEN, desk.now - 1, desk.now)
    script = desk.start(desk.ops.batch_exists([K0, K1]))
    assert {r.to: r.kind for r in script.requests} == {B: Kind.GET, C: Kind.EXISTS}


def test_values_are_a_malformed_response_to_a_first_lookup(desk):
    script = desk.start(desk.ops.batch_exists([K0])).answer(values(b""))
    assert isinstance(script.error.results[0], ProtocolError)


@pytest.mark.parametrize("is_due", [True, False])
def test_a_due_ring_check_clears_any_copy_for_the_first_attempt(desk, is_due):
    desk.router.ring_checks.due_ns = desk.now + (not is_due)
    script = get(desk, K0)
    assert script.request.body.any_copy == (not is_due)
    assert script.answer(values(Status.STALLED)).pause().routes().request.body.any_copy


@pytest.mark.parametrize("status", [Status.DEFERRED, Status.NOT_PRIMARY])
def test_a_key_of_an_unreachable_primary_fails_early_unless_it_was_deferred(status):
    desk = Desk(table(members=[A, B]))
    script = get(desk, K0).answer(values(status))
    desk.router.note(A, REFUSED, desk.now - 1000 * SECOND_NS, desk.now)
    script.pause().routes()
    while not script.done and {r.kind for r in script.requests} & {Kind.UNREACHED, Kind.PING}:
        script.answer(REFUSED)
    assert script.done == (status != Status.DEFERRED)
    if script.done:
        [error] = script.error.results
        assert isinstance(error, Unreachable)
        assert all(str(fact) in str(error) for fact in (K0, A, REFUSED.reason))


# -- reads that prefer a miss to a wait


def test_a_hits_only_get_returns_its_hits_without_waiting_for_a_stalled_bucket(desk):
    desk.ops.reads = CacheReads(hits_only=True)
    hit, error = get(desk, K0, K1).answer(values(b"0", Status.STALLED)).error.results
    assert (hit, type(error)) == (b"0", Unconfirmed)
    assert str(A) in str(error)


@pytest.mark.parametrize("has_backups", [False, True])
def test_a_stalled_hits_only_lookup_is_unconfirmed_at_once(has_backups):
    desk = Desk(replicated() if has_backups else table())
    desk.ops.reads = CacheReads(hits_only=True)
    script = desk.start(desk.ops.batch_exists([K0])).answer(statuses(Status.STALLED))
    assert isinstance(script.error.results[0], Unconfirmed)


@pytest.mark.parametrize("hits_only", [False, True])
@pytest.mark.parametrize("bypassed", [A, C], ids=str)
def test_only_a_hits_only_read_gives_up_on_a_bypassed_primary(desk, hits_only, bypassed):
    desk.ops.reads = CacheReads(hits_only, [bypassed])
    script, skips = get(desk, K0), hits_only and bypassed == A
    assert script.request.to == (B if skips else A)
    script.answer(values(Status.NOT_PRIMARY))
    if skips:
        assert isinstance(script.error.results[0], Unconfirmed)
    else:
        assert script.pause().routes().answer(values(b"0")).result == [b"0"]


@pytest.mark.parametrize("status", [Status.STALLED, Status.MOVING])
@pytest.mark.parametrize("hits_only", [False, True])
def test_a_native_read_skips_the_backoff_only_if_stalled_and_hits_only(desk, hits_only, status):
    desk.ops.reads = CacheReads(hits_only)
    script = get(desk, K0, begun=PartialResult([None], [], [(A, [0])], 77)).answer(values(status))
    if (hits_only, status) != (True, Status.STALLED):
        script.pause().routes()
    assert script.request.body.any_copy


def test_a_stalled_key_does_not_cancel_the_backoff_of_another_key(desk):
    desk.ops.reads = CacheReads(hits_only=True)
    script = get(desk, K0, K1, begun=PartialResult([None, None], [], [(A, [0, 1])], 77))
    script.answer(values(Status.MOVING, Status.STALLED))
    assert asked(script.pause().routes()) == [(A, [K0, K1])]


def test_a_stalled_hits_only_key_is_unconfirmed_at_the_deadline(desk):
    desk.ops.reads = CacheReads(hits_only=True)
    script = desk.start(desk.ops.batch_exists([K0], timeout=1)).pass_time(1)
    assert isinstance(script.answer(statuses(Status.STALLED)).error.results[0], Unconfirmed)


# -- writes


class Write(BatchOperation):
    """A minimal write to KEYS, with the given attributes."""

    kind, mutating = Kind.DELETE, True

    def __init__(self, desk, **attributes):
        super().__init__(KEYS, range(len(KEYS)))
        vars(self).update(attributes, repeats=[])
        self.script = desk.start(keyed(desk.ops.context(1), self))

    def request(self, to, items):
        return Request(to, self.kind, wire.Delete(self.keys_of(items)))

    def prepare_repeat(self, request, items):
        self.repeats.append((request, list(items)))

    def failed_with(self, kind, *facts):
        """Returns True if each key has an error of this kind that names the key and the facts."""
        return all(
            type(error) is kind and all(str(fact) in str(error) for fact in (key, *facts))
            for key, error in zip(KEYS, self.results, strict=True)
        )


@pytest.mark.parametrize(("in_place", "counts"), [(False, [2, 1]), (True, [3])])
def test_a_write_is_split_by_size_unless_it_is_in_place(in_place, counts):
    sizes = [SMALL.message_bytes_max // 2] * 3
    script = Write(Desk(table(), SMALL), sizes=sizes, in_place=in_place).script
    assert [len(keys) for _, keys in asked(script)] == counts


@pytest.mark.parametrize(
    ("limit", "in_place", "fails"),
    [(0, False, False), (59, False, True), (59, True, False), (60, False, False)],
)
def test_a_lost_write_is_repeated_unless_it_exceeds_its_nodes_limit(desk, limit, in_place, fails):
    write = Write(desk, sizes=[20] * 3, in_place=in_place)
    request = write.script.request
    desk.router.welcomed(wire.Welcome(A, 1000, wire.Abilities(message_bytes_max=limit)))
    write.script.answer(BROKEN)
    if fails:
        assert write.failed_with(Indeterminate, limit)
    else:
        assert write.script.pause().routes().request is request
        assert write.repeats == [(request, [0, 1, 2])]


@pytest.mark.parametrize("limit", [2, 3])
def test_a_rejected_batch_is_split_only_if_it_exceeds_a_new_key_limit(desk, limit):
    write = Write(desk)
    desk.router.welcomed(wire.Welcome(A, 1000, wire.Abilities(batch_keys_max=limit)))
    write.script.answer(refused(Fault.BAD_REQUEST))
    if limit < len(KEYS):
        assert asked(write.script) == [(A, [K0, K1]), (A, [K2])]
    else:
        assert write.failed_with(ProtocolError)


def test_a_bound_write_is_a_conflict_only_if_it_cannot_have_run(desk):
    unsent, sent = Write(desk, bound=True), Write(desk, bound=True)
    unsent.script.answer(BROKEN, sent=False)
    assert unsent.failed_with(Conflict)
    sent.script.answer(BROKEN).pause().routes().answer(refused(Fault.NOT_READY)).pause().routes()
    sent.script.answer(refused(Fault.BAD_REQUEST, "the cause"))
    assert sent.failed_with(Indeterminate, "the cause")


@pytest.mark.parametrize(("loss", "gives_up"), [(REFUSED, True), (BROKEN, False)])
def test_one_refused_connection_ends_a_write_to_a_former_primary(desk, loss, gives_up):
    write = Write(desk)
    write.script.answer(loss).pause().routes(table([B] * BUCKETS, members=[A, B], revision=2))
    assert write.failed_with(Indeterminate, A) == gives_up


def test_an_unacknowledged_write_names_its_last_failure_at_the_deadline(desk):
    write = Write(desk)
    write.script.answer(BROKEN).pause().routes().give_up()
    assert write.failed_with(Indeterminate, A, BROKEN.reason)


def test_an_unacknowledged_write_is_indeterminate_if_the_bucket_count_changes(desk):
    write = Write(desk)
    write.script.answer(BROKEN).pause().routes(table([A], generations=[1], cluster_id="new"))
    assert write.failed_with(Indeterminate)


@pytest.mark.parametrize("sent", [True, False])
def test_an_error_in_the_ring_refresh_fails_all_open_keys(desk, sent):
    write, error = Write(desk), Unreachable("the cause")
    write.script.answer(BROKEN, sent=sent).pause()
    with pytest.raises(StopIteration):
        write.script.operation.throw(error)
    assert write.failed_with(Indeterminate, error) if sent else write.results == [error] * 3


def test_a_write_invalidates_only_its_own_keys_in_the_near_cache(desk):
    desk.router.near = NearCache(1 << 20, SECOND_NS)
    get(desk, K0, K1).answer(reply(wire.Values(b"", [1, 1], [], bytes([1, 1])), b"01"))
    desk.start(desk.ops.delete(K0)).answer(statuses())
    assert asked(get(desk, K0, K1)) == [(A, [K0])]
