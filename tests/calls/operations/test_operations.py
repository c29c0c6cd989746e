"""What each call checks, sends, and makes of the answers."""

from __future__ import annotations

import array
from collections.abc import Callable
from typing import Any

import msgspec
import numpy as np
import pytest
from clientside import (
    BROKEN,
    BUCKETS,
    LATE,
    SMALL,
    A,
    B,
    Desk,
    Script,
    key_in,
    refused,
    reply,
    statuses,
    table,
    values,
)

from p2pkv import ring
from p2pkv.calls.operations.arguments import encode_key, encode_value, milliseconds, view_of
from p2pkv.calls.operations.client_calls import Operations, ScanCursor
from p2pkv.calls.operations.scans import PAGES_LISTED, fetch_batches
from p2pkv.config import Limits
from p2pkv.errors import (
    BatchError,
    ClusterMismatch,
    Conflict,
    DeadlineExceeded,
    Indeterminate,
    InvalidArgument,
    Miss,
    OutOfMemory,
    OutOfRange,
    P2PKVError,
    ProtocolError,
    Stalled,
    TooLarge,
    Unreachable,
)
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Pause, Reply
from p2pkv.protocol.wire import Fault, Kind, PutOptions, Status
from p2pkv.types import Member

PLAIN = PutOptions()
K0, K1, K2 = key_in(0), key_in(1), key_in(2)
LIMITS = Limits()


@pytest.fixture
def desk() -> Desk:
    return Desk(table())


@pytest.fixture
def small() -> Desk:
    """Messages of 40 bytes at most: larger values go in pieces of 10."""
    return Desk(table([A, B] * 4), SMALL)


# --- arguments: nothing is sent unless all of them are good


def refuses(operation: Any) -> str:
    """The message of the InvalidArgument that comes before any effect."""
    with pytest.raises(InvalidArgument) as caught:
        operation.send(None)
    return str(caught.value)


@pytest.mark.parametrize(
    ("bad", "complaint"),
    [
        ("", "key: is empty; it must have 1 to key_bytes_max = 1024 bytes"),
        (b"", "key: is empty; it must have 1 to key_bytes_max = 1024 bytes"),
        ("k" * 1025, "key: 1025 bytes, limit key_bytes_max = 1024"),
        ("ü" * 513, "key: 1026 bytes, limit key_bytes_max = 1024"),
        (bytearray(1025), "key: 1025 bytes, limit key_bytes_max = 1024"),
        (5, "key: must be str or bytes, not int"),
        (None, "key: must be str or bytes, not NoneType"),
        ("\ud800", "key: is not valid Unicode"),
    ],
)
def test_a_bad_key_is_refused_by_every_call(desk: Desk, bad: Any, complaint: str) -> None:
    ops, good = desk.ops, b"good"
    pairs = [(good, b""), (bad, b"")]
    calls = [
        ops.get(bad),
        ops.get_into(bad, bytearray(1)),
        ops.put(bad, b"", PLAIN),
        ops.exists(bad),
        ops.delete(bad),
        ops.expire(bad, 1),
        ops.batch_get([good, bad]),
        ops.batch_get_into([good, bad], [bytearray(1)] * 2),
        ops.batch_put(pairs, PLAIN),
        ops.batch_exists([good, bad]),
        ops.batch_delete([good, bad]),
        ops.pin([good, bad], 1),
        ops.unpin([good, bad]),
        ops.match_prefix([good, bad]),
    ]
    for call in calls:
        assert refuses(call).startswith(complaint)


@pytest.mark.parametrize("bound", ["a", b"a", bytearray(b"a"), memoryview(b"a")])
def test_one_key_is_not_a_sequence_of_keys(desk: Desk, bound: Any) -> None:
    assert refuses(desk.ops.batch_get(bound)) == "keys: must be a sequence of keys, not one key"


def test_keys_must_be_iterable(desk: Desk) -> None:
    assert refuses(desk.ops.batch_get(None)) == "keys: must be iterable, not NoneType"  # type: ignore[arg-type]


class Text(str):
    """A subclass of str."""


@pytest.mark.parametrize(
    "key", ["k" * 1024, "ü" * 512, b"\0", bytearray(b"ab"), memoryview(b"ab"), Text("x")]
)
def test_good_keys_are_sent_as_bytes(desk: Desk, key: Any) -> None:
    expected = key.encode() if isinstance(key, str) else bytes(key)
    assert desk.start(desk.ops.get(key)).request.body.keys == [expected]
    assert desk.start(desk.ops.batch_get([key, b"x"])).request.body.keys == [expected, b"x"]


@pytest.mark.parametrize(
    ("bad", "complaint"),
    [
        ("text", "value: must be bytes or a buffer, not str; encode it first"),
        (5, "value: must support the buffer protocol, which int does not"),
        (None, "value: must support the buffer protocol, which NoneType does not"),
        (np.zeros((4, 4))[:, 1], "value: must be contiguous (C order)"),
        (bytes(201), "value: 201 bytes, limit value_bytes_max = 200"),
        (np.zeros(26), "value: 208 bytes, limit value_bytes_max = 200"),
    ],
)
def test_a_bad_value_is_refused(small: Desk, bad: Any, complaint: str) -> None:
    assert refuses(small.ops.put("k", bad, PLAIN)).startswith(complaint)
    assert refuses(small.ops.batch_put([("a", b""), ("b", bad)], PLAIN)).startswith(complaint)


@pytest.mark.parametrize(
    "value",
    [
        b"abc",
        bytearray(b"abc"),
        array.array("d", [1, 2]),
        np.arange(6).reshape(2, 3),
        np.float32(2),
        np.zeros(0),
        np.zeros((0, 3)),
        np.zeros(2, ">i4"),
        np.zeros(2, "c8"),
        memoryview(b""),
    ],
)
def test_any_contiguous_buffer_is_a_value(value: Any) -> None:
    view = encode_value(value, LIMITS)
    assert (view.format, view.ndim) == ("B", 1)
    assert bytes(view) == memoryview(value).tobytes()


