"""Every shape of argument takes the index or the native call, and moves the right bytes."""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
import tracemalloc
from collections.abc import Callable, Iterator
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from ways import KIB, MIB, a_node

import p2pkv
from p2pkv import AsyncClient, BatchError, Client, ClientConfig, InvalidArgument, NodeThread
from p2pkv.calls.drivers import async_driver, fast_path
from p2pkv.calls.operations.client_calls import Operations
from p2pkv.calls.operations.piece_tables import PieceTable
from p2pkv.config import Limits
from p2pkv.errors import OutOfRange, TooLarge
from p2pkv.testing.waiting import wait_for

pytestmark = pytest.mark.processes

PACKAGE = str(Path(p2pkv.__file__).parent)
CALLS_MAX = 20
KEYS = [f"k{i}" for i in range(32)]
PIECE, PIECES = 128, 8
SIZE = PIECE * PIECES
GAP = 3
"""Pieces lie this far apart, since adjacent ones would be joined."""


class Counted:
    """A client of either kind. ``calls`` is how many Python calls in p2pkv its last call made."""

    def __init__(self, config: ClientConfig, kind: Any) -> None:
        self.loop = asyncio.new_event_loop()
        self.client = kind.from_config(config)
        self.calls = 0

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def count(frame: Any, event: str, _: object) -> None:
            self.calls += event == "call" and frame.f_code.co_filename.startswith(PACKAGE)

        def call(*arguments: Any, **options: Any) -> Any:
            self.calls, before = 0, sys.getprofile()
            sys.setprofile(count)
            try:
                result = getattr(self.client, name)(*arguments, **options)
                return (
                    self.loop.run_until_complete(result) if inspect.iscoroutine(result) else result
                )
            finally:
                sys.setprofile(before)

        return call

    def natively(self, name: str, *arguments: Any, **options: Any) -> Any:
        """Returns the result of a call that made few Python calls.

        The call is repeated, because connecting and reserving memory take an operation.
        """
        counts = []
        for _ in range(20):
            result = getattr(self, name)(*arguments, **options)
            if self.calls <= CALLS_MAX:
                return result
            counts.append(self.calls)
        raise AssertionError(f"{name} made {counts} Python calls")


@pytest.fixture(scope="module")
def node() -> Iterator[NodeThread]:
    with a_node(Limits()) as node:
        yield node


@pytest.fixture(
    scope="module",
    params=[
        (Client, "auto", "demand"),
        (Client, "auto", "always"),
        (Client, "tcp", "demand"),
        (Client, "tcp", "always"),
        (AsyncClient, "auto", "demand"),
        (AsyncClient, "tcp", "demand"),
    ],
    ids=lambda param: f"{param[0].__name__}-{param[1]}-{param[2]}",
)
def kv(request: pytest.FixtureRequest, node: NodeThread) -> Iterator[Counted]:
    kind, path, checksums = request.param
    config = ClientConfig(
        cluster="ways", seeds=(node.node.endpoint,), timeout_s=60.0, path=path, checksums=checksums
    )
    with pytest.MonkeyPatch.context() as patch:
        # The native call waits for every answer, so the counts do not depend on the machine's load.
        patch.setitem(fast_path.BLOCKING, "sleep_ns", 10**10)
        patch.setitem(fast_path.ON_A_LOOP, "sleep_ns", 10**10)
        patch.setattr(async_driver, "TIME_SLICE_NS", 10**10)
        kv = Counted(config, kind)
        wait_for(lambda: kv.put("warm", b"up") and kv.calls <= CALLS_MAX, "a data connection")
        # A new node publishes its buckets in the index at its next tick.
        wait_for(lambda: kv.batch_get(KEYS) and kv.calls <= CALLS_MAX, "the index")
        yield kv
        kv.close()
        kv.loop.close()


