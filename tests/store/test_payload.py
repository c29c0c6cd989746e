from __future__ import annotations

from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from nodeside import KIB, MIB, flat, holds_of, leaked_bytes, make_store, stored
from seeds import amount

from p2pkv.protocol.buffers import ArenaRun
from p2pkv.protocol.payloads import packed
from p2pkv.store import payload
from p2pkv.store.arena import Arena
from p2pkv.store.objects import Object
from p2pkv.store.payload import Span, payload_of
from p2pkv.store.store import Store


@pytest.fixture
def store() -> Iterator[Store]:
    arena = Arena.create(4 * MIB, "payload")
    store = make_store(arena, [0])
    yield store
    store.validate()
    assert leaked_bytes(store) == 0
    store.close()
    arena.close()


def put(store: Store, values: list[bytes]) -> list[Object]:
    """Values that lie one after the other."""
    return [stored(store, b"%d" % i, value) for i, value in enumerate(values)]


def whole(store: Store, items: list[Object], join_max: int = KIB) -> list[bytes | ArenaRun]:
    return payload_of(store, [Span(item, 0, item.size) for item in items], join_max)


def test_small_values_are_joined_and_large_ones_sent_zero_copy_in_order(store: Store) -> None:
    values = [b"a" * 10, b"", b"b" * 1023, b"c" * 1024, b"d" * 300_000, b"e"]
    items = put(store, values)
    frames = whole(store, items)
    assert [type(frame) for frame in frames] == [bytes, ArenaRun, ArenaRun, bytes]
    assert [holds_of(store, item) for item in items] == [0, 0, 0, 1, 1, 0]
    assert flat(frames) == [values[0] + values[2], *values[3:]]


def test_joined_frames_have_a_limit(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(payload, "JOINED_MAX", 1200)
    frames = whole(store, put(store, [bytes([i]) * 600 for i in range(5)]))
    assert frames == [b"\0" * 600 + b"\1" * 600, b"\2" * 600 + b"\3" * 600, b"\4" * 600]


def test_values_without_bytes_need_no_frame(store: Store) -> None:
    assert whole(store, put(store, [b"", b""])) == whole(store, []) == []


def test_the_same_value_twice_is_sent_twice(store: Store) -> None:
    (item,) = put(store, [b"v" * 5_000])
    frames = whole(store, [item, item])
    assert holds_of(store, item) == 2
    assert flat(frames) == [b"v" * 5_000] * 2


def test_parts_of_values_follow_each_other(store: Store) -> None:
    value = bytes(range(256)) * 40
    (item,) = put(store, [value])
    spans = [Span(item, 0, 10), Span(item, 100, 5_000), Span(item, 9_000, 3)]
    assert flat(payload_of(store, spans, KIB)) == [value[:10], value[100:5_100], value[9_000:9_003]]


def test_a_deleted_value_is_freed_only_when_its_frame_is_sent(store: Store) -> None:
    (item,) = put(store, [b"v" * 1_900])
    used = store.stats().used_bytes
    (run,) = whole(store, [item])
    store.delete_batch([0], [item.key], 1)
    assert (store.stats().retiring, store.stats().used_bytes) == (1, used)
    assert run.view == b"v" * 1_900
    run.done()
    assert (store.stats().retiring, store.stats().used_bytes) == (0, 0)


Step = tuple[str, int, int]
steps = st.lists(
    st.tuples(
        st.sampled_from(["put", "put", "put", "delete", "get"]),
        st.integers(0, 15),
        st.sampled_from([0, 1, 63, 64, 65, 500, 1023, 1024, 3_000, 9_000, 40_000]),
    ),
    min_size=5,
    max_size=60,
)


@settings(max_examples=amount(50, 150), deadline=None)
@given(
    steps=steps,
    order=st.lists(st.integers(0, 15), min_size=1, max_size=30),
    join_max=st.sampled_from([1, KIB, MIB]),
)
def test_in_flight_payloads_are_unaffected_by_later_writes(
    steps: list[Step], order: list[int], join_max: int
) -> None:
    with Arena.create(1 * MIB, "layout") as arena:
        store = make_store(arena, [0])
        model: dict[bytes, bytes] = {}
        on_the_way: list[tuple[list[bytes | ArenaRun], list[bytes]]] = []
        for number, (what, which, size) in enumerate(steps):
            key = b"%d" % which
            if what == "put":
                value = bytes([number % 251 + 1]) * size
                stored(store, key, value)
                model[key] = value
            elif what == "delete":
                store.delete_batch([0], [key], 1)
                model.pop(key, None)
            else:
                wanted = [k for k in (b"%d" % i for i in order) if k in model]
                items = [store.find(0, k, 1) for k in wanted]
                on_the_way.append((whole(store, items, join_max), [model[k] for k in wanted]))
            if len(on_the_way) > 2:
                arrive(store, *on_the_way.pop(0))
        while on_the_way:
            arrive(store, *on_the_way.pop(0))
        assert leaked_bytes(store) == 0
        assert store.stats().retiring == 0


def arrive(store: Store, frames: list[bytes | ArenaRun], expected: list[bytes]) -> None:
    """What was sent some steps ago is received only now: it must be what it was then."""
    store.validate()
    assert packed(flat(frames), list(map(len, expected))) == expected
    store.validate()