def test_a_buffer_must_be_writable(desk: Desk) -> None:
    assert refuses(desk.ops.get_into("k", b"abc")) == "buffer: must be writable"
    assert refuses(desk.ops.batch_get_into(["k"], ["x"])).startswith(
        "buffer: must support the buffer"
    )


def test_an_empty_buffer_is_a_valid_target(desk: Desk) -> None:
    script = desk.start(desk.ops.get_into(K0, np.zeros(0)))
    script.answer(values(b""))
    assert (script.error, script.result) == (None, 0)


def test_each_key_needs_its_buffer(desk: Desk) -> None:
    assert refuses(desk.ops.batch_get_into(["a", "b"], [bytearray(1)])) == "buffers: 1 for 2 keys"


@pytest.mark.parametrize("items", [5, [1], [(1, 2, 3)], None])
def test_items_must_be_pairs(desk: Desk, items: Any) -> None:
    assert refuses(desk.ops.batch_put(items, PLAIN)).startswith(
        "items: must be a mapping, or pairs"
    )


@pytest.mark.parametrize("bad", [0, -1, 1e6, float("inf"), float("nan"), "5"])
def test_a_bad_timeout_is_refused_by_every_call(desk: Desk, bad: Any) -> None:
    ops = desk.ops
    calls: list[Any] = [
        ops.get("k", bad),
        ops.get_into("k", bytearray(1), bad),
        ops.put("k", b"", PLAIN, bad),
        ops.batch_exists(["k"], bad),
        ops.delete("k", bad),
        ops.match_prefix(["k"], bad),
        ops.scan_page(ScanCursor(b"", 1), bad),
        ops.delete_range("", bad),
        ops.stats(bad),
    ]
    for call in calls:
        assert refuses(call) == (
            f"timeout = {bad!r}: must be more than 0 and less than 1e+06 seconds"
        )


@pytest.mark.parametrize("bad", [0, -1, 1e9, float("nan"), "5"])
def test_a_bad_ttl_is_refused(desk: Desk, bad: Any) -> None:
    complaint = f"ttl = {bad!r}: must be more than 0 and less than 1e+09 seconds"
    assert refuses(desk.ops.expire("k", bad)) == complaint
    assert refuses(desk.ops.pin(["k"], bad)) == complaint


def test_a_ttl_is_a_millisecond_at_least() -> None:
    assert [milliseconds("ttl", s) for s in (1e-9, 0.0014, 60, 999_999_999)] == [
        1,
        1,
        60_000,
        999_999_999_000,
    ]


@pytest.mark.parametrize("bad", [5, None, 10**12])
def test_a_prefix_must_be_text_or_bytes(desk: Desk, bad: Any) -> None:
    assert refuses(desk.ops.delete_range(bad)) == (
        f"prefix: must be str or bytes, not {type(bad).__name__}"
    )


def test_a_prefix_is_as_long_as_a_key_at_most(desk: Desk) -> None:
    assert refuses(desk.ops.delete_range("p" * 1025)) == (
        "prefix: 1025 bytes, limit key_bytes_max = 1024"
    )
    assert desk.start(desk.ops.delete_range("p" * 1024)).request.body.prefix == b"p" * 1024


def test_oversized_keys_and_values_raise_too_large() -> None:
    with pytest.raises(TooLarge):
        encode_key("k" * 1025, LIMITS)
    with pytest.raises(TooLarge):
        encode_value(bytes(201), SMALL)
    assert view_of(memoryview(b"ab")).nbytes == 2


# --- get of one key: one message, one answer


def test_a_get_is_one_message(desk: Desk) -> None:
    script = desk.start(desk.ops.get(K0))
    assert (script.request.to, script.request.body) == (A, wire.Get([K0]))
    assert script.answer(values(b"v")).result == b"v"


def test_a_get_of_a_missing_key_is_none(desk: Desk) -> None:
    script = desk.start(desk.ops.get(K0)).answer(values(Status.MISS))
    assert (script.done, script.result, script.error) == (True, None, None)


def test_a_get_of_an_empty_value_returns_empty_bytes(desk: Desk) -> None:
    script = desk.start(desk.ops.get(K0))
    assert script.answer(values(b"")).result == b""


@pytest.mark.parametrize("answer", [values(Status.MOVING), refused(Fault.NOT_READY)])
def test_a_get_is_retried_after_moving_or_not_ready(desk: Desk, answer: Any) -> None:
    script = desk.start(desk.ops.get(K0)).answer(answer).pause().routes()
    assert script.answer(values(b"v")).result == b"v"


def test_a_get_without_a_response_refreshes_the_ring(desk: Desk) -> None:
    script = desk.start(desk.ops.get(K0)).answer(BROKEN).pause()
    script.routes(table([B] * BUCKETS, members=[A, B], revision=2))
    assert script.request.to == B
    assert script.answer(values(b"v")).result == b"v"


def test_after_a_timeout_the_next_call_refreshes_the_ring_first(desk: Desk) -> None:
    """A caller whose deadlines are short would else never learn of an owner's successor."""
    desk.start(desk.ops.get(K0)).answer(LATE).give_up()
    script = desk.start(desk.ops.get(K0))
    script.routes(table([B] * BUCKETS, members=[A, B], revision=2))
    assert script.request.to == B
    assert script.answer(values(b"v")).result == b"v"


def test_a_get_has_one_deadline_across_all_retries(desk: Desk) -> None:
    end = desk.now + 5_000_000_000
    script = desk.start(desk.ops.get(K0)).answer(LATE)
    script.give_up()
    assert isinstance(script.error, DeadlineExceeded)
    assert repr(K0) in str(script.error)
    assert desk.now == end


def test_a_get_waits_until_its_bucket_has_a_primary() -> None:
    desk = Desk(table([None] * BUCKETS, members=[A]))
    script = desk.start(desk.ops.get(K0)).pause().routes(table(revision=2))
    assert script.answer(values(b"v")).result == b"v"


# --- getting into buffers


def test_values_are_copied_into_the_buffers(desk: Desk) -> None:
    buffers = [bytearray(4), np.zeros(1, np.int32), bytearray(4)]
    script = desk.start(desk.ops.batch_get_into([K0, K1, K2], buffers))
    script.answer(values(b"abc", b"\1\0\0\0", Status.MISS))
    assert script.result == [3, 4, None]
    assert buffers[0] == b"abc\0"
    assert buffers[1][0] == 1


