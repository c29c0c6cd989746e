"""Frames of messages: what goes through as it was, and what is refused."""

from __future__ import annotations

import random
import tracemalloc
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from seeds import amount

from p2pkv._native.library import ffi, lib
from p2pkv.calls.operations.arguments import TTL_S_MAX, milliseconds
from p2pkv.cluster.membership import fencing, messages
from p2pkv.errors import ProtocolError
from p2pkv.protocol import replica_messages, wire
from p2pkv.protocol.wire import (
    BODIES,
    PREFIX,
    PREFIX_BYTES,
    VERSION,
    Kind,
    decode,
    encode,
    peek,
)
from p2pkv.types import Member

HEAD_MAX = 1 << 20
KINDS = sorted(BODIES)


# --- bodies of every kind, from the types of their fields


def strategy_of(kind: msgspec.inspect.Type) -> st.SearchStrategy[Any]:
    match kind:
        case msgspec.inspect.IntType(gt=gt, ge=ge, lt=lt, le=le):
            low = max(x for x in (ge, None if gt is None else gt + 1, -(1 << 63)) if x is not None)
            high = min(
                x for x in (le, None if lt is None else lt - 1, (1 << 64) - 1) if x is not None
            )
            return st.integers(low, high)
        case msgspec.inspect.BytesType(min_length=low, max_length=high):
            return st.binary(min_size=low or 0, max_size=min(high or 40, 40))
        case msgspec.inspect.StrType(max_length=high):
            return st.text(max_size=min(high or 20, 20))
        case msgspec.inspect.FloatType(gt=gt, ge=ge, le=le):
            return st.floats(
                ge if gt is None else gt, le, exclude_min=gt is not None, allow_nan=False
            )
        case msgspec.inspect.BoolType():
            return st.booleans()
        case msgspec.inspect.EnumType(cls=members):
            return st.sampled_from(members)
        case msgspec.inspect.NoneType():
            return st.none()
        case msgspec.inspect.ListType(item_type=item, min_length=low, max_length=high):
            return st.lists(strategy_of(item), min_size=low or 0, max_size=0 if high == 0 else 5)
        case msgspec.inspect.VarTupleType(item_type=item):
            return st.lists(strategy_of(item), max_size=3).map(tuple)
        case msgspec.inspect.TupleType(item_types=items):
            return st.tuples(*map(strategy_of, items))
        case msgspec.inspect.DictType(key_type=key, value_type=value):
            return st.dictionaries(strategy_of(key), strategy_of(value), max_size=4)
        case msgspec.inspect.UnionType(types=types):
            return st.one_of(*map(strategy_of, types))
        case msgspec.inspect.StructType(cls=cls, fields=fields):
            return st.builds(cls, **{f.name: strategy_of(f.type) for f in fields})
    raise NotImplementedError(kind)


BODY = {kind: strategy_of(msgspec.inspect.type_info(body)) for kind, body in BODIES.items()}
MESSAGE = st.sampled_from(KINDS).flatmap(lambda kind: st.tuples(st.just(kind), BODY[kind]))


