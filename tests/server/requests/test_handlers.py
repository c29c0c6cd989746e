from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from nodeside import LIMITS, LOCATE_MIN, MIB, MS, PLAIN, Host, S, answered, flat

from p2pkv import ring
from p2pkv.config import Limits
from p2pkv.protocol import payloads, wire
from p2pkv.protocol.arena_layout import read_header
from p2pkv.protocol.wire import Fault, Kind, PutOptions, Status
from p2pkv.server.requests.handlers import Handlers
from p2pkv.server.requests.sessions import GAPS_MAX, TOKENS_MAX, Session, Shared
from p2pkv.store import prefaulting
from p2pkv.store.arena import Arena
from p2pkv.store.objects import CLIENT_PIN
from p2pkv.store.prefaulting import STEP_BYTES
from p2pkv.testing.waiting import wait_for

IF_ABSENT, ONCE = PutOptions(if_absent=True), PutOptions(write_once=True)
SOFT, HARD = PutOptions(soft_pin=True), PutOptions(hard_pin=True)
OK, MISS, CONFLICT = Status.OK, Status.MISS, Status.CONFLICT


@pytest.fixture
def host() -> Iterator[Host]:
    arena = Arena.create(8 * MIB, "handlers")
    host = Host(arena)
    yield host
    host.store.validate()
    for session in list(host.sessions):
        host.sessions.end(session)
    host.store.validate()
    assert host.store.stats().allocated == host.store.stats().retiring == 0
    arena.close()


def refused(
    host: Host, kind: Kind, body: Any, frames: Any = (), fault: Fault = Fault.BAD_REQUEST
) -> str:
    """The message with which the whole request is refused; nothing may have changed."""
    host.store.take_pages(host.store.arena.size)
    before = host.store.stats()
    error = answered(host.ask(kind, body, frames), Kind.ERROR)
    assert error.fault == fault
    assert host.store.stats() == before
    return str(error.message)


def evicted_first(host: Host, *keys: bytes) -> list[bytes]:
    """Of the only keys that are there, and which are the oldest."""
    while all(map(host.find, keys)):
        size = min(MIB, max(64, host.store.stats().free_bytes)) - 64
        host.put({b"filler%d" % host.requests: bytes(size)})
    return [key for key in keys if not host.find(key)]


class Mixed:
    """One key in each of four buckets: served, moving, not ours, served."""

    def __init__(self, host: Host) -> None:
        self.keys = [host.keys_in(bucket, 1)[0] for bucket in range(4)]
        host.put(dict.fromkeys(self.keys, b"old"))
        host.replicas.served -= {1, 2}
        host.replicas.waiting.add(1)
        self.host = host

    def untouched(self) -> bool:
        """Whether the keys of the refused buckets are as they were."""
        self.host.replicas.served |= {1, 2}
        items = [self.host.store.find(b, self.keys[b], self.host.now) for b in (1, 2)]
        return self.host.get(*self.keys[1:3]) == [b"old", b"old"] and all(
            item is not None and not item.flags and not item.expires_at for item in items
        )


@pytest.fixture
def mixed(host: Host) -> Mixed:
    return Mixed(host)


# -- who may be served


MIXED_STATUSES = [OK, Status.MOVING, Status.NOT_PRIMARY, OK]
KEYED: dict[Kind, Callable[[list[bytes]], Any]] = {
    Kind.PUT: lambda keys: wire.Put(keys, [3] * len(keys), PLAIN),
    Kind.EXISTS: wire.Exists,
    Kind.DELETE: wire.Delete,
    Kind.PIN: lambda keys: wire.Pin(keys, 1000),
    Kind.UNPIN: wire.Unpin,
    Kind.EXPIRE: lambda keys: wire.Expire(keys, 1000),
}


@pytest.mark.parametrize("kind", KEYED, ids=lambda kind: kind.name)
def test_each_key_gets_the_status_of_its_bucket_and_refused_ones_stay(
    mixed: Mixed, kind: Kind
) -> None:
    frames = [b"newNEWnewNEW"] if kind is Kind.PUT else []
    assert mixed.host.statuses(kind, KEYED[kind](mixed.keys), frames) == MIXED_STATUSES
    assert mixed.untouched()


def test_ttls_are_told_only_for_buckets_that_are_served(mixed: Mixed) -> None:
    body = answered(mixed.host.ask(Kind.TTL, wire.AskTtls(mixed.keys)), Kind.TTLS)
    assert (list(body.statuses), body.ttls_ms) == (MIXED_STATUSES, [0] * 4)


@pytest.mark.parametrize("kind", KEYED, ids=lambda kind: kind.name)
def test_a_fenced_node_serves_no_key(mixed: Mixed, kind: Kind) -> None:
    host = mixed.host
    host.fenced = True
    frames = [b"newNEWnewNEW"] if kind is Kind.PUT else []
    stalled = Status.STALLED
    expected = [stalled, Status.MOVING, Status.NOT_PRIMARY, stalled]
    assert host.statuses(kind, KEYED[kind](mixed.keys), frames) == expected
    host.fenced = False
    assert mixed.untouched()
    assert host.get(mixed.keys[0], mixed.keys[3]) == [b"old", b"old"]


def test_a_put_takes_each_value_to_its_own_key_where_some_are_refused(mixed: Mixed) -> None:
    body = wire.Put(mixed.keys, [1, 2, 3, 4], PLAIN)
    assert mixed.host.statuses(Kind.PUT, body, [b"a", b"bb", b"ccc", b"dddd"]) == MIXED_STATUSES
    assert mixed.host.get(mixed.keys[0], mixed.keys[3]) == [b"a", b"dddd"]


@pytest.mark.parametrize("size", [1, LOCATE_MIN - 1, LOCATE_MIN])
def test_a_get_of_one_value_counts_as_its_use(host: Host, size: int) -> None:
    host.put({b"older": b"x" * size})
    host.put({b"newer": b"y" * size})
    assert host.get(b"older") == [b"x" * size]
    assert evicted_first(host, b"older", b"newer") == [b"newer"]
    assert host.store.stats().counters.hits == 1


def test_a_get_of_one_small_value_obeys_the_fence_and_the_bucket(host: Host) -> None:
    key = host.keys_in(1, 1)[0]
    host.put({key: b"v"})
    host.fenced = True
    assert answered(host.ask(Kind.GET, wire.Get([key])), Kind.VALUES).statuses == bytes(
        [Status.STALLED]
    )
    host.fenced = False
    host.replicas.served.discard(1)
    assert answered(host.ask(Kind.GET, wire.Get([key])), Kind.VALUES).statuses == bytes(
        [Status.NOT_PRIMARY]
    )
    host.replicas.served.add(1)
    assert host.get(key) == [b"v"]


def test_a_get_distinguishes_rejected_keys_from_misses(mixed: Mixed) -> None:
    keys = [*mixed.keys, b"missing-key"]
    mixed.host.replicas.served.add(ring.bucket_of(b"missing-key", Host.BUCKETS))
    response = mixed.host.ask(Kind.GET, wire.Get(keys, tell_once=True))
    body = answered(response, Kind.VALUES)
    expected = [OK, *mixed.host.handlers.admission.admit(keys, 1)[1][1:4], MISS]
    assert list(body.statuses) == expected
    views = payloads.packed(flat(response[2]), body.sizes)
    assert bytes(views[0]) == b"old"
    assert [v.nbytes for v, s in zip(views, expected, strict=True) if s] == [0] * (
        len(expected) - expected.count(OK)
    )