def test_a_value_that_does_not_fit_leaves_the_buffer_as_it_was(desk: Desk) -> None:
    buffer = bytearray(b"xyz")
    script = desk.start(desk.ops.get_into(K0, buffer)).answer(values(b"abcd"))
    assert isinstance(script.error, TooLarge)
    assert str(script.error) == (f"key {K0!r}: its value of 4 bytes does not fit the buffer of 3")
    assert buffer == b"xyz"


def test_a_driver_may_receive_values_straight_into_the_buffers(desk: Desk) -> None:
    buffers = [bytearray(4), bytearray(4), bytearray(b"xyz")]
    script = desk.start(desk.ops.batch_get_into([K0, K1, K2], buffers))
    assert script.request.sink is not None
    body = wire.Values(bytes([0, Status.MISS, 0]), [2, 0, 9], [])
    targets = script.request.sink(body)
    assert [len(t) for t in targets] == [2, 0, 9]
    for target, content in zip(targets, (b"ab", b"", b"too large"), strict=True):
        target[:] = content
    script.answer(Reply(Kind.VALUES, body, [], delivered=True))
    assert isinstance(script.error, BatchError)
    size, missing, too_large = script.error.results
    assert (size, missing) == (2, None)
    assert str(too_large) == f"key {K2!r}: its value of 9 bytes does not fit the buffer of 3"
    assert buffers == [b"ab\0\0", bytes(4), b"xyz"]


def test_the_sink_rejects_a_response_with_the_wrong_number_of_values(desk: Desk) -> None:
    script = desk.start(desk.ops.get_into(K0, bytearray(4)))
    assert script.request.sink is not None
    with pytest.raises(ProtocolError, match="2 values for 1 keys"):
        script.request.sink(wire.Values(b"", [1, 1], []))


def test_a_driver_may_make_the_values_itself(desk: Desk) -> None:
    script = desk.start(desk.ops.batch_get([K0, K1]))
    assert script.request.sink is None
    body = wire.Values(bytes([0, Status.MISS]), [2, 0], [])
    script.answer(Reply(Kind.VALUES, body, [], values=[b"ab", None]))
    assert script.result == [b"ab", None]


# --- put


def test_a_put_carries_its_options_and_values(desk: Desk) -> None:
    options = PutOptions(if_absent=True, ttl_ms=5)
    script = desk.start(desk.ops.put(K0, b"v", options))
    assert script.request.body == wire.Put([K0], [1], options)
    assert list(script.request.payload) == [b"v"]
    assert script.answer(statuses()).result == 1


def test_a_put_that_found_the_key_there_stored_nothing(desk: Desk) -> None:
    script = desk.start(desk.ops.batch_put([(K0, b""), (K1, b"")], PutOptions(if_absent=True)))
    assert script.answer(statuses(Status.EXISTS, 0)).result == [0, 1]


def test_the_payload_of_a_put_is_the_callers_own_memory_without_empty_parts(desk: Desk) -> None:
    one, two, three = (memoryview(bytearray(n)) for n in (3, 0, 5))
    script = desk.start(desk.ops.batch_put_from([K0, K1], [[one, two, three], three], PLAIN))
    assert [p.obj for p in script.request.payload] == [one.obj, three.obj, three.obj]
    assert script.request.body.sizes == [8, 5]
    assert script.answer(statuses()).result == [1, 1]


def ranges(total: int, *contents: bytes | Status) -> Reply:
    """An answer to a get of ranges of values that all have this size."""
    plain = values(*contents)
    body = msgspec.structs.replace(plain.body, totals=[total] * len(contents))
    return reply(body, *map(bytes, plain.frames))


def test_a_range_get_requests_only_the_given_ranges(desk: Desk) -> None:
    script = desk.start(desk.ops.batch_get_range([K0, K1], [(2, 3), (4, None)]))
    assert script.request.body == wire.Get([K0, K1], False, False, [2, 4], [3, -1])
    assert script.answer(ranges(6, b"abc", b"de")).result == [b"abc", b"de"]


@pytest.mark.parametrize(
    ("total", "content"),
    [(6, b"ab"), (6, b"abcd"), (4, b"abc")],
)
def test_a_range_response_of_the_wrong_size_is_a_protocol_error(
    desk: Desk, total: int, content: bytes
) -> None:
    script = desk.start(desk.ops.get_range(K0, 2, 3)).answer(ranges(total, content))
    assert isinstance(script.error, ProtocolError)


def test_a_range_beyond_the_value_raises_out_of_range_with_its_size(desk: Desk) -> None:
    script = desk.start(desk.ops.get_range(K0, 2, 3)).answer(ranges(4, Status.RANGE))
    assert isinstance(script.error, OutOfRange)
    assert script.error.size == 4


def test_ranges_without_the_sizes_of_the_values_are_an_error(desk: Desk) -> None:
    script = desk.start(desk.ops.get_range(K0, 0, 1)).answer(values(b"a"))
    assert isinstance(script.error, ProtocolError)


def test_fresh_memory_is_made_when_the_size_is_known_and_never_over_the_limit() -> None:
    desk, made = Desk(table(), SMALL), list[int]()

    def make(size: int) -> memoryview:
        made.append(size)
        return memoryview(bytearray(size))

    script = desk.start(desk.ops.batch_get_fresh([K0, K1], make))
    result = script.answer(values(b"abc", Status.MISS)).result
    assert [bytes(result[0]), result[1], made] == [b"abc", None, [3]]
    script = desk.start(desk.ops.batch_get_fresh([K0], make)).answer(values(bytes(201)))
    assert isinstance(script.error, BatchError)
    assert isinstance(script.error.results[0], ProtocolError)
    assert made == [3]


EXPLAINED = Reply(Kind.EXPLAINED, wire.Explained("all is pinned"), [], 0)