class Pool:
    """Registered memory with random contents."""

    def __init__(self, kv: Counted, size: int = MIB) -> None:
        self.memory = bytearray(os.urandom(size))
        self.address = kv.register_buffer(self.memory)
        self._used = 0

    def places(self, lengths: list[int]) -> list[tuple[int, int]]:
        """Returns places of these lengths that were not handed out before."""
        *starts, self._used = accumulate([n + GAP for n in lengths], initial=self._used)
        return [(self.address + start, n) for start, n in zip(starts, lengths, strict=True)]

    def view(self, place: tuple[int, int]) -> memoryview:
        return memoryview(self.memory)[place[0] - self.address :][: place[1]]

    def read(self, places: list[tuple[int, int]]) -> bytes:
        return b"".join(map(self.view, places))


@pytest.fixture
def pool(kv: Counted) -> Iterator[Pool]:
    pool = Pool(kv)
    yield pool
    kv.unregister_buffer(pool.address)


SHAPES: dict[str, Callable[[Pool, list[tuple[int, int]]], Any]] = {
    "a buffer": lambda pool, places: pool.view(places[0]),
    "an address": lambda pool, places: places[0],
    "buffers": lambda pool, places: [pool.view(place) for place in places],
    "arrays": lambda pool, places: tuple(np.frombuffer(pool.view(p), "f2") for p in places),
    "addresses": lambda pool, places: places,
    "numpy's addresses": lambda pool, places: [(np.uint64(a), np.int32(n)) for a, n in places],
    "a block": lambda pool, places: (3, PieceTable.of((a - 3 * n, n, n) for a, n in places)),
    "both": lambda pool, places: [pool.view(places[0]), *places[1:]],
}


@pytest.mark.parametrize("shape", SHAPES)
def test_each_shape_of_memory_takes_few_python_calls(kv: Counted, pool: Pool, shape: str) -> None:
    lengths = [SIZE] if shape in ("a buffer", "an address") else [PIECE] * PIECES
    sources, targets = ([pool.places(lengths) for _ in KEYS] for _ in range(2))
    values, into = ([SHAPES[shape](pool, p) for p in each] for each in (sources, targets))
    wanted = list(map(pool.read, sources))
    assert kv.natively("batch_put_from", tuple(KEYS), tuple(values)) == [1] * len(KEYS)
    assert kv.natively("batch_get_into", tuple(KEYS), tuple(into)) == [SIZE] * len(KEYS)
    assert list(map(pool.read, targets)) == kv.batch_get(KEYS) == wanted
    assert kv.natively("put_from", "one", values[0]) == 1
    assert kv.natively("get_into", "one", into[1]) == SIZE
    assert pool.read(targets[1]) == wanted[0]


def test_keys_may_be_any_iterable(kv: Counted) -> None:
    values = {key: key.encode() for key in KEYS}
    kv.natively("batch_put", values)
    for keys in (tuple(KEYS), values.keys(), np.array(KEYS)):
        assert kv.natively("batch_get", keys) == list(values.values())
        assert kv.natively("batch_exists", keys) == [True] * len(KEYS)
        assert kv.natively("match_prefix", keys) == len(KEYS)
    assert kv.batch_put_from(iter(["a", "b"]), iter([[b"1", b"2"], b"3"])) == [1, 1]
    assert kv.batch_get(iter(["a", "b"])) == [b"12", b"3"]


def test_ranges_take_few_python_calls(kv: Counted, pool: Pool) -> None:
    value = os.urandom(40 * KIB)
    kv.put("r", value)
    keys = ["r"] * 5 + ["absent"]
    ranges = [(0, 10), (7, None), (len(value), None), (5, 0), (len(value) - 1, 1), (3, 4)]
    wanted = [value[:10], value[7:], b"", b"", value[-1:]]
    assert kv.natively("batch_get_range", keys, tuple(ranges)) == [*wanted, None]
    targets = [pool.places([3, 0, len(value)]) for _ in keys]
    before = list(map(pool.read, targets))
    assert kv.natively("batch_get_into", keys, targets, ranges=ranges) == [*map(len, wanted), None]
    for target, new, old in zip(targets, [*wanted, b""], before, strict=True):
        assert pool.read(target) == new + old[len(new) :]
    assert kv.natively("get_range", "r", 9, 2) == value[9:11]
    assert kv.natively("get_into", "r", targets[0], offset=100, length=5) == 5
    assert pool.read(targets[0])[:5] == value[100:105]
    for offset, length in ((len(value) + 1, None), (1, len(value))):
        with pytest.raises(OutOfRange):
            kv.get_range("r", offset, length)