def test_open_and_alloc_give_ids_only_for_what_is_served(mixed: Mixed) -> None:
    opened = answered(mixed.host.ask(Kind.OPEN, wire.Open(mixed.keys)), Kind.OPENED)
    assert list(opened.statuses) == MIXED_STATUSES
    assert [bool(t) for t in opened.tokens] == [True, False, False, True]
    assert opened.sizes == [3, 0, 0, 3]
    body = wire.Alloc(mixed.keys, [1, 2, 3, 4], PLAIN)
    made = answered(mixed.host.ask(Kind.ALLOC, body), Kind.ALLOCATED)
    assert list(made.statuses) == MIXED_STATUSES
    assert [bool(i) for i in made.ids] == [bool(o) for o in made.offsets]
    assert [bool(i) for i in made.ids] == [True, False, False, True]
    assert mixed.host.store.stats().allocated == 2
    assert mixed.untouched()


@pytest.mark.parametrize(
    ("served", "count", "status"),
    [
        ({0, 1, 2, 3}, 4, MISS),
        ({0, 1}, 2, Status.NOT_PRIMARY),
        ({1, 2, 3}, 0, Status.NOT_PRIMARY),
    ],
)
def test_a_match_ends_at_the_first_key_that_may_not_be_served(
    host: Host, served: set[int], count: int, status: Status
) -> None:
    keys = [host.keys_in(bucket, 1)[0] for bucket in range(4)]
    host.put(dict.fromkeys(keys, b""))
    host.replicas.served.intersection_update(served)
    matched = answered(host.ask(Kind.MATCH, wire.Exists(keys)), Kind.MATCHED)
    assert (matched.count, matched.status) == (count, status)


def test_a_match_ends_at_the_first_missing_key(mixed: Mixed) -> None:
    host = mixed.host
    keys = [mixed.keys[0], b"nope", *mixed.keys]
    host.replicas.served.update(range(4))
    matched = answered(host.ask(Kind.MATCH, wire.Exists(keys)), Kind.MATCHED)
    assert (matched.count, matched.status) == (1, MISS)
    host.replicas.served -= {1}
    host.fenced = True
    matched = answered(host.ask(Kind.MATCH, wire.Exists(keys)), Kind.MATCHED)
    assert (matched.count, matched.status) == (0, Status.STALLED)


def test_a_missing_key_ends_a_match_before_one_that_is_refused(mixed: Mixed) -> None:
    keys = [mixed.keys[0], mixed.host.keys_in(0, 1, "absent")[0], mixed.keys[2]]
    matched = answered(mixed.host.ask(Kind.MATCH, wire.Exists(keys)), Kind.MATCHED)
    assert (matched.count, matched.status) == (1, MISS)


# -- limits


KEYS_ONLY: dict[Kind, Callable[[list[bytes]], Any]] = {
    **KEYED,
    Kind.GET: wire.Get,
    Kind.MATCH: wire.Exists,
    Kind.OPEN: wire.Open,
    Kind.ALLOC: lambda keys: wire.Alloc(keys, [3] * len(keys), PLAIN),
}


@pytest.mark.parametrize("kind", KEYS_ONLY, ids=lambda kind: kind.name)
def test_one_key_over_batch_keys_max_is_refused(host: Host, kind: Kind) -> None:
    keys = [b"%d" % i for i in range(LIMITS.batch_keys_max)]
    frames = [b"x" * 3 * len(keys)] if kind is Kind.PUT else []
    assert host.ask(kind, KEYS_ONLY[kind](keys), frames)[0] != Kind.ERROR
    keys.append(b"one more")
    frames = [b"x" * 3 * len(keys)] if kind is Kind.PUT else []
    message = refused(host, kind, KEYS_ONLY[kind](keys), frames)
    assert "65 keys, limit batch_keys_max = 64" in message


@pytest.mark.parametrize("kind", KEYS_ONLY, ids=lambda kind: kind.name)
def test_a_key_one_byte_over_key_bytes_max_is_refused(host: Host, kind: Kind) -> None:
    frames = [b"x" * 3] if kind is Kind.PUT else []
    assert host.ask(kind, KEYS_ONLY[kind]([b"k" * 64]), frames)[0] != Kind.ERROR
    message = refused(host, kind, KEYS_ONLY[kind]([b"k" * 65]), frames)
    assert "65 bytes, limit key_bytes_max = 64 of the node" in message


@pytest.mark.parametrize("kind", [Kind.PUT, Kind.ALLOC], ids=lambda kind: kind.name)
def test_a_value_one_byte_over_value_bytes_max_is_refused(host: Host, kind: Kind) -> None:
    make = wire.Put if kind is Kind.PUT else wire.Alloc
    limit = LIMITS.value_bytes_max
    frames = [bytes(limit)] if kind is Kind.PUT else []
    assert host.ask(kind, make([b"k"], [limit], PLAIN), frames)[0] != Kind.ERROR
    frames = [bytes(limit + 1)] if kind is Kind.PUT else []
    message = refused(host, kind, make([b"k"], [limit + 1], PLAIN), frames)
    assert f"limit value_bytes_max = {limit}" in message


@pytest.mark.parametrize("kind", [Kind.PUT, Kind.ALLOC], ids=lambda kind: kind.name)
def test_sizes_must_be_as_many_as_keys(host: Host, kind: Kind) -> None:
    make = wire.Put if kind is Kind.PUT else wire.Alloc
    assert "for 2 keys" in refused(host, kind, make([b"a", b"b"], [1], PLAIN), [b"x"])


@pytest.mark.parametrize("payload", [[], [b"abc"], [b"abcde"], [b"ab", b"c"], [b"abcd", b"e"]])
def test_a_put_whose_payload_is_not_what_it_announces_is_refused(
    host: Host, payload: list[bytes]
) -> None:
    refused(host, Kind.PUT, wire.Put([b"a", b"b"], [1, 3], PLAIN), payload)


@pytest.mark.parametrize("payload", [[b"ab", b"cd"], [b"a", b"b", b"", b"cd"], [b"abcd", b""]])
def test_a_value_of_a_put_may_span_frames(host: Host, payload: list[bytes]) -> None:
    assert host.statuses(Kind.PUT, wire.Put([b"a", b"b"], [1, 3], PLAIN), payload) == []
    assert host.get(b"a", b"b") == [b"a", b"bcd"]


def ranged(
    host: Host, keys: list[bytes], starts: list[int], lengths: list[int], locate: bool = False
) -> Any:
    response = host.ask(Kind.GET, wire.Get(keys, False, locate, starts, lengths))
    body = answered(response, Kind.VALUES)
    inline = [
        0 if at else n for n, at in zip(body.sizes, body.offsets or [0] * len(keys), strict=True)
    ]
    return body, [bytes(v) for v in payloads.packed(flat(response[2]), inline)]


def test_a_ranged_get_reports_the_size_of_the_whole_value(host: Host) -> None:
    host.put({b"a": b"0123456789", b"b": b"xyz"})
    body, values = ranged(
        host, [b"a", b"b", b"none", b"a", b"b"], [3, 1, 0, 8, 3], [4, -1, 1, 3, 0]
    )
    assert values == [b"3456", b"yz", b"", b"", b""]
    assert list(body.statuses) == [0, 0, Status.MISS, Status.RANGE, 0]
    assert body.totals == [10, 3, 0, 10, 3]