def test_an_error_of_one_key_is_raised_as_it_is_and_of_many_as_a_batch_error(desk: Desk) -> None:
    full = statuses(Status.OUT_OF_MEMORY)
    error = desk.start(desk.ops.put(K0, b"", PLAIN)).answer(full).answer(EXPLAINED).error
    assert isinstance(error, OutOfMemory)
    assert str(error).endswith("all is pinned")
    error = desk.start(desk.ops.batch_put({K0: b""}, PLAIN)).answer(full).answer(EXPLAINED).error
    assert isinstance(error, BatchError)
    assert str(error).startswith("1 of 1 keys failed; first: OutOfMemory: key")
    assert not error.indeterminate


@pytest.mark.parametrize(
    "call",
    [
        lambda ops: ops.get(K0),
        lambda ops: ops.get_into(K0, bytearray(1)),
        lambda ops: ops.exists(K0),
        lambda ops: ops.delete(K0),
        lambda ops: ops.put(K0, b"", PLAIN),
        lambda ops: ops.expire(K0, 1),
    ],
)
def test_a_call_for_one_key_never_raises_a_batch_error(
    desk: Desk, call: Callable[[Operations], Any]
) -> None:
    script = desk.start(call(desk.ops)).give_up()
    assert isinstance(script.error, DeadlineExceeded)
    assert repr(K0) in str(script.error)


# --- flags


@pytest.mark.parametrize(
    ("call", "body"),
    [
        (lambda ops: ops.batch_exists([K0, K1]), wire.Exists([K0, K1])),
        (
            lambda ops: ops.batch_exists([K0, K1], options=wire.Exists([], True)),
            wire.Exists([K0, K1], True),
        ),
        (lambda ops: ops.batch_delete([K0, K1]), wire.Delete([K0, K1])),
        (lambda ops: ops.pin([K0, K1], 1.5), wire.Pin([K0, K1], 1500)),
        (lambda ops: ops.unpin([K0, K1]), wire.Unpin([K0, K1])),
    ],
)
def test_exists_delete_pin_and_unpin_return_which_keys_were_present(
    desk: Desk, call: Callable[[Operations], Any], body: wire.Body
) -> None:
    script = desk.start(call(desk.ops))
    assert script.request.body == body
    assert script.answer(statuses(0, Status.MISS)).result == [True, False]
    assert desk.start(call(desk.ops)).answer(statuses()).result == [True, True]


def test_single_key_exists_and_delete_return_a_bool(desk: Desk) -> None:
    assert desk.start(desk.ops.exists(K0)).answer(statuses()).result is True
    assert desk.start(desk.ops.exists(K0)).answer(statuses(Status.MISS)).result is False
    assert desk.start(desk.ops.delete(K0)).answer(statuses(Status.MISS)).result is False


def test_batch_exists_retries_only_the_keys_with_a_retryable_status(desk: Desk) -> None:
    script = desk.start(desk.ops.batch_exists([K0, K1, K2]))
    script.answer(statuses(0, Status.MOVING, Status.MISS)).pause().routes()
    assert script.request.body.keys == [K1]
    assert script.answer(statuses()).result == [True, True, False]


def test_a_miss_beside_an_error_is_a_miss(desk: Desk) -> None:
    script = desk.start(desk.ops.pin([K0, K1], 1)).answer(statuses(Status.MISS, Status.QUOTA))
    script.answer(BROKEN)  # The node is asked for the cause.
    assert isinstance(script.error, BatchError)
    assert script.error.results[0] is False


def test_expire_sets_or_clears_the_ttl_and_raises_on_a_miss(desk: Desk) -> None:
    script = desk.start(desk.ops.expire(K0, 2))
    assert script.request.body == wire.Expire([K0], 2000)
    assert script.answer(statuses()).error is None
    script = desk.start(desk.ops.expire(K0, None))
    assert script.request.body == wire.Expire([K0], 0)
    assert isinstance(script.answer(statuses(Status.MISS)).error, Miss)
    assert str(script.error) == f"key {K0!r} was not found"


# --- match


def matched(count: int, status: int = Status.MISS) -> Reply:
    return reply(wire.Matched(count, status))


@pytest.fixture
def halves() -> Desk:
    return Desk(table([A, B] * 4))


def test_a_prefix_match_ends_at_the_first_miss_on_any_primary(halves: Desk) -> None:
    keys = [K0, K1, key_in(2), key_in(3), key_in(4)]
    for from_a, from_b, count in [(3, 2, 5), (0, 2, 0), (3, 0, 1), (2, 1, 3), (1, 1, 2)]:
        script = halves.start(halves.ops.match_prefix(keys)).answer(
            matched(from_a), matched(from_b)
        )
        assert script.result == count


def test_a_prefix_match_retries_only_unresolved_keys(halves: Desk) -> None:
    keys = [K0, K1, K2]
    script = halves.start(halves.ops.match_prefix(keys))
    script.answer(matched(1, Status.MOVING), matched(1)).pause().routes()
    assert script.request.body.keys == [K2]
    assert script.answer(matched(1)).result == 3


def test_a_prefix_match_does_not_retry_keys_after_a_miss(halves: Desk) -> None:
    keys = [K1, K0, K2]
    script = halves.start(halves.ops.match_prefix(keys))
    assert script.answer(matched(0), matched(0, Status.MOVING)).result == 0


def test_a_prefix_match_ignores_errors_after_the_first_miss(halves: Desk) -> None:
    script = halves.start(halves.ops.match_prefix([K0, K1, K2]))
    script.answer(matched(1, Status.CORRUPT), matched(0))
    assert script.result == 1
    script = halves.start(halves.ops.match_prefix([K0, K1, K2]))
    script.answer(matched(1, Status.CORRUPT), matched(1))
    assert repr(K2) in str(script.error)


@pytest.mark.parametrize("nonsense", [matched(4), matched(1, Status.OK), values(b"")])
def test_an_invalid_match_response_is_a_protocol_error(desk: Desk, nonsense: Reply) -> None:
    script = desk.start(desk.ops.match_prefix([K0, K1, K2])).answer(nonsense)
    assert isinstance(script.error, ProtocolError)


def test_a_prefix_match_of_no_keys_is_zero(desk: Desk) -> None:
    assert desk.start(desk.ops.match_prefix([])).result == 0


# --- values larger than a message: put