@pytest.mark.parametrize(
    ("gathered", "scattered"),
    [
        ([], []),
        ([0, 0], [0, 5]),
        ([0, 1, 0, 200, 39, 0], [0, 0, 100, 1, 0, 500, 7]),
        ([70_001, 0, 1, 4096], [16_300, 1, 0, 99, 60_000]),
        ([7] * 3000, [11] * 2500),  # A system call takes 1,024 pieces.
    ],
    ids=["none", "empty", "short", "long", "many"],
)
def test_uneven_pieces_are_filled_in_order_and_nothing_else_is_written(
    kv: Counted, pool: Pool, gathered: list[int], scattered: list[int]
) -> None:
    sources = [pool.places(gathered) for _ in range(2)]
    targets = [pool.places(scattered) for _ in range(3)]
    wanted = bytearray(pool.memory)
    for source, target in zip(sources, targets[::2], strict=True):
        rest = pool.read(source)
        for address, length in target:
            part, rest = rest[:length], rest[length:]
            wanted[address - pool.address : address - pool.address + len(part)] = part
    size = sum(gathered)
    assert kv.natively("batch_put_from", ["a", "b"], sources) == [1, 1]
    assert kv.natively("batch_get_into", ["a", "absent", "b"], targets) == [size, None, size]
    assert pool.memory == wanted


def test_pieces_that_are_too_small_stay_unchanged(kv: Counted, pool: Pool) -> None:
    kv.batch_put({"a": b"a" * 100, "b": b"b" * 100})
    targets = [pool.places([50, 0, 49]), pool.places([50, 50])]
    before = pool.read(targets[0])
    with pytest.raises(BatchError) as raised:
        kv.batch_get_into(["a", "b"], targets)
    assert isinstance(raised.value.results[0], TooLarge)
    assert raised.value.results[1] == 100
    assert list(map(pool.read, targets)) == [before, b"b" * 100]


def test_addresses_are_checked_against_each_pool(kv: Counted) -> None:
    memory = memoryview(bytearray(os.urandom(500)))
    pools = [memory[:100], memory[100:200], memory[300:400].toreadonly(), memory[450:]]
    at, *_ = map(kv.register_buffer, pools)
    try:
        inside = [(at + 499, 1), (at, 100), (at + 100, 100), (at + 300, 100), (at + 200, 0)]
        kv.natively("put_from", "k", inside)
        wanted, before = b"".join(memory[a - at :][:n] for a, n in inside), bytes(memory)
        outside = [(at - 1, 1), (at + 99, 2), (at + 200, 1), (at + 250, 0), (at + 450, 51), (0, 1)]
        for place in [*outside, (at, -1), (-at, 1), (at + 1, 2**64 - 1), (at + 2**64, 1)]:
            for call in (kv.put_from, kv.get_into):
                with pytest.raises(InvalidArgument, match="not within a registered buffer"):
                    call("k", [(at, 100), bytearray(500), place])
        with pytest.raises(InvalidArgument, match="must be writable"):
            kv.get_into("k", [(at + 300, 100), bytearray(500)])
    finally:
        for each in pools:
            kv.unregister_buffer(each)
    with pytest.raises(InvalidArgument, match="not within a registered buffer"):
        kv.get_into("k", [(at, 100), bytearray(500)])
    assert (kv.get("k"), bytes(memory)) == (wanted, before)