def test_a_large_range_is_located_and_a_small_one_of_a_large_value_sent(host: Host) -> None:
    value = bytes(range(256)) * 400
    host.put({b"a": value})
    body, values = ranged(host, [b"a", b"a", b"a"], [100, 5, 200], [50_000, 3, -1], locate=True)
    assert values == [b"", value[5:8], b""]
    assert body.sizes == [50_000, 3, len(value) - 200]
    place = body.offsets[0]
    assert body.offsets == [place, 0, place]  # of the value, as the header stands before it
    assert host.store.arena.view[place + 100 : place + 50_100] == value[100:50_100]


def test_the_message_limit_applies_to_the_range_and_not_the_whole_value(host: Host) -> None:
    bound = LIMITS.message_bytes_max
    host.put({b"a": bytes(bound)})
    ids = host.ask(Kind.ALLOC, wire.Alloc([b"big"], [2 * bound], PLAIN))[1].ids
    for at in (0, bound):
        assert host.statuses(Kind.WRITE, wire.Write(ids[0], at), [bytes(bound)]) == []
    assert host.statuses(Kind.COMMIT, wire.Commit(ids)) == []
    body, _ = ranged(
        host, [b"big", b"a", b"big", b"big"], [1, 0, 9, 9], [bound, bound - 10, 10, -1]
    )
    assert list(body.statuses) == [0, Status.DEFERRED, Status.DEFERRED, Status.LARGE]


@pytest.mark.parametrize(("starts", "lengths"), [([1], [1]), ([1, 2], []), ([], [1, 2])])
def test_ranges_must_be_as_many_as_keys(host: Host, starts: list[int], lengths: list[int]) -> None:
    body = wire.Get([b"a", b"b"], False, False, starts, lengths)
    assert "for 2 keys" in refused(host, Kind.GET, body)


def test_an_empty_batch_is_accepted(host: Host) -> None:
    for kind, make in KEYS_ONLY.items():
        assert host.ask(kind, make([]))[0] != Kind.ERROR


@pytest.mark.parametrize("kind", [Kind.VALUES, Kind.ERROR, Kind.HELLO, Kind.SNAPSHOT])
def test_a_message_kind_that_is_not_a_request_is_rejected(host: Host, kind: Kind) -> None:
    error = answered(host.ask(kind, wire.Empty()), Kind.ERROR)
    assert error.fault == Fault.BAD_REQUEST
    assert f"{kind.name} is not a request" in error.message
    assert host.handlers.admission.refused == 1


def test_a_long_error_message_is_truncated(host: Host) -> None:
    _, body, _ = host.handlers.refuse(Fault.INTERNAL, "x" * 5000)
    assert len(body.message) == 1024


def test_extra_kinds_and_pings_are_handled_and_counted(host: Host) -> None:
    assert answered(host.ask(Kind.STATS, wire.Empty()), Kind.NODE_STATS).figures == {"x": 1.0}
    answered(host.ask(Kind.PING, wire.Empty()), Kind.PONG)
    answered(host.ask(Kind.PING, wire.Empty()), Kind.PONG)
    assert (host.handlers.requests[Kind.STATS], host.handlers.requests[Kind.PING]) == (1, 2)


def test_every_request_keeps_its_session_alive(host: Host) -> None:
    host.now = 25 * S
    host.ask(Kind.PING, wire.Empty())
    host.sessions.reap(50 * S)
    assert host.sessions.get(host.session.id) is host.session


# -- reading


def test_a_get_reports_write_once_flags_only_on_request(host: Host) -> None:
    host.put({b"once": b"1"}, ONCE)
    host.put({b"many": b"2"})
    keys = [b"many", b"once", b"none"]
    assert answered(host.ask(Kind.GET, wire.Get(keys)), Kind.VALUES).once == b""
    assert answered(host.ask(Kind.GET, wire.Get(keys, True)), Kind.VALUES).once == b"\0\1\0"
    assert answered(host.ask(Kind.GET, wire.Get(keys[:2], True)), Kind.VALUES).once == b"\0\1"