def allocated(id: int = 7, status: int = 0) -> Reply:
    return reply(wire.Allocated(bytes([status]) if status else b"", [id], [0]))


BIG = bytes(range(55))


def start_put(desk: Desk, options: PutOptions = PLAIN) -> Script:
    return desk.start(desk.ops.put(K0, BIG, options))


def test_a_large_value_is_allocated_written_in_chunks_and_committed(small: Desk) -> None:
    script = start_put(small)
    assert (script.request.to, script.request.body) == (A, wire.Alloc([K0], [55], PLAIN))
    script.answer(allocated())
    first = list(script.requests)
    script.answer(*[statuses()] * 4)
    second = list(script.requests)
    assert [r.body for r in first + second] == [wire.Write(7, at) for at in range(0, 55, 10)]
    assert b"".join(r.payload[0] for r in first + second) == BIG
    script.answer(statuses(), statuses())
    assert (script.request.to, script.request.body) == (A, wire.Commit([7]))
    assert script.answer(statuses()).result == 1


def written(script: Script, id: int = 7) -> Script:
    return script.answer(allocated(id)).answer(*[statuses()] * 4).answer(statuses(), statuses())


def test_large_and_small_puts_of_one_batch_have_separate_outcomes(small: Desk) -> None:
    script = small.start(small.ops.batch_put({K1: b"s", K0: BIG, K2: b"t"}, PLAIN))
    assert [r.kind for r in script.requests] == [Kind.PUT, Kind.PUT]
    script.answer(statuses(), statuses(Status.OUT_OF_MEMORY))
    written(script).answer(statuses()).answer(EXPLAINED)
    assert isinstance(script.error, BatchError)
    one, big, full = script.error.results
    assert (one, big) == (1, 1)
    assert isinstance(full, OutOfMemory)


def test_a_large_put_that_fails_is_one_keys_failure(small: Desk) -> None:
    script = small.start(small.ops.batch_put({K1: b"s", K0: BIG}, PLAIN)).answer(statuses())
    script.answer(allocated(0, Status.QUOTA)).answer(BROKEN)  # The node is asked for the cause.
    assert isinstance(script.error, BatchError)
    assert script.error.results[0] == 1


@pytest.mark.parametrize(
    ("answer", "result"), [(allocated(0, Status.EXISTS), 0), (allocated(0), 1)]
)
def test_a_large_put_sends_no_chunks_if_the_value_exists(
    small: Desk, answer: Reply, result: int
) -> None:
    assert start_put(small).answer(answer).result == result


def test_a_large_put_that_finds_the_key_at_the_commit_stored_nothing(small: Desk) -> None:
    script = written(start_put(small, PutOptions(if_absent=True)))
    assert script.answer(statuses(Status.EXISTS)).result == 0


@pytest.mark.parametrize("answer", [statuses(Status.CONFLICT), BROKEN, refused(Fault.NO_SESSION)])
def test_a_large_put_is_aborted_and_restarted_after_a_failed_chunk(
    small: Desk, answer: Any
) -> None:
    script = start_put(small).answer(allocated()).answer(statuses(), answer, statuses(), statuses())
    assert (script.request.to, script.request.body) == (A, wire.Abort([7]))
    assert script.given_up_ns == small.now + 1_000_000_000, "waits for it a second at most"
    script.answer(statuses()).pause().routes(table([B] * BUCKETS, revision=2))
    assert (script.request.to, script.request.kind) == (B, Kind.ALLOC)
    assert written(script, 8).answer(statuses()).result == 1


@pytest.mark.parametrize(
    "answer",
    [
        statuses(Status.CONFLICT),
        statuses(Status.NOT_PRIMARY),
        statuses(Status.MOVING),
        statuses(Status.STALLED),
    ],
)
def test_a_rejected_commit_restarts_the_put(small: Desk, answer: Reply) -> None:
    script = written(start_put(small)).answer(answer)
    while isinstance(script.effect, Pause) or script.request.kind == Kind.ROUTES:
        script = script.pause() if isinstance(script.effect, Pause) else script.routes()
    assert script.request.kind == Kind.ALLOC
    assert written(script, 8).answer(statuses()).result == 1


def test_a_commit_without_a_response_is_resent_to_the_same_member(small: Desk) -> None:
    script = written(start_put(small))
    first = script.request
    script.answer(BROKEN).pause().routes(table([B] * BUCKETS, members=[A, B], revision=2))
    assert script.request is first
    assert script.answer(statuses()).result == 1


def test_a_commit_whose_member_left_is_indeterminate(small: Desk) -> None:
    script = written(start_put(small)).answer(BROKEN).pause()
    script.routes(table([B] * BUCKETS, revision=2))
    assert isinstance(script.error, Indeterminate)
    assert repr(K0) in str(script.error)


def test_a_lost_commit_restarts_the_put_after_a_bucket_reset(small: Desk) -> None:
    script = written(start_put(small)).answer(BROKEN).pause()
    script.routes(table([B] * BUCKETS, generations=[2] * BUCKETS, revision=2)).pause().routes()
    assert (script.request.to, script.request.kind) == (B, Kind.ALLOC)


def test_an_unsent_commit_restarts_the_put(small: Desk) -> None:
    script = written(start_put(small)).answer(BROKEN, sent=False).pause().routes()
    assert script.request.kind == Kind.ALLOC


def test_a_timed_out_commit_is_indeterminate(small: Desk) -> None:
    assert isinstance(written(start_put(small)).answer(LATE).error, Indeterminate)


def test_a_commit_with_an_invalid_response_is_indeterminate(small: Desk) -> None:
    assert isinstance(written(start_put(small)).answer(values(b"")).error, Indeterminate)


def test_a_put_without_a_response_is_indeterminate_if_the_bucket_count_changes(
    desk: Desk,
) -> None:
    another = table([A] * 16, generations=[1] * 16, revision=2)
    script = desk.start(desk.ops.put(K0, b"v", PLAIN)).answer(BROKEN).pause().routes(another)
    assert isinstance(script.error, Indeterminate)


