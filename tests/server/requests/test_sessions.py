from __future__ import annotations

import random
from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from nodeside import MIB, MS, B, S, holds_of, leaked_bytes, make_store, stored
from seeds import amount

from p2pkv.protocol.wire import CANCELS_MAX, Kind, Status, Statuses
from p2pkv.server.requests.sessions import CANCELLED, FORGOTTEN, Allocation, Session, Sessions
from p2pkv.store.arena import Arena
from p2pkv.store.objects import CLIENT_PIN, Object
from p2pkv.store.pins import KeyPins
from p2pkv.store.store import Store


@pytest.fixture
def store() -> Iterator[Store]:
    arena = Arena.create(MIB, "sessions")
    store = make_store(arena, [0])
    yield store
    store.validate()
    arena.close()


@pytest.fixture
def sessions(store: Store) -> Sessions:
    return Sessions(
        store, ttl_ns=30 * S, alloc_ns=10 * S, read_ns=10 * S, sessions_max=2, answers_max=3
    )


def begun(sessions: Sessions, id: bytes, now: int = 1) -> Session:
    session = sessions.begin(id, None, now)
    assert session is not None
    return session


def told(session: Session, *requests: int) -> list[object]:
    """What each would be answered without being run."""
    answers = []
    for request in requests:
        answers.append(session.claim(request))
        if answers[-1] is None:
            session.disclaim(request)
    return answers


def allocation(store: Store, key: bytes, size: int = 10) -> Object:
    (item,) = store.allocate_batch([0], [key], [size], 1)
    assert isinstance(item, Object)
    return item


def test_cancelling_affects_only_writes_without_a_cached_response(sessions: Sessions) -> None:
    session = begun(sessions, b"one")
    done = (Kind.STATUSES, Statuses(b""), ())
    session.remember(1, done)
    sessions.cancel(b"one", [1, 2], 1)
    assert told(session, 1, 2, 3) == [done, CANCELLED, None]


def test_cancellations_evict_no_cached_responses(sessions: Sessions) -> None:
    """Others of the session are still under way, and may be repeated."""
    session = begun(sessions, b"one")
    done = (Kind.STATUSES, Statuses(b""), ())
    session.remember(1, done)
    sessions.cancel(b"one", range(3, 100), 1)
    assert told(session, 1, 2) == [done, None], "the second write may still come"
    for number in (100, 101):  # answers_max is 3
        session.remember(number, done)
    assert told(session, 1) == [done]
    session.remember(102, done)
    assert told(session, 1, 3) == [FORGOTTEN, CANCELLED]
    session.remember(103, done)
    assert told(session, 2, 3, 100, 101) == [FORGOTTEN] * 3 + [done]


def test_cancelled_writes_are_never_run_however_many_there_are(sessions: Sessions) -> None:
    session = begun(sessions, b"one")
    for first in range(1, 10 * CANCELS_MAX, CANCELS_MAX):
        sessions.cancel(b"one", range(first, first + CANCELS_MAX), 1)
    last = first + CANCELS_MAX
    kept = [FORGOTTEN] * (first - 1) + [CANCELLED] * CANCELS_MAX
    assert told(session, *range(1, last + 1)) == [*kept, None]


def test_writes_may_be_cancelled_before_their_session_begins(sessions: Sessions) -> None:
    """Its greeting waits in the socket of a node that was paused, and the writes behind it."""
    sessions.cancel(b"one", [1], 1)
    sessions.cancel(b"one", [2, 3], 1)
    assert sessions.get(b"one") is None
    session = sessions.begin(b"one", None, 2, used=1)
    assert session is not None
    assert told(session, 1, 2, 3, 4) == [FORGOTTEN, CANCELLED, CANCELLED, None]


def test_cancellations_before_a_session_begins_accumulate(sessions: Sessions) -> None:
    for number in 1, 2:
        sessions.cancel(b"one", [number], 1)
    assert told(begun(sessions, b"one", 2), 1, 2) == [CANCELLED] * 2


def test_cancellations_for_sessions_that_never_begin_are_bounded(sessions: Sessions) -> None:
    for i in range(5):  # sessions_max is 2
        sessions.cancel(b"%d" % i, range(1, CANCELS_MAX + 3), now=i)
    assert told(begun(sessions, b"2", 5), 3) == [None]
    assert told(begun(sessions, b"4", 5), 2, 3, CANCELS_MAX + 2) == [None, CANCELLED, CANCELLED]
    sessions.reap(3 + 31 * S)
    assert told(begun(sessions, b"3", 4 + 31 * S), 3) == [None]


def test_a_known_id_resumes_its_session(sessions: Sessions) -> None:
    session = begun(sessions, b"one")
    assert sessions.begin(b"one", B, 5) is session
    assert (session.member, session.last_seen, len(sessions)) == (B, 5, 1)
    assert sessions.get(b"one") is session
    assert sessions.get(b"two") is None


def test_one_session_over_the_limit_is_refused_until_another_falls_silent(
    sessions: Sessions,
) -> None:
    begun(sessions, b"one", now=1)
    begun(sessions, b"two", now=20 * S)
    assert sessions.begin(b"three", None, 30 * S) is None
    assert sessions.begin(b"two", None, 31 * S) is not None
    third = sessions.begin(b"three", None, 31 * S)
    assert third is not None
    assert sorted(s.id for s in sessions) == [b"three", b"two"]
    assert sessions.reaped == 1