def test_a_get_marks_values_beyond_the_message_limit_as_deferred_or_large(host: Host) -> None:
    limit = LIMITS.message_bytes_max
    sizes = {b"half": limit // 2, b"big": limit + 1, b"rest": limit // 2, b"more": 1, b"nil": 0}
    for key, size in sizes.items():
        host.put({key: bytes([len(key)]) * size})
    response = host.ask(Kind.GET, wire.Get(list(sizes)))
    body = answered(response, Kind.VALUES)
    assert list(body.statuses) == [OK, Status.LARGE, OK, Status.DEFERRED, OK]
    views = payloads.packed(flat(response[2]), body.sizes)
    assert bytes(views[0]) == b"\4" * (limit // 2) == bytes(views[2])
    assert [len(v) for v in views] == [limit // 2, 0, limit // 2, 0, 0]


def test_a_message_that_is_full_to_the_byte_defers_nothing(host: Host) -> None:
    limit = LIMITS.message_bytes_max
    host.put({b"a": b"a" * (limit - 1), b"b": b"b"})
    assert host.get(b"a", b"b") == [b"a" * (limit - 1), b"b"]
    host.put({b"b": b"bb"})
    body = answered(host.ask(Kind.GET, wire.Get([b"a", b"b"])), Kind.VALUES)
    assert list(body.statuses) == [OK, Status.DEFERRED]


@pytest.mark.parametrize("touch", [False, True])
def test_exists_refreshes_recency_only_on_request(host: Host, touch: bool) -> None:
    host.put({b"old": b"1"})
    host.put({b"new": b"2"})
    assert host.statuses(Kind.EXISTS, wire.Exists([b"old", b"no"], touch)) == [OK, MISS]
    assert evicted_first(host, b"old", b"new") == [b"new" if touch else b"old"]


@pytest.mark.parametrize("refreshes", [False, True])
def test_a_refreshed_key_outlasts_a_later_one_that_was_read(host: Host, refreshes: bool) -> None:
    host.put({b"old": b"1"})
    host.put({b"new": b"2"})
    host.get(b"new")
    lookup = wire.Exists([b"old", b"no"], touch=True, prefetch=True, refreshes=refreshes)
    assert host.statuses(Kind.EXISTS, lookup) == [OK, MISS]
    while host.find(b"old") and host.find(b"new"):
        size = min(MIB, max(64, host.store.stats().free_bytes)) - 64
        host.put({(filler := b"filler%d" % host.requests): bytes(size)})
        host.get(filler)
    assert bool(host.find(b"old")) == refreshes


def test_puts_report_each_key(host: Host) -> None:
    host.put({b"there": b"1"})
    body = wire.Put([b"there", b"new"], [1, 1], IF_ABSENT)
    assert host.statuses(Kind.PUT, body, [b"ab"]) == [Status.EXISTS, OK]
    assert host.get(b"there", b"new") == [b"1", b"b"]


def test_delete_reports_each_key(host: Host) -> None:
    host.put({b"there": b"1"})
    assert host.statuses(Kind.DELETE, wire.Delete([b"there", b"not"])) == [OK, MISS]


# -- open, read, release


def opened(host: Host, *keys: bytes, session: Session | None = None) -> list[int]:
    body = answered(host.ask(Kind.OPEN, wire.Open(list(keys)), session=session), Kind.OPENED)
    assert body.statuses == b""
    return list(body.tokens)


def read(
    host: Host, token: int, offset: int, length: int, session: Session | None = None
) -> bytes | Status:
    response = host.ask(Kind.READ, wire.Read(token, offset, length), session=session)
    body = answered(response, Kind.VALUES)
    if body.statuses:
        assert response[2] == ()
        return Status(body.statuses[0])
    (view,) = payloads.packed(flat(response[2]), body.sizes)
    host.store.reap(host.now)
    return bytes(view)


LARGE = bytes(range(256)) * 8192  # 2 MiB


@pytest.mark.parametrize("length", [1, 1000, 300_000, LIMITS.message_bytes_max])
@pytest.mark.parametrize("fate", ["stays", "deleted", "overwritten", "expired", "dropped"])
def test_an_open_value_is_read_unchanged_whatever_becomes_of_its_key(
    host: Host, length: int, fate: str
) -> None:
    host.put({b"k": LARGE})
    (token,) = opened(host, b"k")
    if fate == "deleted":
        host.statuses(Kind.DELETE, wire.Delete([b"k"]))
    elif fate == "overwritten":
        host.put({b"k": b"other"})
    elif fate == "expired":
        host.statuses(Kind.EXPIRE, wire.Expire([b"k"], 1))
        host.now += 2 * MS
        host.store.reap(host.now)
    elif fate == "dropped":
        host.store.drop_bucket(ring.bucket_of(b"k", Host.BUCKETS))
    for key in range(3):
        host.statuses(
            Kind.PUT,
            wire.Put([b"%d" % key], [LIMITS.value_bytes_max // 2], PLAIN),
            [b"\xff" * (LIMITS.value_bytes_max // 2)],
        )
    for offset in (0, 12345, len(LARGE) - length):
        assert read(host, token, offset, length) == LARGE[offset : offset + length]
    assert host.statuses(Kind.RELEASE, wire.Release([token])) == []
    assert host.store.stats().retiring == 0


def test_an_in_flight_read_keeps_the_bytes_of_a_deleted_and_released_value(
    host: Host,
) -> None:
    host.put({b"k": LARGE})
    (token,) = opened(host, b"k")
    host.statuses(Kind.DELETE, wire.Delete([b"k"]))
    on_the_way = host.ask(Kind.READ, wire.Read(token, 0, MIB))[2]
    host.statuses(Kind.RELEASE, wire.Release([token]))
    assert host.store.stats().retiring == 1
    assert flat(on_the_way) == [LARGE[:MIB]]
    host.store.reap(host.now)
    assert host.store.stats().retiring == 0


@pytest.mark.parametrize(
    ("offset", "length", "message"),
    [(0, 4, "past the end"), (3, 1, "past the end"), (0, MIB + 1, "message_bytes_max")],
)
def test_reads_outside_of_the_value_or_over_a_message_are_refused(
    host: Host, offset: int, length: int, message: str
) -> None:
    host.put({b"k": b"abc"})
    (token,) = opened(host, b"k")
    assert message in refused(host, Kind.READ, wire.Read(token, offset, length))
    assert read(host, token, 3, 0) == b""
    assert read(host, token, 0, 3) == b"abc"


def test_another_sessions_token_is_a_conflict(host: Host) -> None:
    host.put({b"k": b"abc"})
    (token,) = opened(host, b"k")
    stranger = host.open_session(b"x", b"1")
    assert read(host, token, 0, 1, stranger) is CONFLICT
    assert host.statuses(Kind.RELEASE, wire.Release([token]), session=stranger) == [CONFLICT]
    assert host.statuses(Kind.RELEASE, wire.Release([token + 7, token])) == [CONFLICT, OK]
    assert read(host, token, 0, 1) is CONFLICT
    assert host.statuses(Kind.RELEASE, wire.Release([token])) == [CONFLICT]


def test_open_reports_misses_and_its_limit(host: Host) -> None:
    host.put({b"k": b"abc"})
    body = answered(host.ask(Kind.OPEN, wire.Open([b"k", b"no"])), Kind.OPENED)
    assert (list(body.statuses), body.sizes, bool(body.tokens[1])) == ([OK, MISS], [3, 0], False)
    for _ in range(TOKENS_MAX // 64 - 1):
        opened(host, *[b"k"] * 64)
    opened(host, *[b"k"] * 63)
    assert len(host.session.tokens) == TOKENS_MAX
    why = refused(host, Kind.OPEN, wire.Open([b"k"]), fault=Fault.NOT_READY)
    assert f"{TOKENS_MAX} open objects" in why


def test_an_idle_read_token_expires_and_reads_renew_it(host: Host) -> None:
    host.put({b"k": b"abc", b"l": b"def"})
    used, idle = opened(host, b"k", b"l")
    host.now += 6 * S
    assert read(host, used, 0, 3) == b"abc"
    host.now += 5 * S
    host.sessions.reap(host.now)
    assert read(host, used, 0, 3) == b"abc"
    assert read(host, idle, 0, 3) is CONFLICT


# -- alloc, write, commit, abort


def allocated(host: Host, key: bytes, size: int, options: PutOptions = PLAIN) -> int:
    made = answered(host.ask(Kind.ALLOC, wire.Alloc([key], [size], options)), Kind.ALLOCATED)
    assert made.statuses == b""
    return int(made.ids[0])


def write(host: Host, id: int, offset: int, *frames: bytes) -> list[Status]:
    return host.statuses(Kind.WRITE, wire.Write(id, offset), frames)


def commit(host: Host, *ids: int) -> list[Status]:
    return host.statuses(Kind.COMMIT, wire.Commit(list(ids)))


def test_a_value_is_written_in_pieces_in_any_order_and_shows_at_the_commit(host: Host) -> None:
    host.put({b"k": b"before"})
    id = allocated(host, b"k", 10)
    assert write(host, id, 4, b"45", b"6789") == []
    assert write(host, id, 0, b"0123") == []
    assert host.get(b"k") == [b"before"]
    assert commit(host, id) == []
    assert host.get(b"k") == [b"0123456789"]


@pytest.mark.parametrize(
    "pieces",
    [
        [],
        [(0, 9)],
        [(1, 9)],
        [(0, 5), (0, 5)],
        [(0, 4), (5, 5)],
        [(0, 3), (0, 7), (2, 6)],
        [(0, 0), (9, 1)],
    ],
    ids=str,
)
def test_a_value_with_bytes_missing_cannot_be_committed(
    host: Host, pieces: list[tuple[int, int]]
) -> None:
    host.put({b"k": b"before"})
    id = allocated(host, b"k", 10)
    for start, length in pieces:
        assert write(host, id, start, b"x" * length) == []
    assert commit(host, id) == [Status.INVALID]
    assert host.get(b"k") == [b"before"]
    assert commit(host, id) == [CONFLICT]
    assert host.store.stats().allocated == 0


@pytest.mark.parametrize(
    "pieces",
    [[(0, 10)], [(0, 6), (3, 7)], [(8, 2), (0, 3), (4, 2), (2, 7)], [(0, 10), (0, 10)]],
    ids=str,
)
def test_overlapping_pieces_that_cover_the_value_are_enough(
    host: Host, pieces: list[tuple[int, int]]
) -> None:
    id = allocated(host, b"k", 10)
    for start, length in pieces:
        assert write(host, id, start, b"0123456789"[start : start + length]) == []
    assert commit(host, id) == []
    assert host.get(b"k") == [b"0123456789"]


def test_a_value_of_no_bytes_needs_no_write(host: Host) -> None:
    assert commit(host, allocated(host, b"k", 0)) == []
    assert host.get(b"k") == [b""]


def test_pieces_with_too_many_gaps_are_refused(host: Host) -> None:
    id = allocated(host, b"k", 4 * GAPS_MAX)
    for i in range(GAPS_MAX):
        assert write(host, id, 2 * i, b"x") == []
    assert f"{GAPS_MAX} separate pieces" in refused(
        host, Kind.WRITE, wire.Write(id, 3 * GAPS_MAX), [b"x"]
    )
    assert write(host, id, 0, bytes(4 * GAPS_MAX)) == []
    assert commit(host, id) == []


@pytest.mark.parametrize(
    ("offset", "frames"), [(0, [b"abc", b"d"]), (3, [b"x"]), (1 << 61, [b"x"])]
)
def test_writes_behind_the_end_are_refused_and_write_nothing(
    host: Host, offset: int, frames: list[bytes]
) -> None:
    id = allocated(host, b"k", 3)
    neighbour = allocated(host, b"l", 3)
    assert write(host, neighbour, 0, b"lll") == []
    assert "of a value of 3" in refused(host, Kind.WRITE, wire.Write(id, offset), frames)
    assert write(host, id, 0, b"kkk") == []
    assert commit(host, id, neighbour) == []
    assert host.get(b"k", b"l") == [b"kkk", b"lll"]


def test_ids_that_are_unknown_foreign_or_used_up_are_conflicts(host: Host) -> None:
    id = allocated(host, b"k", 3)
    stranger = host.open_session(b"x", b"1")
    for kind, body in (
        (Kind.WRITE, wire.Write(id, 0)),
        (Kind.COMMIT, wire.Commit([id])),
        (Kind.ABORT, wire.Abort([id])),
    ):
        assert host.statuses(kind, body, session=stranger) == [CONFLICT]
    assert write(host, id + 1, 0, b"abc") == [CONFLICT]
    assert write(host, id, 0, b"abc") == []
    assert commit(host, id, id, 99) == [OK, CONFLICT, CONFLICT]
    assert write(host, id, 0, b"xyz") == [CONFLICT]
    assert host.get(b"k") == [b"abc"]


def test_abort_frees_the_allocation(host: Host) -> None:
    used = host.store.stats().used_bytes
    id = allocated(host, b"k", 1000)
    assert host.statuses(Kind.ABORT, wire.Abort([id, id])) == [OK, CONFLICT]
    assert host.store.stats().used_bytes == used
    assert host.get(b"k") == [None]


def test_alloc_reports_why_there_is_nothing_to_fill(host: Host) -> None:
    host.put({b"once": b"1"}, ONCE)
    body = wire.Alloc([b"once", b"new"], [5, 5], ONCE)
    made = answered(host.ask(Kind.ALLOC, body), Kind.ALLOCATED)
    assert list(made.statuses) in ([], [OK, OK])
    assert made.ids[0] == 0  # it is there already, by contract with the same content
    assert made.ids[1] > 0
    absent = answered(host.ask(Kind.ALLOC, wire.Alloc([b"once"], [5], IF_ABSENT)), Kind.ALLOCATED)
    assert list(absent.statuses) == [Status.EXISTS]


def test_too_many_allocations_of_one_session_are_refused(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pkv.server.requests.allocations.ALLOCS_MAX", 3)
    answered(host.ask(Kind.ALLOC, wire.Alloc([b"a", b"b"], [1, 1], PLAIN)), Kind.ALLOCATED)
    body = wire.Alloc([b"c", b"d"], [1, 1], PLAIN)
    assert "more than 3 allocations" in refused(host, Kind.ALLOC, body, fault=Fault.NOT_READY)


@pytest.mark.parametrize("fate", ["moving", "gone", "fenced", "gone and back"])
def test_a_commit_is_refused_once_the_bucket_may_not_be_served(host: Host, fate: str) -> None:
    key = host.keys_in(2, 1)[0]
    id = allocated(host, key, 3)
    assert write(host, id, 0, b"abc") == []
    replicas = host.replicas
    if fate == "fenced":
        host.fenced = True
    elif fate == "moving":
        replicas.served.discard(2)
        replicas.waiting.add(2)
    else:
        host.store.drop_bucket(2)
        replicas.served.discard(2)
    if fate == "gone and back":
        host.store.open_bucket(2)
        replicas.served.add(2)
    expected = {
        "moving": Status.MOVING,
        "gone": Status.NOT_PRIMARY,
        "fenced": Status.STALLED,
        "gone and back": CONFLICT,
    }
    assert commit(host, id) == [expected[fate]]
    assert host.store.stats().allocated == 0
    host.fenced = False
    replicas.served.add(2)
    if 2 in host.store.buckets:
        assert host.get(key) == [None]


def test_an_allocation_whose_bucket_is_gone_takes_no_more_bytes(host: Host) -> None:
    key = host.keys_in(2, 1)[0]
    id = allocated(host, key, 3)
    host.store.drop_bucket(2)
    assert write(host, id, 0, b"abc") == [CONFLICT]


def test_an_idle_allocation_expires_and_writes_renew_it(host: Host) -> None:
    used, idle = allocated(host, b"a", 2), allocated(host, b"b", 2)
    host.now += 6 * S
    assert write(host, used, 0, b"a") == []
    host.now += 5 * S
    host.sessions.reap(host.now)
    assert host.store.stats().allocated == 1
    assert write(host, used, 1, b"a") == []
    assert write(host, idle, 0, b"bb") == [CONFLICT]
    assert commit(host, used, idle) == [OK, CONFLICT]


# -- repeated writes


def test_a_retried_write_gets_its_cached_response_and_is_not_run_again(host: Host) -> None:
    body = wire.Put([b"k"], [1], IF_ABSENT)
    first = host.ask(Kind.PUT, body, [b"1"], request=5)
    host.statuses(Kind.DELETE, wire.Delete([b"k"]))
    assert host.ask(Kind.PUT, body, [b"1"], request=5) == first
    assert host.get(b"k") == [None]


def test_the_response_to_each_kind_of_write_is_cached(host: Host) -> None:
    host.put({b"k": b"1"})
    bodies: dict[Kind, Any] = {
        **{kind: make([b"k"]) for kind, make in KEYED.items() if kind in wire.MUTATING},
        Kind.DELETE_RANGE: wire.DeleteRange([0, 1, 2, 3], b"k", 10),
        Kind.PRUNE_DELETE: wire.PruneDelete(b"k"),
        Kind.COMMIT: wire.Commit([1]),
    }
    assert bodies.keys() == wire.MUTATING - {Kind.FILLED}, "for that see test_reservations"
    frames = {Kind.PUT: [b"abc"]}
    for request, (kind, body) in enumerate(bodies.items(), 100):
        first = host.ask(kind, body, frames.get(kind, ()), request=request)
        assert host.ask(kind, body, frames.get(kind, ()), request=request) == first


def test_no_kind_of_write_is_run_once_it_was_cancelled(host: Host) -> None:
    host.put({b"k": b"1"})
    host.session.cancel(range(50, 60))
    bodies: dict[Kind, Any] = {
        **{kind: make([b"k"]) for kind, make in KEYED.items() if kind in wire.MUTATING},
        Kind.DELETE_RANGE: wire.DeleteRange([0, 1, 2, 3], b"k", 10),
        Kind.PRUNE_DELETE: wire.PruneDelete(b"k"),
        Kind.COMMIT: wire.Commit([1]),
    }
    for request, (write, body) in enumerate(bodies.items(), 51):
        error = answered(host.ask(write, body, [b"abc"], request=request), Kind.ERROR)
        assert error.fault == Fault.FORGOTTEN
    assert host.get(b"k") == [b"1"]


def test_a_refused_request_is_not_remembered(host: Host) -> None:
    answered(host.ask(Kind.PUT, wire.Put([b"k"], [1, 1], PLAIN), request=5), Kind.ERROR)
    assert host.ask(Kind.PUT, wire.Put([b"k"], [1], PLAIN), [b"x"], request=5)[0] != Kind.ERROR
    assert host.get(b"k") == [b"x"]


def test_reads_are_not_remembered(host: Host) -> None:
    host.ask(Kind.GET, wire.Get([b"k"]), request=5)
    assert host.session.claim(5) is None


def test_the_response_cache_is_bounded_and_an_older_retry_is_rejected(host: Host) -> None:
    host.put({b"k": b"1"})
    for i in range(101, 110):
        host.ask(Kind.DELETE, wire.Delete([b"%d" % i]), request=i)
    assert host.session.claim(102)[0] == Kind.STATUSES
    bodies = {
        Kind.DELETE: wire.Delete([b"k"]),
        Kind.DELETE_RANGE: wire.DeleteRange([0, 1, 2, 3], b"", 9),
        Kind.COMMIT: wire.Commit([1]),
    }
    for kind, body in bodies.items():
        error = answered(host.ask(kind, body, request=101), Kind.ERROR)
        assert error.fault == Fault.FORGOTTEN
    assert host.get(b"k") == [b"1"]


def test_cached_responses_are_per_session(host: Host) -> None:
    other = host.open_session(b"c", b"2")
    host.ask(Kind.PUT, wire.Put([b"a"], [1], PLAIN), [b"1"], request=5)
    host.ask(Kind.PUT, wire.Put([b"b"], [1], PLAIN), [b"2"], session=other, request=5)
    assert host.get(b"a", b"b") == [b"1", b"2"]


# -- ranges


def page(
    host: Host, buckets: list[int], after: bytes = b"", prefix: bytes = b"", limit: int = 8
) -> wire.Page:
    body = wire.Scan(buckets, after, prefix, limit)
    result: wire.Page = answered(host.ask(Kind.SCAN, body), Kind.PAGE)
    return result


def scanned(host: Host, buckets: list[int], prefix: bytes, limit: int) -> list[bytes]:
    """All keys, page by page, as a client would ask for them."""
    keys: list[bytes] = []
    after = b""
    while buckets:
        got = page(host, buckets, after, prefix, limit)
        assert got.status == OK
        assert len(got.keys) <= limit
        assert got.keys or got.finished
        keys += got.keys
        buckets = buckets[got.finished :]
        after = got.keys[-1] if got.keys and not (got.finished and not got.keys) else b""
        if got.finished and got.keys and ring.bucket_of(got.keys[-1], 4) not in buckets[:1]:
            after = b""
    return keys


@pytest.mark.parametrize("limit", [1, 2, 3, 7, 8])
def test_pages_give_each_key_once_in_order_of_bucket_and_key(host: Host, limit: int) -> None:
    names = [b"%03d" % i for i in range(40)]
    host.put({name: name for name in names})
    host.put({b"other": b""})
    order = [0, 1, 3, 2]
    expected = sorted(names, key=lambda k: (order.index(ring.bucket_of(k, 4)), k))
    assert scanned(host, order, b"0", limit) == expected


def test_a_page_has_sizes_and_no_more_than_the_node_allows(host: Host) -> None:
    keys = host.keys_in(1, LIMITS.scan_keys_max + 1)
    host.put({key: b"x" * i for i, key in enumerate(keys)})
    got = page(host, [1], limit=60000)
    assert (got.keys, got.finished) == (sorted(keys)[:8], 0)
    assert got.sizes == [keys.index(key) for key in got.keys]
    rest = page(host, [1], after=got.keys[-1])
    assert (rest.keys, rest.finished) == (sorted(keys)[8:], 1)


def test_the_scan_cursor_applies_only_to_the_first_bucket(host: Host) -> None:
    low, high = sorted(host.keys_in(0, 2))
    others = sorted(host.keys_in(1, 2))
    host.put(dict.fromkeys([low, high, *others], b""))
    assert page(host, [0, 1], after=low).keys == [high, *others]
    assert page(host, [0, 1], after=b"zzzz").keys == others


def test_a_scan_stops_at_a_bucket_that_may_not_be_served_and_says_why(host: Host) -> None:
    keys = [host.keys_in(bucket, 1)[0] for bucket in range(4)]
    host.put(dict.fromkeys(keys, b""))
    host.replicas.served -= {2, 3}
    host.replicas.waiting.add(2)
    got = page(host, [0, 1, 2, 3])
    assert (got.keys, got.finished, got.status) == (keys[:2], 2, Status.MOVING)
    assert page(host, [3, 0]).status == Status.NOT_PRIMARY
    host.fenced = True
    got = page(host, [0])
    assert (got.keys, got.finished, got.status) == ([], 0, Status.STALLED)


def delete_range(host: Host, buckets: list[int], prefix: bytes, limit: int = 8) -> wire.Deleted:
    body = wire.DeleteRange(buckets, prefix, limit)
    result: wire.Deleted = answered(host.ask(Kind.DELETE_RANGE, body), Kind.DELETED)
    return result


def test_delete_range_goes_on_bucket_by_bucket_within_its_limit(host: Host) -> None:
    names = [b"a%02d" % i for i in range(20)]
    host.put(dict.fromkeys([*names, b"b"], b""))
    buckets, count = [0, 1, 2, 3], 0
    while buckets:
        got = delete_range(host, buckets, b"a", 3)
        assert (got.count <= 3, got.status) == (True, OK)
        assert got.count or got.finished
        count += got.count
        buckets = buckets[got.finished :]
    assert count == 20
    assert host.get(*names, b"b") == [None] * 20 + [b""]


def test_delete_range_stops_at_a_bucket_that_may_not_be_served(host: Host) -> None:
    keys = [host.keys_in(bucket, 1)[0] for bucket in range(4)]
    host.put(dict.fromkeys(keys, b""))
    host.replicas.served -= {1}
    got = delete_range(host, [0, 1, 2], b"")
    assert (got.count, got.finished, got.status) == (1, 1, Status.NOT_PRIMARY)
    host.fenced = True
    got = delete_range(host, [2], b"")
    assert (got.count, got.finished, got.status) == (0, 0, Status.STALLED)
    host.fenced = False
    host.replicas.served |= {1}
    assert host.get(*keys) == [None, b"", b"", b""]


# -- pins and expiry


def pin(host: Host, *keys: bytes, ms: int = 1000, session: Session | None = None) -> list[Status]:
    return host.statuses(Kind.PIN, wire.Pin(list(keys), ms), session=session)


def unpin(host: Host, *keys: bytes, session: Session | None = None) -> list[Status]:
    return host.statuses(Kind.UNPIN, wire.Unpin(list(keys)), session=session)


def pins_of(host: Host, key: bytes) -> int:
    item = host.store.find(ring.bucket_of(key, Host.BUCKETS), key, host.now)
    assert item is not None
    return len(host.sessions.pins) if item.flags & CLIENT_PIN else 0


def test_a_pin_holds_until_its_time_and_prolonging_never_shortens_it(host: Host) -> None:
    host.put({b"k": b"1"})
    assert pin(host, b"k", b"no", ms=1000) == [OK, MISS]
    host.now += 500 * MS
    assert pin(host, b"k", ms=1000) == []
    assert pin(host, b"k", ms=1) == []
    assert (pins_of(host, b"k"), len(host.sessions.pins)) == (1, 1)
    host.sessions.reap(1 + 1400 * MS)
    assert pins_of(host, b"k") == 1
    host.sessions.reap(1 + 1500 * MS)
    assert (pins_of(host, b"k"), len(host.sessions.pins)) == (0, 0)


def test_pins_are_of_the_client_not_of_its_session_and_outlive_it(host: Host) -> None:
    host.put({b"k": b"1"})
    same, other = host.open_session(b"c", b"2"), host.open_session(b"d", b"1")
    pin(host, b"k")
    pin(host, b"k", session=same)
    assert pins_of(host, b"k") == 1
    pin(host, b"k", session=other)
    assert pins_of(host, b"k") == 2
    host.sessions.end(host.session)
    host.sessions.end(same)
    assert pins_of(host, b"k") == 2
    assert unpin(host, b"k", session=other) == []
    assert pins_of(host, b"k") == 1
    host.sessions.reap(host.now + 1001 * MS)
    assert pins_of(host, b"k") == 0


def test_unpin_ends_the_clients_pin_and_the_objects_own(host: Host) -> None:
    host.put({b"hard": b"1"}, HARD)
    host.put({b"soft": b"2"}, SOFT)
    pin(host, b"hard", b"soft")
    assert unpin(host, b"hard", b"soft", b"no") == [OK, OK, MISS]
    assert host.store.stats().hard_pinned == 0
    assert len(host.sessions.pins) == 0


def test_the_quota_of_pinned_bytes_refuses_a_pin(host: Host) -> None:
    host.put({b"a": bytes(MIB), b"b": bytes(MIB - 64)})
    assert pin(host, b"a", b"b") == [OK, Status.QUOTA]
    assert pin(host, b"a") == []
    unpin(host, b"a")
    assert pin(host, b"b") == []


def test_a_pin_ends_with_its_object_and_the_next_one_is_pinned_anew(host: Host) -> None:
    host.put({b"k": b"1"})
    pin(host, b"k", ms=1000)
    host.put({b"k": b"2"})
    assert pins_of(host, b"k") == 0
    assert host.store.stats().hard_pinned == 0
    assert pin(host, b"k", ms=10) == []
    assert (pins_of(host, b"k"), len(host.sessions.pins)) == (1, 1)
    host.sessions.reap(host.now + 11 * MS)
    assert pins_of(host, b"k") == 0
    host.sessions.reap(host.now + 1001 * MS)


def test_pins_of_objects_that_left_do_not_pile_up(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host.sessions.pins, "_sweep_at", 10)
    monkeypatch.setattr("p2pkv.store.pins.PINS_SLACK", 10)
    host.put({b"stays": b""})
    pin(host, b"stays", ms=1 << 50)
    for i in range(100):
        host.put({b"%d" % i: b""})
        assert pin(host, b"%d" % i, ms=1 << 50) == []
        host.statuses(Kind.DELETE, wire.Delete([b"%d" % i]))
    assert len(host.sessions.pins) <= 15
    assert pins_of(host, b"stays")


def test_expire_counts_from_now_and_zero_means_for_ever(host: Host) -> None:
    host.put({b"a": b"1", b"b": b"2"})
    assert host.statuses(Kind.EXPIRE, wire.Expire([b"a", b"b", b"no"], 10)) == [OK, OK, MISS]
    assert host.statuses(Kind.EXPIRE, wire.Expire([b"b"], 0)) == []
    host.now += 10 * MS
    assert host.get(b"a", b"b") == [None, b"2"]


def test_an_exception_in_a_handler_propagates(host: Host) -> None:
    def fails(*_: Any) -> Any:
        raise OSError("broken")

    handlers = Handlers(
        host.journal,
        host.sessions,
        LIMITS,
        4,
        lambda now: True,
        {Kind.ROUTES: fails},
    )
    with pytest.raises(OSError, match="broken"):
        handlers.handle(host.session, Kind.ROUTES, 1, wire.Routes(0), (), 1)


# -- for clients that have mapped the arena


def test_a_locating_get_returns_offsets_for_large_values_and_sends_small_ones_inline(
    host: Host,
) -> None:
    large = bytes(range(256)) * (LOCATE_MIN // 256)
    host.put({b"small": b"s" * (LOCATE_MIN - 1), b"large": large, b"huge": bytes(2 * MIB)})
    host.put({b"once": large}, ONCE)
    keys = [b"small", b"large", b"none", b"huge", b"once"]
    response = host.ask(Kind.GET, wire.Get(keys, True, True))
    body = answered(response, Kind.VALUES)
    assert list(body.statuses) == [OK, OK, MISS, OK, OK]
    assert body.sizes == [LOCATE_MIN - 1, LOCATE_MIN, 0, 2 * MIB, LOCATE_MIN]
    assert body.once == b"\0\0\0\0\1"
    assert [bool(o) for o in body.offsets] == [False, True, False, True, True]
    for i in (1, 3, 4):
        header = read_header(host.store.arena.view, body.offsets[i])
        assert header is not None
        assert (header.size, header.version) == (body.sizes[i], body.versions[i])
    at = body.offsets[1]
    assert bytes(host.store.arena.view[at : at + LOCATE_MIN]) == large
    assert b"".join(flat(response[2])) == b"s" * (LOCATE_MIN - 1)


def test_a_locating_get_reports_statuses_only_if_some_key_is_rejected(
    mixed: Mixed,
) -> None:
    host = mixed.host
    host.put({mixed.keys[0]: bytes(LOCATE_MIN), mixed.keys[3]: bytes(LOCATE_MIN)})
    body = answered(host.ask(Kind.GET, wire.Get(mixed.keys, False, True)), Kind.VALUES)
    assert list(body.statuses) == MIXED_STATUSES
    body = answered(host.ask(Kind.GET, wire.Get(mixed.keys[::3], False, True)), Kind.VALUES)
    assert (body.statuses, body.once, all(body.offsets)) == (b"", b"", True)


def test_memory_is_shared_over_data_connections_only(host: Host) -> None:
    message = refused(host, Kind.ALLOC, wire.Alloc([b"k"], [10], PLAIN, True))
    assert "data connections only" in message


def test_an_unshared_allocation_cannot_be_declared_filled(host: Host) -> None:
    host.session.shared = Shared()
    id = allocated(host, b"k", 3)
    assert host.statuses(Kind.COMMIT, wire.Commit([id], True)) == [Status.INVALID]


# -- clients on other hosts


@pytest.mark.parametrize("hold", [False, True])
def test_a_get_that_requests_a_hold_gets_no_offsets(host: Host, hold: bool) -> None:
    host.put({b"a": bytes(LOCATE_MIN)})
    body = answered(host.ask(Kind.GET, wire.Get([b"a"], locate=True, hold=hold)), Kind.VALUES)
    assert any(body.offsets) != hold
    assert not host.session.tokens


def test_an_allocation_for_an_rdma_writer_must_be_shared(host: Host) -> None:
    host.session.shared = Shared()
    assert "must be shared" in refused(
        host, Kind.ALLOC, wire.Alloc([b"k"], [1], PLAIN, False, True)
    )


# --- a host with less memory than the node was promised


@pytest.fixture
def short_host(monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    """It has 4 of 64 MiB."""
    left = [float(STEP_BYTES)]

    def headroom() -> float:
        return left.pop() if left else 0.0

    monkeypatch.setattr(prefaulting, "headroom", headroom)
    with Arena.create(64 * MIB, "short") as arena:
        yield Host(arena)


def test_an_alloc_batch_larger_than_the_available_memory_completes_through_retries(
    short_host: Host,
) -> None:
    """Clients go by the whole arena, so a batch may be more than there is."""
    host, left = short_host, [b"%d" % i for i in range(12)]
    for _ in range(12):
        body = wire.Alloc(left, [900_000] * len(left), PLAIN)
        made = answered(host.ask(Kind.ALLOC, body), Kind.ALLOCATED)
        statuses = made.statuses or bytes(len(left))
        assert set(statuses) <= {Status.OK, Status.STALLED}
        ids = [id for id in made.ids if id]
        assert ids, "each time some can go on"
        for id in ids:
            host.ask(Kind.WRITE, wire.Write(id, 0), [bytes(900_000)])
        assert not any(host.statuses(Kind.COMMIT, wire.Commit(ids)))
        left = [key for key, status in zip(left, statuses, strict=True) if status]
        if not left:
            break
    assert not left
    larger = wire.Alloc([b"larger"], [4 * MIB], PLAIN)
    made = answered(host.ask(Kind.ALLOC, larger), Kind.ALLOCATED)
    assert list(made.statuses) == [Status.OUT_OF_MEMORY]


def test_a_batch_larger_than_the_memory_evicts_its_own_beginning(short_host: Host) -> None:
    keys = [b"%d" % i for i in range(12)]
    short_host.put(dict.fromkeys(keys, bytes(900_000)))
    assert [key for key in keys if short_host.find(key)] == keys[-4:]


def test_a_replicated_batch_stalls_the_values_that_do_not_fit_until_they_are_resent(
    short_host: Host,
) -> None:
    host, keys = short_host, short_host.keys_in(1, 6)
    host.share(1)
    host.now = S
    for part, statuses in (keys, [OK] * 4 + [Status.STALLED] * 2), (keys[4:], []):
        put = wire.Put(part, [900_000] * len(part), PLAIN)
        waiting = host.ask(Kind.PUT, put, [bytes(sum(put.sizes))])
        host.acknowledge(S)
        assert list(waiting.response[1].statuses) == statuses


def test_the_quota_of_held_memory_follows_the_available_memory(short_host: Host) -> None:
    host, keys = short_host, [b"%d" % i for i in range(6)]
    host.put(dict.fromkeys(keys, bytes(900_000)))
    shared = host.session.shared = Shared()
    opened = answered(host.ask(Kind.OPEN, wire.Open(keys[-2:], view=True)), Kind.OPENED)
    assert list(opened.statuses) == [OK, Status.QUOTA]
    host.handlers.sharing.quarantine.add(list(shared.values()), proven=True)
    assert host.handlers.sharing.quarantine.full


def test_an_alloc_gets_not_ready_while_pages_are_being_allocated() -> None:
    """The event loop does not stand still for it."""
    with Arena.create(144 * MIB, "taking") as arena:
        host = Host(arena, limits=Limits(value_bytes_max=144 * MIB))
        body = wire.Alloc([b"huge"], [140 * MIB], PLAIN)
        said = answered(host.ask(Kind.ALLOC, body), Kind.ERROR)
        assert said.fault == Fault.NOT_READY
        wait_for(lambda: host.ask(Kind.ALLOC, body)[0] == Kind.ALLOCATED, "there is room")


def test_an_rdma_allocation_is_rejected_without_ucx(host: Host) -> None:
    """Else it would wait in quarantine, for nothing, until the node ends."""
    host.handlers = Handlers(
        host.journal, host.sessions, LIMITS, 4, lambda now: True, {}, one_sided=False
    )
    host.session.shared = Shared()
    body = wire.Alloc([b"k"], [MIB], PLAIN, True, True)
    assert "no UCX" in refused(host, Kind.ALLOC, body)


# -- messages that no sane peer sends


def test_releasing_a_view_twice_leaks_nothing(host: Host) -> None:
    host.put({b"a": b"1", b"b": b"2"})
    host.session.shared = Shared()
    opened = answered(host.ask(Kind.OPEN, wire.Open([b"a", b"b"], view=True)), Kind.OPENED)
    assert host.statuses(Kind.RELEASE, wire.Release([*opened.tokens] * 2)) == []
    assert not host.session.shared
    host.statuses(Kind.DELETE, wire.Delete([b"a", b"b"]))
    assert host.store.stats().retiring == 0


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (Kind.SCAN, wire.Scan([1, 0, 1], b"", b"", 9)),
        (Kind.DELETE_RANGE, wire.DeleteRange([1, 0, 1], b"", 9)),
    ],
)
def test_a_range_request_with_a_duplicate_bucket_is_rejected(
    host: Host, kind: Kind, body: Any
) -> None:
    host.put({b"%d" % i: b"" for i in range(9)})
    assert "more than once" in refused(host, kind, body)


@pytest.mark.parametrize("kind", [Kind.SCAN, Kind.DELETE_RANGE])
def test_a_range_request_over_many_buckets_is_processed_in_chunks(
    host: Host, monkeypatch: pytest.MonkeyPatch, kind: Kind
) -> None:
    monkeypatch.setattr("p2pkv.server.requests.ranges.BUCKETS_PER_CHUNK", 3)
    host.put({b"%d" % i: b"" for i in range(9)})
    left, rounds = [3, 0, 2, 1], []
    while left:
        body = (
            wire.Scan(left, b"", b"", 99) if kind == Kind.SCAN else wire.DeleteRange(left, b"", 99)
        )
        answer = host.ask(kind, body)[1]
        assert answer.status == OK
        rounds.append(answer.finished)
        left = left[answer.finished :]
    assert rounds == [3, 1]


async def test_a_large_bucket_is_sorted_incrementally_and_never_within_a_page(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pkv.server.requests.ranges.KEYS_PER_CHUNK", 2)
    monkeypatch.setattr("p2pkv.store.store.SORT_STEPS", 2)
    keys = host.keys_in(0, 7)
    host.put(dict.fromkeys(keys, b""))
    host.put(dict.fromkeys(host.keys_in(1, 3), b""))
    waiting = host.ask(Kind.SCAN, wire.Scan([0, 1], b"", b"", 99))
    for _ in range(3):
        assert waiting.response is None
        await asyncio.sleep(0)
    assert waiting.response[1] == wire.Page(sorted(keys), [0] * 7, 1, OK)


@pytest.mark.parametrize("options", [PutOptions(write_once=True), PutOptions(if_absent=True)])
@pytest.mark.parametrize("by_range", [False, True])
def test_a_conditional_put_ignores_a_value_whose_delete_is_in_flight(
    host: Host, options: PutOptions, by_range: bool
) -> None:
    """Its client may have given up waiting for that delete."""
    [key] = host.keys_in(0, 1)
    host.put({key: b"v"}, options)
    host.share(0)
    if by_range:
        host.ask(Kind.DELETE_RANGE, wire.DeleteRange(buckets=[0], prefix=key, limit=8))
    else:
        host.ask(Kind.DELETE, wire.Delete([key]))
    host.ask(Kind.PUT, wire.Put([key], [1], options), [b"v"])
    host.acknowledge()
    assert host.get(key) == [b"v"]
    host.ask(Kind.PUT, wire.Put([key], [1], options), [b"v"])
    assert host.store.stats().counters.aborts == 0, "now it is refused before room is made"