def test_a_rejected_large_put_raises_the_matching_error(small: Desk) -> None:
    script = start_put(small).answer(refused(Fault.BAD_REQUEST, "over value_bytes_max"))
    assert isinstance(script.error, ProtocolError)
    script = start_put(small).answer(refused(Fault.CLUSTER))
    assert isinstance(script.error, ClusterMismatch)


@pytest.mark.parametrize(
    ("answer", "kind"),
    [
        (allocated(0, Status.MOVING), Stalled),
        (BROKEN, Unreachable),
        (LATE, DeadlineExceeded),
        (refused(Fault.NOT_READY), Unreachable),
    ],
)
def test_a_large_put_whose_allocation_times_out_is_not_indeterminate(
    small: Desk, answer: Any, kind: type[P2PKVError]
) -> None:
    script = start_put(small).pass_time(9).answer(answer).give_up()
    assert type(script.error) is kind
    assert repr(K0) in str(script.error)


def test_a_large_put_waits_for_a_primary() -> None:
    desk = Desk(table([None] * BUCKETS, members=[A]), SMALL)
    script = start_put(desk).pause().routes(table(revision=2))
    assert script.request.kind == Kind.ALLOC


def test_a_large_put_whose_chunks_time_out_raises_deadline_exceeded(small: Desk) -> None:
    script = start_put(small).answer(allocated()).answer(*[LATE] * 4).answer(LATE)
    assert isinstance(script.error, DeadlineExceeded)


@pytest.mark.parametrize(
    "nonsense",
    [reply(wire.Allocated(b"", [], [])), statuses(), reply(wire.Allocated(b"\0\0", [1], [0]))],
)
def test_an_invalid_alloc_response_is_a_protocol_error(small: Desk, nonsense: Reply) -> None:
    assert isinstance(start_put(small).answer(nonsense).error, ProtocolError)


# --- values larger than a message: get


def opened(token: int = 9, size: int = 55, status: int = 0) -> Reply:
    return reply(wire.Opened(bytes([status]) if status else b"", [token], [size]))


def pieces(*contents: bytes) -> list[Reply]:
    return [values(c) for c in contents]


def start_get(desk: Desk, buffer: Any = None) -> Script:
    operation = desk.ops.get(K0) if buffer is None else desk.ops.get_into(K0, buffer)
    script = desk.start(operation).answer(values(Status.LARGE))
    assert script.request.body == wire.Open([K0])
    return script


def read(script: Script) -> Script:
    first = [r.body for r in script.requests]
    script.answer(*pieces(BIG[:10], BIG[10:20], BIG[20:30], BIG[30:40]))
    assert first + [r.body for r in script.requests] == [
        wire.Read(9, at, min(10, 55 - at)) for at in range(0, 55, 10)
    ]
    return script.answer(*pieces(BIG[40:50], BIG[50:]))


def test_a_large_value_is_opened_read_in_chunks_and_released(small: Desk) -> None:
    script = read(start_get(small).answer(opened()))
    assert script.request.body == wire.Release([9])
    assert script.answer(statuses()).result == BIG


def test_a_large_value_goes_into_a_buffer(small: Desk) -> None:
    buffer = bytearray(60)
    script = read(start_get(small, buffer).answer(opened()))
    assert script.answer(BROKEN).result == 55, "the value is there, whatever became of the token"
    assert buffer == BIG + bytes(5)


def test_a_large_value_that_exceeds_the_buffer_is_released_and_raises_too_large(
    small: Desk,
) -> None:
    script = start_get(small, bytearray(54)).answer(opened())
    assert script.request.body == wire.Release([9])
    assert isinstance(script.answer(statuses()).error, TooLarge)


def test_a_large_value_that_vanishes_before_open_is_a_miss_in_its_batch(small: Desk) -> None:
    script = small.start(small.ops.batch_get([K0, K2, K1]))
    script.answer(values(Status.LARGE, b"two"), values(Status.MISS)).answer(
        opened(0, 0, Status.MISS)
    )
    assert script.result == [None, b"two", None]


@pytest.mark.parametrize(
    "answer",
    [reply(wire.Values(bytes([Status.CONFLICT]), [0], [])), BROKEN, refused(Fault.NO_SESSION)],
)
def test_a_large_get_restarts_after_a_failed_chunk(small: Desk, answer: Any) -> None:
    script = start_get(small).answer(opened()).answer(values(BIG[:10]), answer, BROKEN, BROKEN)
    script.answer(BROKEN).pause().routes(table([B] * BUCKETS, revision=2))
    assert script.request.to == B
    assert read(script.answer(opened())).answer(statuses()).result == BIG


def test_the_size_of_a_large_value_is_not_trusted(small: Desk) -> None:
    script = start_get(small).answer(opened(size=201))
    assert isinstance(script.error, ProtocolError)
    assert "201 bytes, limit value_bytes_max = 200 of this client" in str(script.error)


@pytest.mark.parametrize(
    "nonsense",
    [
        values(bytes(9)),
        values(bytes(11)),
        values(b"a", b"b"),
        statuses(),
        refused(Fault.BAD_REQUEST),
    ],
)
def test_an_invalid_chunk_is_a_protocol_error(small: Desk, nonsense: Reply) -> None:
    script = start_get(small).answer(opened()).answer(nonsense, *pieces(*[bytes(10)] * 3))
    assert isinstance(script.error, ProtocolError)


@pytest.mark.parametrize(
    ("answer", "kind"),
    [
        (opened(0, 0, Status.CORRUPT), P2PKVError),
        (statuses(), ProtocolError),
        (reply(wire.Opened(b"", [], [])), ProtocolError),
    ],
)
def test_a_failed_or_invalid_open_response_raises(
    small: Desk, answer: Reply, kind: type[P2PKVError]
) -> None:
    assert isinstance(start_get(small).answer(answer).error, kind)


def test_a_large_get_whose_chunks_time_out_raises_deadline_exceeded(small: Desk) -> None:
    script = start_get(small).answer(opened()).answer(*[LATE] * 4).answer(LATE)
    assert isinstance(script.error, DeadlineExceeded)


def test_only_values_above_message_bytes_max_are_chunked(small: Desk) -> None:
    assert small.start(small.ops.put(K0, bytes(40), PLAIN)).request.kind == Kind.PUT
    assert small.start(small.ops.put(K0, bytes(41), PLAIN)).request.kind == Kind.ALLOC