@pytest.mark.parametrize("kind", KINDS, ids=lambda k: k.name)
@settings(max_examples=amount(4, 60), deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(data=st.data())
def test_every_message_round_trips(kind: Kind, data: st.DataObject) -> None:
    body = data.draw(BODY[kind])
    request, revision = data.draw(st.tuples(*[st.integers(0, (1 << 64) - 1)] * 2))
    head = decode(encode(kind, request, revision, body), HEAD_MAX)
    assert (head.kind, head.request, head.revision, head.body) == (kind, request, revision, body)
    assert type(head.body) is BODIES[kind]


def test_every_kind_of_message_is_covered() -> None:
    assert set(Kind) - set(BODIES) <= {Kind.HEARTBEAT}  # gossip has a codec of its own


def numbers_in_c(enum: str, prefix: str) -> dict[str, int]:
    named = ffi.typeof(f"enum p2pkv_{enum}").relements
    return {name.removeprefix(f"P2PKV_{prefix}"): number for name, number in named.items()}


def test_c_and_python_have_the_same_protocol_constants() -> None:
    assert numbers_in_c("kind", "KIND_").items() <= Kind.__members__.items()
    assert numbers_in_c("status", "") == wire.Status.__members__
    assert numbers_in_c("sums", "SUMS_") == wire.Checksums.__members__
    assert numbers_in_c("touching", "TOUCH_") == wire.Touching.__members__
    assert (lib.P2PKV_WIRE_VERSION, lib.P2PKV_CANCELS_MAX) == (VERSION, wire.CANCELS_MAX)


@pytest.mark.parametrize("name", ["GET", "PUT", "FILLED", "VALUES", "STATUSES", "MATCHED"])
def test_c_has_the_same_positions_of_fields(name: str) -> None:
    fields = [*BODIES[Kind[name]].__struct_fields__, "fields"]
    positions = {field.upper(): position for position, field in enumerate(fields)}
    assert numbers_in_c(f"{name.lower()}_field", f"{name}_") == positions


@pytest.mark.parametrize("buffer", [bytes, bytearray, memoryview])
def test_any_buffer_is_decoded(buffer: Callable[[bytes], Any]) -> None:
    frame = encode(Kind.GET, 1, 2, wire.Get([b"k"]))
    assert decode(buffer(frame), HEAD_MAX).body == wire.Get([b"k"])


def test_a_decoded_body_does_not_share_the_frames_memory() -> None:
    frame = bytearray(encode(Kind.GET, 1, 2, wire.Get([b"key"])))
    body = decode(frame, HEAD_MAX).body
    frame[:] = bytes(len(frame))
    assert body == wire.Get([b"key"])


# --- what is refused


def raw(kind: int, body: Any, version: int = VERSION) -> bytes:
    return PREFIX.pack(version, kind, 0, 7, 0) + msgspec.msgpack.encode(body)


def refused(frame: bytes, head_max: int = HEAD_MAX) -> str:
    with pytest.raises(ProtocolError) as caught:
        decode(frame, head_max)
    return str(caught.value)


@pytest.mark.parametrize("version", [0, 2, 255])
def test_another_version_is_rejected_but_peek_reads_its_request_id(version: int) -> None:
    frame = raw(Kind.GET, "whatever that version says", version)
    assert refused(frame) == f"protocol version {version}; this is version 1"
    assert peek(frame) == (version, Kind.GET, 7)


@pytest.mark.parametrize("kind", [6, 69, 80, 255])
def test_an_unknown_kind_is_refused(kind: int) -> None:
    assert refused(raw(kind, [])) == f"unknown message kind {kind}"


@pytest.mark.parametrize("size", [0, 1, PREFIX_BYTES - 1])
def test_a_short_head_is_refused(size: int) -> None:
    frame = encode(Kind.PING, 1, 1, wire.Empty())[:size]
    complaint = f"a head of {size} bytes is shorter than {PREFIX_BYTES}"
    assert refused(frame) == complaint
    with pytest.raises(ProtocolError, match=complaint):
        peek(frame)


def test_a_head_without_a_body_is_refused() -> None:
    assert refused(encode(Kind.PING, 1, 1, wire.Empty())[:PREFIX_BYTES]).startswith("PING: ")


def test_a_head_over_its_limit_is_refused_by_its_size_alone() -> None:
    frame = encode(Kind.GET, 1, 1, wire.Get([b"k"]))
    assert decode(frame, len(frame)).body.keys == [b"k"]
    assert (
        refused(frame, len(frame) - 1) == f"a head of {len(frame)} bytes is over {len(frame) - 1}"
    )
    assert refused(bytes(1000), 999) == "a head of 1000 bytes is over 999"


@pytest.mark.parametrize(
    ("kind", "body", "complaint"),
    [
        (Kind.GET, [[b""]], "length >= 1"),
        (Kind.GET, [[bytes(1025)]], "length <= 1024"),
        (Kind.GET, [[b"k"] * 65537], "length <= 65536"),
        (Kind.GET, [["text"]], "Expected `bytes`, got `str`"),
        (Kind.GET, [b"k"], "Expected `array`, got `bytes`"),
        (Kind.GET, [[b"k"], 1], "Expected `bool`, got `int`"),
        (Kind.GET, {"keys": [b"k"]}, "Expected `array`, got `object`"),
        (Kind.GET, [], "at least length 1"),
        (Kind.GET, None, "Expected `array`, got `None`"),
        (Kind.PUT, [[b"k"], [-1], []], ">= 0"),
        (Kind.PUT, [[b"k"], [1 << 62], []], "<= 4611686018427387903"),
        (Kind.PUT, [[b"k"], [1.5], []], "Expected `int`, got `float`"),
        (Kind.PUT, [[b"k"], [1], [0]], "Expected `bool`, got `int`"),
        (Kind.PUT, [[b"k"], [1], [False, False, False, False, -1]], ">= 0"),
        (Kind.VALUES, [b"", [-1], []], ">= 0"),
        (Kind.VALUES, [b"", [1], [0]], "length <= 0"),
        (Kind.SCAN, [[], b"", b"", 1], "length >= 1"),
        (Kind.SCAN, [[65536], b"", b"", 1], "<= 65535"),
        (Kind.SCAN, [[0], b"", bytes(1025), 1], "length <= 1024"),
        (Kind.SCAN, [[0], b"", b"", 0], ">= 1"),
        (Kind.PIN, [[b"k"], 0], ">= 1"),
        (Kind.TOUCH, [[[[b"k"], b"1", 1, 9]], 1], "Invalid enum value 9"),
        (Kind.PAGE, [[], [], -1, 0], ">= 0"),
        (Kind.PAGE, [[], [], 0, 256], "<= 255"),
        (Kind.MATCHED, [-1, 0], ">= 0"),
        (Kind.DELETED, [0, 0, -1], ">= 0"),
        (Kind.HELLO, ["c" * 257], "length <= 256"),
        (Kind.ERROR, [1, "m" * 1025], "length <= 1024"),
    ],
)
def test_a_body_that_breaks_a_limit_or_a_type_is_refused(
    kind: Kind, body: Any, complaint: str
) -> None:
    with pytest.raises(ProtocolError, match=complaint):
        decode(raw(kind, body), HEAD_MAX)


def test_keys_at_their_limits_go_through() -> None:
    keys = [b"k", bytes(1024)]
    assert decode(raw(Kind.GET, [keys]), HEAD_MAX).body.keys == keys
    assert len(decode(raw(Kind.GET, [[b"k"] * 65536]), HEAD_MAX).body.keys) == 65536


def test_trailing_bytes_are_refused() -> None:
    assert "trailing" in refused(encode(Kind.PING, 1, 1, wire.Empty()) + b"\0")


@pytest.mark.parametrize("count", range(1, 30))
def test_a_cut_off_body_is_refused(count: int) -> None:
    frame = encode(Kind.PUT, 1, 1, wire.Put([b"key"], [5], wire.PutOptions()))
    assert refused(frame[: max(PREFIX_BYTES, len(frame) - count)]).startswith("PUT: ")


ARRAY, MAP, BIN, STR = b"\xdd", b"\xdf", b"\xc6", b"\xdb"
HUGE = b"\xff\xff\xff\xf0"


@pytest.mark.parametrize(
    ("kind", "start", "announced"),
    [
        (Kind.GET, b"", ARRAY),
        (Kind.GET, b"\x91", ARRAY),
        (Kind.GET, b"\x91\x91", BIN),
        (Kind.STATUSES, b"\x91", BIN),
        (Kind.ERROR, b"\x92\x01", STR),
        (Kind.TABLE, b"\x97\xa1f\x01\x01", ARRAY),
        (Kind.TABLE, b"\x97\xa1f\x01\x01\x90\x91", ARRAY),
        (Kind.TABLE, b"\x97\xa1f\x01\x01\x90\x90", ARRAY),
        (Kind.NODE_STATS, b"\x93\x92\xa1a\x01", MAP),
        (Kind.SNAPSHOT, b"\x96\x01\x01\x01\x01", ARRAY),
        (Kind.ALLOCATED, b"\x93\xc4\x00", ARRAY),
    ],
)
def test_nothing_is_allocated_by_an_announced_size(
    kind: Kind, start: bytes, announced: bytes
) -> None:
    frame = PREFIX.pack(VERSION, kind, 0, 1, 0) + start + announced + HUGE + b"\x01"
    tracemalloc.start()
    try:
        refused(frame)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 100_000


@pytest.mark.parametrize("opening", [b"\x91", b"\x81\xa1k", b"\x92\xc0"])
@pytest.mark.parametrize("kind", KINDS, ids=lambda k: k.name)
def test_deep_nesting_is_refused(kind: Kind, opening: bytes) -> None:
    for prefix in (b"", b"\x91", b"\x92\xa1c"):
        refused(PREFIX.pack(VERSION, kind, 0, 1, 0) + prefix + opening * 200_000)


# --- fuzzing


def mutated(frame: bytes, chance: random.Random) -> bytes:
    damaged = bytearray(frame)
    for _ in range(chance.randint(1, 4)):
        at = chance.randrange(len(damaged) + 1)
        match chance.randrange(5):
            case 0 if at < len(damaged):
                damaged[at] = chance.randrange(256)
            case 1 if at < len(damaged):
                damaged[at] ^= 1 << chance.randrange(8)
            case 2:
                del damaged[at : at + chance.randint(1, 8)]
            case 3:
                damaged[at:at] = chance.randbytes(chance.randint(1, 8))
            case _:
                piece = damaged[at : at + chance.randint(1, 16)]
                damaged[at:at] = piece
    return bytes(damaged)


@settings(
    max_examples=amount(100, 300), deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
@given(message=MESSAGE, seed=st.integers(0, 1 << 32))
def test_a_corrupt_frame_is_decoded_to_its_type_or_rejected(
    message: tuple[Kind, wire.Body], seed: int
) -> None:
    chance = random.Random(seed)
    frame = encode(message[0], 1, 1, message[1])
    for _ in range(20):
        damaged = mutated(frame, chance)
        try:
            head = decode(damaged, HEAD_MAX)
        except ProtocolError:
            continue
        assert type(head.body) is BODIES[Kind(head.kind)]
        assert decode(encode(Kind(head.kind), 1, 1, head.body), HEAD_MAX).body == head.body or (
            head.kind == Kind.NODE_STATS  # a NaN among the figures differs from itself
        )


@settings(max_examples=amount(100, 300), deadline=None)
@given(frame=st.binary(max_size=200))
@example(frame=b"")
def test_noise_is_refused_or_decoded_but_never_raises_anything_else(frame: bytes) -> None:
    for candidate in (frame, PREFIX.pack(VERSION, Kind.PUT, 0, 1, 1) + frame):
        try:
            decode(candidate, HEAD_MAX)
        except ProtocolError:
            continue


# --- kinds and limits


def test_the_mutating_kinds_are_exactly_the_write_requests() -> None:
    assert {
        Kind.PUT,
        Kind.FILLED,
        Kind.DELETE,
        Kind.COMMIT,
        Kind.DELETE_RANGE,
        Kind.PRUNE_DELETE,
        Kind.PIN,
        Kind.UNPIN,
        Kind.EXPIRE,
    } == wire.MUTATING


def test_a_hello_with_a_member_round_trips() -> None:
    hello = wire.Hello("c", Member("n", 3))  # type: ignore[arg-type]
    assert decode(encode(Kind.HELLO, 0, 0, hello), HEAD_MAX).body == hello


NESTED = b"\x91" * 100_000


@pytest.mark.parametrize(
    "decoder",
    [
        lambda frame: decode(PREFIX.pack(VERSION, Kind.GET, 0, 7, 0) + frame, HEAD_MAX),
        replica_messages.decode,
        messages.decode,
        fencing.decode,
    ],
    ids=["wire", "replicated", "swim", "membership"],
)
@pytest.mark.parametrize("before", [b"", b"\x98\x92\xa1a\x01"], ids=["all", "a later field"])
def test_every_decoder_rejects_deeply_nested_arrays(
    decoder: Callable[[bytes], Any], before: bytes
) -> None:
    with pytest.raises(ProtocolError):
        decoder(before + NESTED)


def test_wire_limits_on_ttls_and_members_match_the_clients_limits() -> None:
    most = milliseconds("ttl", TTL_S_MAX * 0.999_999_999)
    options = [False, False, False, False]
    for kind, body in {
        Kind.PUT: lambda ttl: [[b"k"], [1], [*options, ttl]],
        Kind.ALLOC: lambda ttl: [[b"k"], [1], [*options, ttl]],
        Kind.EXPIRE: lambda ttl: [[b"k"], ttl],
        Kind.PIN: lambda ttl: [[b"k"], ttl],
    }.items():
        assert decode(raw(kind, body(most)), HEAD_MAX)
        for ttl in (585 * 366 * 86400 * 1000, (1 << 53) - 1):
            assert "Expected `int`" in refused(raw(kind, body(ttl)))
    assert decode(raw(Kind.HELLO, ["c", ["n" * 64, 1]]), HEAD_MAX)
    assert "length" in refused(raw(Kind.HELLO, ["c", ["n" * 65, 1]]))
    assert "Expected `int`" in refused(raw(Kind.HELLO, ["c", ["n", 1 << 62]]))


def test_unknown_fields_of_a_body_are_skipped() -> None:
    body = msgspec.msgpack.encode([[b"k"], "more"])
    assert wire.decode_body(Kind.DELETE, body) == wire.Delete([b"k"])