def test_an_idle_session_expires_and_releases_its_tokens_and_allocations(
    store: Store, sessions: Sessions
) -> None:
    silent, other = begun(sessions, b"silent"), begun(sessions, b"other", now=20 * S)
    read = stored(store, b"read")
    sessions.open(silent, [read], 1)
    sessions.open(other, [read], 25 * S)
    sessions.allocate(silent, [allocation(store, b"a")], 1)
    sessions.reap(30 * S + 2)
    assert (holds_of(store, read), store.stats().allocated) == (1, 0)
    assert [s.id for s in sessions] == [b"other"]
    assert not silent.tokens
    assert not silent.allocations


def test_ending_all_sessions_leaks_nothing(store: Store, sessions: Sessions) -> None:
    for name in (b"one", b"two"):
        session = begun(sessions, name)
        item = stored(store, name)
        sessions.open(session, [item], 1)
        sessions.allocate(session, [allocation(store, b"a" + name)], 1)
        assert sessions.pins.pin(name, item, 99 * S) is Status.OK
    for session in list(sessions):
        sessions.end(session)
    sessions.pins.reap(100 * S)
    stats = store.stats()
    assert (len(sessions), len(sessions.pins)) == (0, 0)
    assert (stats.allocated, stats.hard_pinned) == (0, 0)
    assert leaked_bytes(store) == 0


def test_ids_are_never_used_twice(store: Store, sessions: Sessions) -> None:
    session = begun(sessions, b"one")
    items = [stored(store, b"%d" % i) for i in range(3)]
    first = sessions.open(session, items, 1)
    sessions.release(session, first)
    second = sessions.allocate(session, [allocation(store, b"a")], 1)
    assert len({*first, *second}) == 4
    sessions.end(session)


def test_the_owner_of_a_session_is_the_prefix_of_its_id(sessions: Sessions) -> None:
    assert begun(sessions, b"123456789abcdefg").owner == b"123456789"


def test_requests_up_to_the_highest_evicted_response_are_reported_as_forgotten(
    sessions: Sessions,
) -> None:
    session = begun(sessions, b"s")
    answers = {i: (Kind.STATUSES, Statuses(bytes([i])), ()) for i in (4, 2, 7, 5, 9)}
    for request, answer in answers.items():
        session.remember(request, answer)
    assert told(session, 7, 5, 9) == [answers[i] for i in (7, 5, 9)]
    assert told(session, 2, 3, 4, 6) == [FORGOTTEN] * 3 + [None]


@settings(max_examples=amount(60, 200))
@given(
    size=st.integers(0, 40),
    pieces=st.lists(st.tuples(st.integers(0, 39), st.integers(1, 20)), max_size=12),
)
def test_an_allocation_is_complete_when_every_byte_was_written(
    size: int, pieces: list[tuple[int, int]]
) -> None:
    made = Allocation(Object(b"k", 0, 1, 64, size, *[0] * 6), 0)
    written: set[int] = set()
    for start, length in pieces:
        end = min(start + length, size)
        if start < end:
            made.wrote(start, end)
            written.update(range(start, end))
        assert made.complete == (len(written) == size)
        assert written == {i for a, b in made.pieces for i in range(a, b)}
        assert all(x[1] < y[0] for x, y in zip(made.pieces, made.pieces[1:], strict=False))


@pytest.mark.parametrize("seed", range(20))
def test_pins_match_a_model_under_random_pins_unpins_and_expiry(store: Store, seed: int) -> None:
    """Against a table of (client, key) -> time; objects come and go meanwhile."""
    random_ = random.Random(seed)
    print("seed", seed)
    pins = KeyPins(store)
    expected: dict[tuple[bytes, bytes], tuple[Object, int]] = {}
    now = 1
    keys = [b"%d" % i for i in range(4)]
    for key in keys:
        stored(store, key)
    for _ in range(300):
        owner, key = random_.choice([b"x", b"y"]), random_.choice(keys)
        item = store.find(0, key, now)
        assert item is not None
        match random_.randrange(4):
            case 0:
                until = now + random_.randrange(1, 30) * MS
                assert pins.pin(owner, item, until) is Status.OK
                held = expected.get((owner, key))
                known = held[1] if held and held[0].ref == item.ref else 0
                expected[owner, key] = (item, max(until, known))
            case 1:
                pins.unpin(owner, key)
                expected.pop((owner, key), None)
            case 2:
                now += random_.randrange(10) * MS
                pins.reap(now)
                expected = {p: (o, t) for p, (o, t) in expected.items() if t > now}
            case 3:
                stored(store, key)
        live = {
            (p, o.version) for p, (o, _) in expected.items() if store.find(0, o.key, 1).ref == o.ref
        }
        for name in keys:
            there = store.find(0, name, 1)
            assert there is not None
            holders = sum(1 for (_, k), v in live if k == name and v == there.version)
            assert bool(there.flags & CLIENT_PIN) == bool(holders)
        assert len(live) <= len(pins) <= len(expected)
    pins.reap(1 << 62)
    assert (len(pins), store.stats().hard_pinned) == (0, 0)


def test_the_oldest_disconnected_session_is_evicted_at_the_limit(sessions: Sessions) -> None:
    a, b, c, d = (bytes([n]) * 16 for n in b"abcd")
    sessions.connected = lambda: {c}
    begun(sessions, a, now=2)
    begun(sessions, b, now=1)
    begun(sessions, c, now=3)
    assert {session.id for session in sessions} == {a, c}
    sessions.cancel(a, [7], 4)  # Without its session, this write could still run.
    assert sessions.begin(d, None, 5) is None