# --- scan


def page(*keys: bytes, finished: int = 0, status: int = 0) -> Reply:
    return reply(wire.Page(list(keys), [3] * len(keys), finished, status))


def start_scan(desk: Desk, cursor: ScanCursor) -> Script:
    return desk.start(desk.ops.scan_page(cursor))


def test_a_scan_queries_each_primary_for_all_its_buckets(halves: Desk) -> None:
    cursor = ScanCursor(b"", 100)
    script = start_scan(halves, cursor)
    assert (script.request.to, script.request.body) == (A, wire.Scan([0, 2, 4, 6], b"", b"", 100))
    script.answer(page(K0, K2, finished=4))
    assert script.result == ([K0, K2], [3, 3])
    script = start_scan(halves, cursor)
    assert script.request.body.buckets == [1, 3, 5, 7]
    assert script.answer(page(finished=4)).result == ([], [])
    assert cursor.done


def test_a_scan_resumes_after_the_last_key_of_a_bucket(halves: Desk) -> None:
    cursor = ScanCursor(b"", 2)
    start_scan(halves, cursor).answer(page(K0, finished=0))
    script = start_scan(halves, cursor)
    assert script.request.body == wire.Scan([0, 2, 4, 6], K0, b"", 2)
    script.answer(page(K2, finished=2))
    script = start_scan(halves, cursor)
    assert script.request.body == wire.Scan([1, 3, 5, 7], b"", b"", 2), "from the next bucket on"


def test_a_scan_resumes_a_moved_bucket_at_its_new_primary(halves: Desk) -> None:
    cursor = ScanCursor(b"", 2)
    start_scan(halves, cursor).answer(page(K0, finished=0))
    halves.router.install(table([B] * BUCKETS, revision=2))
    script = start_scan(halves, cursor)
    assert (script.request.to, script.request.body.after) == (B, K0)
    assert script.request.body.buckets == list(range(8))


def test_an_empty_page_that_makes_progress_renews_the_scans_timeout(halves: Desk) -> None:
    script = start_scan(halves, ScanCursor(b"rare", 9))
    for _ in range(3):
        halves.now = script.given_up_ns - 1
        script.answer(page(finished=1))
        assert script.given_up_ns > halves.now + 1


@pytest.mark.parametrize(
    ("disk", "size", "listed"), [(0, 10, 160), (0, 1000, 4096), (1, 10, 10), (None, 10, 10)]
)
def test_a_scan_lists_several_pages_only_if_the_node_has_no_disk(
    desk: Desk, disk: int | None, size: int, listed: int
) -> None:
    if disk is not None:
        desk.router.welcomed(wire.Welcome(A, 1000, wire.Abilities(disk=disk)))
    cursor = desk.ops.scan_cursor(b"", size, PAGES_LISTED)
    script = start_scan(desk, cursor)
    if disk is not None:  # A connected node is first asked which buckets can be skipped.
        script.answer(reply(wire.Error(wire.Fault.BAD_REQUEST, "")))
    assert script.request.body.limit == listed


@pytest.mark.parametrize("most", [3, 3.0])
def test_a_scan_fetches_at_most_a_page_and_16_mib_or_one_larger_value(most: int) -> None:
    sizes = [mib << 20 for mib in (0, 0, 0, 0, 17, 8, 8, 1, 16, 0, 20)]
    keys = [bytes([n]) for n in range(len(sizes))]
    batches = list(fetch_batches((keys, sizes), most))
    assert [len(batch) for batch in batches] == [3, 1, 1, 2, 1, 2, 1]
    assert [key for batch in batches for key in batch] == keys


def test_a_scan_of_one_tag_queries_one_bucket(desk: Desk) -> None:
    script = start_scan(desk, ScanCursor(b"{tag}x", 9))
    assert script.request.body.buckets == [ring.bucket_of(b"{tag}", BUCKETS)]


def test_an_unserved_bucket_ends_the_page_and_is_retried(halves: Desk) -> None:
    cursor = ScanCursor(b"", 9)
    script = start_scan(halves, cursor).answer(page(K0, finished=1, status=Status.MOVING))
    assert script.result == ([K0], [3])
    script = start_scan(halves, cursor).answer(page(finished=1, status=Status.MOVING)).pause()
    script.routes(table([B] * BUCKETS, revision=2))
    assert (script.request.to, script.request.body.buckets) == (B, [2, 3, 4, 5, 6, 7])


@pytest.mark.parametrize("answer", [BROKEN, refused(Fault.NO_SESSION)])
def test_a_lost_page_is_requested_again(desk: Desk, answer: Any) -> None:
    script = start_scan(desk, ScanCursor(b"", 9)).answer(answer).pause().routes()
    assert script.answer(page(K0, finished=8)).result == ([K0], [3])


@pytest.mark.parametrize(
    ("answer", "kind"),
    [(page(status=Status.STALLED), Stalled), (BROKEN, Unreachable), (LATE, DeadlineExceeded)],
)
def test_a_scan_ends_at_its_deadline(desk: Desk, answer: Any, kind: type[P2PKVError]) -> None:
    script = start_scan(desk, ScanCursor(b"pre", 9)).pass_time(9).answer(answer)
    assert type(script.error) is kind
    assert "prefix b'pre'" in str(script.error)


def test_a_scan_waits_for_a_primary_until_its_deadline() -> None:
    desk = Desk(table([None] * BUCKETS, members=[A]))
    script = start_scan(desk, ScanCursor(b"", 9)).pause().routes(table(revision=2))
    assert script.request.kind == Kind.SCAN
    desk = Desk(table([None] * BUCKETS, members=[A]))
    script = start_scan(desk, ScanCursor(b"", 9)).pause().pass_time(9).routes()
    assert isinstance(script.error, Unreachable)
    assert "no primary" in str(script.error)


