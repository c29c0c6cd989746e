"""Checksums of values: what clients ask for, what they and nodes compare, and what follows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from clientside import LATE, SMALL, A, B, Desk, Script, key_in, reply, statuses, table
from nodeside import MIB, PLAIN, Host, answered, flat, make_store, stored
from xxhash import xxh3_64_intdigest

from p2pkv.errors import BatchError, CorruptValue, P2PKVError, ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import read_header
from p2pkv.protocol.checksums import checksums_of
from p2pkv.protocol.replica_messages import SyncSession
from p2pkv.protocol.requests import Reply
from p2pkv.protocol.scatter_gather import Parts
from p2pkv.protocol.wire import Checksums, Kind, PutOptions, Status
from p2pkv.replication import Copy, Copying
from p2pkv.server.replicas.snapshot_writer import Incoming
from p2pkv.server.replicas.snapshots import CutOver, Failed, OutgoingSnapshot
from p2pkv.store.arena import Arena
from p2pkv.store.objects import RemovalReason
from p2pkv.store.store import Store
from p2pkv.transport.shared_memory import SharedArena
from p2pkv.types import BucketId, Epoch

K0, K1 = key_in(0), key_in(1)
SPLIT = table([A, B, *[A] * 6])


def parts(*pieces: bytes) -> Parts:
    return tuple(memoryview(piece) for piece in pieces)


# --- the function


def test_a_value_in_parts_has_the_checksum_of_its_bytes() -> None:
    values = [parts(b"ab", b"", b"c"), memoryview(b"abc"), parts(), memoryview(b"x" * 1000)]
    wanted = [xxh3_64_intdigest(v) for v in (b"abc", b"abc", b"", b"x" * 1000)]
    assert checksums_of(values) == wanted


def test_copies_from_and_to_shared_memory_return_checksums() -> None:
    with Arena.create(MIB, "sums") as made:
        arena = SharedArena.open(str(made.path), made.size, made.proof)
        assert arena is not None
        wanted = [xxh3_64_intdigest(b"abc"), xxh3_64_intdigest(b"d" * 500)]
        assert arena.write([64, 1024], [3, 500], [b"a", b"bc", b"d" * 500], True) == wanted
        room = bytearray(503)
        targets = [memoryview(room)[:3], memoryview(room)[3:]]
        assert arena.read([64, 1024], targets, True) == wanted
        assert room == b"abc" + b"d" * 500


# --- what a client asks for


@pytest.mark.parametrize(
    ("policy", "asked"),
    [
        ("always", Checksums.ALL),
        ("remote", Checksums.SENT),
        ("demand", Checksums.NONE),
        ("never", Checksums.NONE),
    ],
)
def test_reads_request_the_checksums_that_their_policy_verifies(policy: str, asked: int) -> None:
    desk = Desk(table(), checksums=policy)
    for operation in (
        desk.ops.get(K0),
        desk.ops.batch_get([K0]),
        desk.ops.get_into(K0, bytearray()),
    ):
        assert desk.start(operation).request.body.checksums == asked
    fresh = desk.ops.batch_get_fresh([K0], lambda size: memoryview(bytearray(size)))
    assert desk.start(fresh).request.body.checksums == asked
    assert desk.start(desk.ops.get_range(K0, 0, 1)).request.body.checksums == Checksums.NONE


@pytest.mark.parametrize("policy", ["always", "remote", "demand", "never"])
def test_a_put_is_given_checksums_when_it_is_sent_if_its_policy_makes_them(policy: str) -> None:
    desk = Desk(SPLIT, checksums=policy)
    script = desk.start(desk.ops.batch_put({K0: b"zero", K1: b"one"}, PutOptions()))
    for request, value in zip(script.requests, (b"zero", b"one"), strict=True):
        assert request.body.checksums == []
        if policy in ("always", "remote"):
            assert request.seal is not None
            request.seal()
            assert request.body.checksums == [xxh3_64_intdigest(value)]
        assert request.seal is None


# --- what a client does about a value that differs


def sent(*values: bytes | None, wrong: Sequence[int] = ()) -> Reply:
    """An answer with checksums, of which those at ``wrong`` are of other values."""
    sums = [0 if v is None else xxh3_64_intdigest(v) ^ (i in wrong) for i, v in enumerate(values)]
    codes = bytes(Status.MISS if v is None else 0 for v in values)
    data = [v or b"" for v in values]
    body = wire.Values(codes if any(codes) else b"", [len(d) for d in data], [], checksums=sums)
    return reply(body, b"".join(data)) if any(data) else reply(body)


def checked(*codes: int, offset: int = 4096) -> Reply:
    return reply(wire.Checked(bytes(codes), [offset] * len(codes)))


def careful(known: wire.Table | None = None, **changes: Any) -> Desk:
    return Desk(known or table(), checksums="always", **changes)


def outcomes(script: Script) -> list[Any]:
    assert script.done
    assert isinstance(script.error, BatchError), script.error
    return script.error.results


def test_a_value_with_a_matching_checksum_is_returned_without_another_request() -> None:
    desk = careful()
    script = desk.start(desk.ops.batch_get([K0, K1])).answer(sent(b"zero", None))
    assert script.result == [b"zero", None]


def test_a_mismatch_that_the_primarys_check_confirms_raises_corrupt_value() -> None:
    desk = careful()
    script = desk.start(desk.ops.batch_get([K0, K1])).answer(sent(b"zero", b"one", wrong=[1]))
    assert (script.request.kind, script.request.body) == (Kind.CHECK, wire.Check([K1]))
    script.answer(checked(Status.CORRUPT))
    value, error = outcomes(script)
    assert value == b"zero"
    assert isinstance(error, CorruptValue)
    assert (error.key, error.place) == (K1, f"{A}, bucket 1, arena offset 4096")
    assert not error.may_have_taken_effect


def test_a_mismatching_value_is_read_again_if_the_primarys_copy_is_intact() -> None:
    desk = careful()
    script = desk.start(desk.ops.batch_get([K0, K1])).answer(sent(b"zero", b"one", wrong=[0]))
    script.answer(checked(Status.OK))
    assert (script.request.kind, script.request.body.keys) == (Kind.GET, [K0])
    assert script.answer(sent(b"zero")).result == [b"zero", b"one"]


def test_a_second_mismatch_is_reported_as_corruption_in_transit() -> None:
    desk = careful()
    script = desk.start(desk.ops.batch_get([K0, K1])).answer(sent(b"zero", b"one", wrong=[0]))
    script.answer(checked(Status.OK)).answer(sent(b"zero", wrong=[0]))
    error, value = outcomes(script)
    assert value == b"one"
    assert isinstance(error, CorruptValue)
    assert (error.key, error.place) == (K0, f"wire from {A}, bucket 0")


def test_a_mismatching_value_that_was_removed_meanwhile_is_a_miss() -> None:
    desk = careful()
    script = desk.start(desk.ops.batch_get([K0])).answer(sent(b"zero", wrong=[0]))
    script.answer(checked(Status.MISS, offset=0))
    assert script.answer(sent(None)).result == [None]


def test_a_mismatching_value_is_not_returned_if_the_check_times_out() -> None:
    desk = careful()
    script = desk.start(desk.ops.batch_get([K0])).answer(sent(b"zero", wrong=[0]))
    assert script.request.kind == Kind.CHECK
    (error,) = outcomes(script.answer(LATE).give_up())
    assert isinstance(error, P2PKVError)


def test_a_rejected_check_causes_another_read() -> None:
    desk = careful()
    script = desk.start(desk.ops.batch_get([K0])).answer(sent(b"zero", wrong=[0]))
    script.answer(reply(wire.Error(wire.Fault.BAD_REQUEST, "what?")))
    assert script.answer(sent(b"zero")).result == [b"zero"]


def test_a_check_with_an_invalid_status_causes_another_read() -> None:
    desk = careful()
    script = desk.start(desk.ops.batch_get([K0])).answer(sent(b"zero", wrong=[0]))
    script.answer(checked(Status.QUOTA))
    assert script.answer(sent(b"zero")).result == [b"zero"]


def test_a_value_without_a_checksum_is_taken_as_it_is() -> None:
    desk = careful()
    answer = reply(wire.Values(b"", [4], [], checksums=[0]), b"zero")
    assert desk.start(desk.ops.get(K0)).answer(answer).result == b"zero"
    assert desk.start(desk.ops.batch_get([K0])).answer(answer).result == [b"zero"]


def test_delivered_values_are_verified_in_place_unless_the_buffer_is_too_small() -> None:
    desk = careful()
    target, small = bytearray(b"zero...."), bytearray(2)
    script = desk.start(desk.ops.batch_get_into([K0, K1], [target, small]))
    sums = [xxh3_64_intdigest(b"zero"), xxh3_64_intdigest(b"one")]
    body = wire.Values(b"", [4, 3], [], checksums=sums)
    script.answer(Reply(Kind.VALUES, body, (), delivered=True))
    size, error = outcomes(script)
    assert size == 4
    assert "does not fit" in str(error)


def test_checksums_from_the_driver_are_not_recomputed() -> None:
    desk = careful()
    body = wire.Values(b"", [4], [], checksums=[7])
    found = Reply(Kind.VALUES, body, [b"zero"], 0, [b"zero"], False, [7])
    assert desk.start(desk.ops.batch_get([K0])).answer(found).result == [b"zero"]
    other = Reply(Kind.VALUES, body, [b"zero"], 0, [b"zero"], False, [8])
    assert desk.start(desk.ops.batch_get([K0])).answer(other).request.kind == Kind.CHECK


@pytest.mark.parametrize("how", ["frames", "delivered"])
def test_batch_get_fresh_verifies_checksums(how: str) -> None:
    desk = careful()
    script = desk.start(desk.ops.batch_get_fresh([K0], lambda n: memoryview(bytearray(n))))
    for wrong in ([0], []):
        answer = sent(b"zero", wrong=wrong)
        if how == "delivered":
            assert script.request.sink is not None
            (target,) = script.request.sink(answer.body)
            assert isinstance(target, memoryview)
            target[:] = b"zero"
            answer = Reply(Kind.VALUES, answer.body, (), delivered=True)
        script.answer(answer)
        if wrong:
            script.answer(checked(Status.OK))
    assert script.result == [b"zero"]


def test_a_response_with_the_wrong_number_of_checksums_is_rejected() -> None:
    desk = careful()
    answer = reply(wire.Values(b"", [4], [], checksums=[1, 2]), b"zero")
    script = desk.start(desk.ops.batch_get([K0])).answer(answer)
    assert isinstance(outcomes(script)[0], ProtocolError)


def test_a_put_corrupted_in_transit_is_resent_only_once() -> None:
    desk = careful()
    script = desk.start(desk.ops.batch_put({K0: b"zero", K1: b"one"}, PutOptions()))
    script.answer(statuses(0, Status.CORRUPT))
    assert script.request.body.keys == [K1]
    script.answer(statuses(Status.CORRUPT))
    stored, error = outcomes(script)
    assert stored == 1
    assert isinstance(error, CorruptValue)


# --- values in pieces

BIG = bytes(range(55))


def opened(sum_: int) -> Reply:
    return reply(wire.Opened(b"", [9], [len(BIG)], [sum_]))


def read_whole(script: Script, value: bytes = BIG) -> Script:
    """Answer all the readings of a value, and the good-bye."""
    while script.requests[0].kind == Kind.READ:
        answers = []
        for request in script.requests:
            body = request.body
            piece = value[body.offset : body.offset + body.length]
            answers.append(reply(wire.Values(b"", [len(piece)], []), piece))
        script.answer(*answers)
    assert script.request.kind == Kind.RELEASE
    return script.answer(statuses())


def large_get(desk: Desk) -> Script:
    script = desk.start(desk.ops.batch_get([K0]))
    return script.answer(reply(wire.Values(bytes([Status.LARGE]), [0], [])))


def test_a_large_value_is_compared_when_it_is_whole_and_read_twice_at_most() -> None:
    desk = careful(limits=SMALL)
    right = xxh3_64_intdigest(BIG)
    damaged = BIG[:-1] + b"?"
    script = read_whole(large_get(desk).answer(opened(right)), damaged).answer(checked(Status.OK))
    assert read_whole(script.answer(opened(right))).result == [BIG]

    script = read_whole(large_get(desk).answer(opened(right)), damaged).answer(checked(Status.OK))
    script = read_whole(script.answer(opened(right)), damaged).answer(checked(Status.OK))
    (error,) = outcomes(script)
    assert isinstance(error, CorruptValue)
    assert error.place.startswith("wire from")


def test_a_large_value_that_fails_the_primarys_check_raises_corrupt_value() -> None:
    desk = careful(limits=SMALL)
    script = read_whole(large_get(desk).answer(opened(1))).answer(checked(Status.CORRUPT))
    (error,) = outcomes(script)
    assert isinstance(error, CorruptValue)
    assert error.place.endswith("arena offset 4096")


def test_a_large_value_is_not_verified_under_the_default_policy() -> None:
    desk = Desk(table(), limits=SMALL)
    assert read_whole(large_get(desk).answer(opened(1))).result == [BIG]


def large_put(desk: Desk) -> Script:
    return desk.start(desk.ops.put(K0, BIG, PutOptions()))


def written(script: Script) -> Script:
    script.answer(reply(wire.Allocated(b"", [7], [64])))
    while script.requests[0].kind == Kind.WRITE:
        script.answer(*[statuses()] * len(script.requests))
    return script


def test_a_large_put_gives_its_checksum_with_the_commit_and_is_sent_twice_at_most() -> None:
    desk = careful(limits=SMALL)
    script = written(large_put(desk))
    assert script.request.body == wire.Commit([7], False, [xxh3_64_intdigest(BIG)])
    script.answer(statuses(Status.CORRUPT)).pause().routes()
    assert written(script).answer(statuses()).result == 1

    script = written(large_put(desk)).answer(statuses(Status.CORRUPT)).pause().routes()
    assert isinstance(written(script).answer(statuses(Status.CORRUPT)).error, CorruptValue)


# --- a node


@pytest.fixture
def host() -> Iterator[Host]:
    with Arena.create(8 * MIB, "sums") as arena:
        yield Host(arena)


VALUES = {b"small": b"s", b"large": b"l" * 20_000, b"other": b"o" * 300}


def put_all(host: Host, wrong: Sequence[bytes] = ()) -> list[Status]:
    sums = [xxh3_64_intdigest(v) ^ (k in wrong) for k, v in VALUES.items()]
    body = wire.Put(list(VALUES), list(map(len, VALUES.values())), PLAIN, sums)
    return host.statuses(Kind.PUT, body, [b"".join(VALUES.values())]) or [Status.OK] * len(sums)


def get(host: Host, *keys: bytes, **changes: Any) -> wire.Values:
    response = host.ask(Kind.GET, wire.Get(list(keys), **changes))
    flat(response[2])
    body: wire.Values = answered(response, Kind.VALUES)
    return body


def rot(host: Host, key: bytes) -> None:
    host.store.value(host.find(key))[0] ^= 1


@pytest.mark.parametrize("locate", [False, True])
@pytest.mark.parametrize("keys", [[b"small"], [b"small", b"large"], [b"large", b"none", b"other"]])
def test_a_node_returns_the_requested_checksums(
    host: Host, keys: list[bytes], locate: bool
) -> None:
    put_all(host)
    wanted = [xxh3_64_intdigest(VALUES[k]) if k in VALUES else 0 for k in keys]
    assert get(host, *keys, locate=locate).checksums == []
    assert get(host, *keys, locate=locate, checksums=Checksums.ALL).checksums == wanted
    sent = [0 if locate and k == b"large" else w for k, w in zip(keys, wanted, strict=True)]
    assert get(host, *keys, locate=locate, checksums=Checksums.SENT).checksums == sent
    assert answered(host.ask(Kind.OPEN, wire.Open(keys)), Kind.OPENED).checksums == wanted


@pytest.mark.parametrize("arriving", list(Checksums))
def test_a_put_with_a_wrong_checksum_is_rejected_if_the_policy_verifies_it(
    host: Host, arriving: Checksums
) -> None:
    host.compare(arriving)
    bad = Status.CORRUPT if arriving else Status.OK
    assert put_all(host, wrong=[b"large"]) == [Status.OK, bad, Status.OK]
    there = host.statuses(Kind.EXISTS, wire.Exists(list(VALUES))) or [Status.OK] * 3
    assert there == [Status.OK, Status.MISS if arriving else Status.OK, Status.OK]
    assert host.handlers.core.corrupt_total == bool(arriving)
    host.store.validate()


def test_a_corrupt_put_among_rejected_ones_gets_its_own_status(host: Host) -> None:
    host.compare(Checksums.SENT)
    put_all(host)
    host.replicas.served.discard(host.find(b"small").bucket)
    moved = {k for k in VALUES if host.find(k).bucket not in host.replicas.served}
    found = put_all(host, wrong=[b"large"])
    wanted = [
        Status.NOT_PRIMARY if k in moved else Status.CORRUPT if k == b"large" else Status.OK
        for k in VALUES
    ]
    assert found == wanted


@pytest.mark.parametrize("arriving", list(Checksums))
def test_a_chunked_value_is_verified_at_commit(host: Host, arriving: Checksums) -> None:
    host.compare(arriving)
    made = answered(host.ask(Kind.ALLOC, wire.Alloc([b"k"], [3], PLAIN)), Kind.ALLOCATED)
    host.ask(Kind.WRITE, wire.Write(made.ids[0], 0), [b"abc"])
    body = wire.Commit(made.ids, False, [5])
    bad = arriving >= Checksums.SENT
    assert host.statuses(Kind.COMMIT, body) == ([Status.CORRUPT] if bad else [])
    if not bad:
        assert host.find(b"k").checksum == 5
    host.store.validate()


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (Kind.PUT, wire.Put([b"k"], [0], PLAIN, [1, 2])),
        (Kind.COMMIT, wire.Commit([1], False, [1, 2])),
    ],
)
def test_checksums_must_be_as_many_as_values(host: Host, kind: Kind, body: Any) -> None:
    assert "2 checksums for 1 keys" in answered(host.ask(kind, body), Kind.ERROR).message


def test_a_check_drops_a_corrupt_value_and_returns_its_offset(host: Host) -> None:
    put_all(host)
    place = host.find(b"large").offset
    rot(host, b"large")
    keys = [b"small", b"large", b"none", b"large"]
    body: wire.Checked = answered(host.ask(Kind.CHECK, wire.Check(keys)), Kind.CHECKED)
    assert list(body.statuses) == [Status.OK, Status.CORRUPT, Status.MISS, Status.CORRUPT]
    assert body.offsets == [host.find(b"small").offset, place, 0, place]
    assert host.store.stats().counters.lost[RemovalReason.CORRUPT] == 1
    assert get(host, b"large").statuses == bytes([Status.MISS])
    host.store.validate()


def test_a_check_defers_values_beyond_the_message_size_limit(host: Host) -> None:
    size = 700_000
    for key in (b"a", b"b"):
        host.put({key: bytes(size)})
    body = answered(host.ask(Kind.CHECK, wire.Check([b"a", b"b"])), Kind.CHECKED)
    assert list(body.statuses) == [Status.OK, Status.DEFERRED]


def test_a_checksum_that_is_given_later_is_in_the_header_as_well(host: Host) -> None:
    host.put({b"k": b"abc"})
    item = host.find(b"k")
    before = read_header(host.store.arena.view, item.offset)
    host.store.seal_batch([msgspec.structs.replace(item, checksum=77)])
    after = read_header(host.store.arena.view, item.offset)
    assert before is not None
    assert after == before._replace(checksum=77, has_checksum=1)
    assert host.find(b"k").checksum == 77


def test_a_deleted_value_is_given_no_checksum(host: Host) -> None:
    host.put({b"k": b"abc"})
    item = host.find(b"k")
    host.statuses(Kind.DELETE, wire.Delete([b"k"]))
    host.store.seal_batch([msgspec.structs.replace(item, checksum=77)])
    assert not any(host.store.arena.view[item.offset - 64 : item.offset])
    assert host.store.remove_batch([item], RemovalReason.CORRUPT) == 0


# --- a bucket that is copied

MOVED = BucketId(0)


@pytest.fixture
def store() -> Iterator[Store]:
    with Arena.create(8 * MIB, "sums") as arena:
        made = make_store(arena)
        made.open_bucket(MOVED)
        yield made


def learner(store: Store, check: bool) -> Incoming:
    return Incoming(store, MOVED, A, SyncSession(Epoch(1), 1), check)


def piece(seq: int, *entries: wire.Entry) -> wire.Snapshot:
    return wire.Snapshot(MOVED, 1, 1, seq, list(entries))


@pytest.mark.parametrize("check", [True, False])
def test_a_verifying_learner_rejects_a_whole_snapshot_chunk_with_a_corrupt_value(
    store: Store, check: bool
) -> None:
    learned, checksum = learner(store, check), xxh3_64_intdigest(b"abc")
    right, wrong = (wire.Entry(key, 3, checksum=checksum) for key in (b"right", b"wrong"))
    entries = [right, wire.Entry(b"none", 1), wire.Entry(b"gone", -1, checksum=5), wrong]
    status = learned.take(piece(0, *entries), [b"abc" + b"x" + b"abd"], 1)
    assert status is (Status.CORRUPT if check else Status.OK)
    there = {item.key for item in store.objects(MOVED, 1)}
    assert there == (set() if check else {b"right", b"none", b"wrong"})


@pytest.mark.parametrize("check", [True, False])
def test_a_learner_verifies_a_chunked_value_at_its_last_chunk(store: Store, check: bool) -> None:
    learned = learner(store, check)
    entry = wire.Entry(b"k", 4, checksum=xxh3_64_intdigest(b"abcd"), piece=2)
    assert learned.take(piece(0, entry), [b"ab"], 1) is Status.OK
    last = learned.take(piece(1, msgspec.structs.replace(entry, start=2)), [b"c?"], 1)
    assert last is (Status.CORRUPT if check else Status.OK)
    assert bool(store.find(MOVED, b"k", 1)) is not check
    store.validate()


def test_a_corrupt_snapshot_ack_fails_the_snapshot_and_drops_the_corrupt_value(
    store: Store,
) -> None:
    stored(store, b"stays", b"def", xxh3_64_intdigest(b"def"))
    stored(store, b"rots", b"abd", xxh3_64_intdigest(b"abc"))
    copy = Copy(MOVED, B, SyncSession(Epoch(1), 1))
    outgoing = OutgoingSnapshot(
        store, SimpleNamespace(copying=Copying(B, copy.session), record=None), copy, MIB
    )
    copying = outgoing.run(lambda: 1)
    assert isinstance(copying.send(None), CutOver)
    copying.send(0)
    with pytest.raises(Failed, match="1 were corrupt here"):
        copying.send([reply(wire.SnapshotAck(MOVED, 1, 0, Status.CORRUPT))])
    assert {item.key for item in store.objects(MOVED, 1)} == {b"stays"}
    assert store.stats().counters.lost[RemovalReason.CORRUPT] == 1