def test_every_piece_of_a_block_must_be_in_a_registered_buffer(kv: Counted, pool: Pool) -> None:
    table = PieceTable.of([(pool.address, 0, 10), (pool.address, MIB // 4, MIB // 4)])
    kv.natively("put_from", "k", (3, table))
    wanted, before = pool.read(table.places(3)), bytes(pool.memory)
    for block in (4, -1, 2**46, 2**64):  # The third one's offset is 0 modulo 2**64.
        for call in (kv.put_from, kv.get_into):
            with pytest.raises(InvalidArgument, match="not within a registered buffer"):
                call("k", (block, table))
    with pytest.raises(InvalidArgument, match="must support the buffer protocol"):
        kv.put("k", (3, table))
    assert (kv.get("k"), bytes(pool.memory)) == (wanted, before)


def test_only_put_from_accepts_a_list_of_parts_and_nesting_is_rejected(kv: Counted) -> None:
    for call, value in ((kv.put, [b"a"]), (kv.put, ()), (kv.put_from, [[b"a"]])):
        with pytest.raises(InvalidArgument, match="must support the buffer protocol"):
            call("k", value)


def test_no_buffer_is_held_after_a_call(kv: Counted) -> None:
    parts = [bytearray(b"part") for _ in range(100)]
    kv.natively("put_from", "k", parts)
    kv.natively("get_into", "k", parts)
    for part in parts:
        part.clear()  # This raises BufferError while anyone holds the buffer.


def test_host_tensors_stay_on_the_fast_path(kv: Counted, monkeypatch: pytest.MonkeyPatch) -> None:
    tensor, out = np.arange(64, dtype="f4").reshape(8, 8), np.zeros((8, 8), "f4")
    kv.natively("get", "warm")
    monkeypatch.delattr(type(kv.client._ops), "context")
    assert kv.put_tensor("t", tensor) == 1
    assert kv.get_tensor("t", out=out) is out
    assert (out == tensor).all()


@pytest.mark.parametrize("dtype", ["float16", "bool", "complex64"])
def test_a_small_tensor_takes_the_native_call(kv: Counted, dtype: str) -> None:
    tensor = np.arange(60).reshape(3, 20).astype(dtype)
    assert kv.natively("put_tensor", "tensor", tensor) == 1
    found = kv.natively("get_tensor", "tensor")
    np.testing.assert_array_equal(found, tensor, strict=True)
    assert (found.flags.writeable, found.ctypes.data % 64) == (True, 0)


def test_a_batch_of_tensors_stays_on_the_fast_path(kv: Counted, monkeypatch) -> None:
    tensors = {key: np.full(i % 4, i, "u1") for i, key in enumerate(KEYS[:8])}
    outs = list(map(np.zeros_like, tensors.values()))
    monkeypatch.delattr(Operations, "context")
    kv.batch_put_tensor(tensors)
    for found in kv.batch_get_tensor(tensors), kv.batch_get_tensor(tensors, outs=outs):
        assert list(map(list, found)) == list(map(list, tensors.values()))


def test_a_large_tensor_is_not_copied_twice(kv: Counted) -> None:
    tensor = np.ones(8 * MIB, "u1")
    tracemalloc.start()
    try:
        kv.put_tensor("large", tensor)
        assert tracemalloc.get_traced_memory()[1] < 4 * MIB
        found = kv.get_tensor("large")
        assert tracemalloc.get_traced_memory()[1] < 12 * MIB
    finally:
        tracemalloc.stop()
    assert found.all()


def test_deletes_take_the_native_call(kv: Counted, monkeypatch) -> None:
    kv.batch_put(dict.fromkeys(KEYS[:2], b"v"))
    monkeypatch.delattr(Operations, "context")
    assert kv.delete(KEYS[0]) is True
    assert kv.batch_delete(KEYS[:2]) == [False, True]
    assert kv.batch_exists(KEYS[:2]) == [False, False]


def test_a_scan_holds_a_bounded_number_of_bytes(node: NodeThread) -> None:
    kv, sizes = node.client(timeout=60), [4 * MIB] * 16 + [17 * MIB, 0]
    for i, size in enumerate(sizes):
        kv.put(f"scanned/{i}", bytes(size))
    tracemalloc.start()
    try:
        assert sorted(len(value) for _, value in kv.scan("scanned/")) == sorted(sizes)
        assert tracemalloc.get_traced_memory()[1] < 40 * MIB
    finally:
        tracemalloc.stop()
        kv.delete_range("scanned/")