@pytest.mark.parametrize(
    "nonsense",
    [
        page(),
        page(finished=9),
        page(K1, finished=0),
        page(status=Status.EXISTS),
        statuses(),
        refused(Fault.BAD_REQUEST),
        reply(wire.Page([K0], [], 1, 0)),
    ],
)
def test_an_invalid_page_is_a_protocol_error(desk: Desk, nonsense: Reply) -> None:
    script = start_scan(desk, ScanCursor(b"", 9)).answer(nonsense)
    assert isinstance(script.error, ProtocolError)


def test_a_finished_scan_sends_no_request(desk: Desk) -> None:
    cursor = ScanCursor(b"", 9)
    start_scan(desk, cursor).answer(page(finished=8))
    assert start_scan(desk, cursor).result == ([], [])


def test_a_cursor_that_has_not_begun_is_not_done_and_finishes_nothing() -> None:
    cursor = ScanCursor(b"", 9)
    assert not cursor.done
    cursor.finish([1], 0)
    assert not cursor.done


# --- deleting ranges


def deleted(count: int, finished: int = 0, status: int = 0) -> Reply:
    return reply(wire.Deleted(count, finished, status))


def start_delete(desk: Desk) -> Script:
    return desk.start(desk.ops.delete_range("pre"))


def test_delete_range_reaches_all_primaries(halves: Desk) -> None:
    script = start_delete(halves)
    assert script.request.body == wire.DeleteRange([0, 2, 4, 6], b"pre", 4096)
    script.answer(deleted(4096, 4))
    assert (script.request.to, script.request.body.buckets) == (B, [1, 3, 5, 7])
    script.answer(deleted(5, 1))
    assert script.request.body.buckets == [3, 5, 7]
    assert script.answer(deleted(0, 3)).result == 4101


def test_delete_range_continues_in_an_unfinished_bucket(desk: Desk) -> None:
    script = start_delete(desk).answer(deleted(4096, 0))
    assert script.request.body.buckets == list(range(8))
    assert script.answer(deleted(1, 8)).result == 4097


def test_a_lost_delete_is_repeated_as_the_same_request(desk: Desk) -> None:
    script = start_delete(desk)
    first = script.request
    script.answer(BROKEN).pause().routes()
    assert script.request is first
    assert script.answer(deleted(3, 8)).result == 3


def test_a_delete_range_whose_member_left_goes_to_the_new_primary(desk: Desk) -> None:
    script = start_delete(desk).answer(BROKEN).pause().routes(table([B] * BUCKETS, revision=2))
    script.pause().routes()
    assert script.request.to == B
    assert script.answer(deleted(0, 8)).result == 0


def test_an_unsent_delete_range_is_retried_as_a_new_request(desk: Desk) -> None:
    script = start_delete(desk)
    first = script.request
    script.answer(BROKEN, sent=False).pause().routes()
    assert script.request is not first


@pytest.mark.parametrize(
    ("answer", "sent", "kind"),
    [
        (deleted(0, 0, Status.STALLED), True, Stalled),
        (BROKEN, False, Unreachable),
        (LATE, False, DeadlineExceeded),
        (LATE, True, Indeterminate),
        (deleted(1, 0, Status.STALLED), True, Indeterminate),
        (refused(Fault.BAD_REQUEST), True, ProtocolError),
    ],
)
def test_a_delete_that_ends_early_is_indeterminate_if_some_may_be_gone(
    desk: Desk, answer: Any, sent: bool, kind: type[P2PKVError]
) -> None:
    script = start_delete(desk).pass_time(9).answer(answer, sent=sent)
    assert type(script.error) is kind
    assert "prefix b'pre'" in str(script.error) or kind is ProtocolError


def test_a_delete_range_without_a_response_by_the_deadline_is_indeterminate(desk: Desk) -> None:
    script = start_delete(desk).answer(BROKEN).pause().pass_time(9).routes()
    assert isinstance(script.error, Indeterminate)


def test_a_delete_range_retry_that_the_node_cannot_deduplicate_is_indeterminate(desk: Desk) -> None:
    script = start_delete(desk).answer(BROKEN).pause().routes().answer(refused(Fault.FORGOTTEN))
    assert isinstance(script.error, Indeterminate)


@pytest.mark.parametrize("nonsense", [deleted(0), deleted(0, 9), values(b"")])
def test_an_invalid_delete_range_response_is_a_protocol_error(desk: Desk, nonsense: Reply) -> None:
    assert isinstance(start_delete(desk).answer(nonsense).error, ProtocolError)


# --- stats


def test_stats_omit_unresponsive_members(halves: Desk) -> None:
    script = halves.start(halves.ops.stats()).routes()
    assert {r.to for r in script.requests} == {A, B}
    figures = wire.NodeStats(A, {}, {"up_s": 1.0})
    assert script.answer(reply(figures), LATE).result == {"a@1": figures}


def test_a_drain_goes_to_a_nodes_new_process_while_buckets_still_name_the_killed_one() -> None:
    restarted = Member(A.node, A.boot + 1)
    desk = Desk(table([A, restarted] * 4))
    assert desk.start(desk.ops.drain("a", True)).routes().request.to == restarted


def test_conflicts_are_not_hidden(desk: Desk) -> None:
    script = desk.start(desk.ops.put(K0, b"", PLAIN)).answer(statuses(Status.CONFLICT))
    assert isinstance(script.error, Conflict)


def test_a_range_is_deleted_for_as_long_as_that_makes_progress(desk: Desk) -> None:
    script = desk.start(desk.ops.delete_range("k", 1.0))
    for _ in range(10):
        script.pass_time(0.9).answer(reply(wire.Deleted(5, 0, Status.OK)))
        assert script.given_up_ns == desk.now + 10**9
    assert "50 keys were deleted" in str(script.give_up().error)


@pytest.mark.parametrize("left_s", [0.0001, 0.00099])
def test_no_retry_starts_without_time_for_its_response(desk: Desk, left_s: float) -> None:
    for operation, stalled in (
        (desk.ops.put(K0, b"v", wire.PLAIN, 1.0), wire.Statuses(bytes([Status.STALLED]))),
        (desk.ops.delete_range("k", 1.0), wire.Deleted(0, 0, Status.STALLED)),
    ):
        script = desk.start(operation).pass_time(1 - left_s).answer(reply(stalled)).pause()
        assert "its bucket is stalled" in str(script.error)
