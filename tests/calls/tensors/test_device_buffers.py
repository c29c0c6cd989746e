"""Registered memory of GPUs in the calls that take (address, length) pairs."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from fakecuda import FakeArray, FakeCuda
from test_direct_copies import LIMITS, a_gpu, kinds, near, numbers
from ways import KIB, a_client, a_node

from p2pkv import Client, NodeThread
from p2pkv.calls.operations.piece_tables import PieceTable
from p2pkv.calls.tensors import staging
from p2pkv.config import ClientConfig
from p2pkv.errors import BatchError, DeviceError, InvalidArgument, OutOfRange, TooLarge

pytestmark = pytest.mark.processes

PAGE = 4 * KIB


@pytest.fixture(scope="module")
def node() -> Iterator[NodeThread]:
    with a_node(LIMITS, 64 << 20) as node:
        yield node


@pytest.fixture
def gpu(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeCuda]:
    monkeypatch.setattr(staging, "STAGE_BYTES", 256 * KIB)
    yield from a_gpu(FakeCuda())


@pytest.fixture(params=["auto", "asyncio", "tcp"])
def way(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def kv(node: NodeThread, gpu: FakeCuda, way: str) -> Iterator[Any]:
    with a_client(node, way) as client:
        yield client if way == "tcp" else near(client)


@pytest.fixture
def one(node: NodeThread, gpu: FakeCuda) -> Iterator[Any]:
    with a_client(node, "auto") as client:
        yield near(client)


def pool(kv: Any, gpu: FakeCuda, data: Any, **options: Any) -> FakeArray:
    """Registers memory that kills the test if the processor touches it."""
    array = gpu.protected(data, **options)
    assert kv.register_buffer(array) == array.address
    return array


def pages(cache: FakeArray, blocks: Any) -> list[list[tuple[int, int]]]:
    """Returns the parts of some blocks of a cache whose shape is (layers, blocks, page)."""
    layers, count, page = cache.host.shape
    return [[(cache.address + (n * count + b) * page, page) for n in range(layers)] for b in blocks]


def test_a_piece_table_addresses_the_pages_of_any_block(kv: Any, gpu: FakeCuda) -> None:
    data = numbers(3, 8, PAGE)
    cache, host, wanted = pool(kv, gpu, data), bytearray(3 * PAGE), data.copy()
    table = PieceTable.of((address, PAGE, PAGE) for address, _ in pages(cache, [0])[0])
    on_host = PieceTable.of([(kv.register_buffer(host), 0, len(host))])
    assert kv.batch_put_from(["a", "b"], [(0, table), (5, table)]) == [1, 1]
    sizes = [len(host)] * 3
    assert kv.batch_get_into(["a", "b", "a"], [(7, table), (1, table), (9, on_host)]) == sizes
    assert kv.batch_get_into(["b", "a"], [(2, table), *pages(cache, [3])]) == sizes[:2]
    for block in (8, -1, 2**52, 2**64):  # The third one's offset is 0 modulo 2**64.
        with pytest.raises(InvalidArgument, match="not within a registered buffer"):
            kv.get_into("b", (block, table))
    wanted[:, [7, 1, 2, 3]] = wanted[:, [0, 5, 5, 0]]
    assert (cache.host == wanted).all()
    assert host == wanted[:, 0].tobytes()


def test_blocks_go_from_one_cache_to_another_in_the_order_of_their_streams(
    kv: Any, gpu: FakeCuda, way: str
) -> None:
    data, keys = numbers(8, 20, PAGE), [f"block{i}" for i in range(20)]
    source = pool(kv, gpu, np.zeros_like(data), stream=3, device=2)
    target = pool(kv, gpu, np.zeros_like(data), stream=4, device=2)
    source.write_later(data)
    target.write_later(np.ones_like(data))
    assert kv.reaches_directly(keys) == [way != "tcp"] * 20
    assert kv.batch_put_from(keys, pages(source, range(20))) == [1] * 20
    assert kv.get("block5") == data[:, 5].tobytes()
    sizes = kv.batch_get_into([*keys[1:], "missing"], pages(target, range(19, -1, -1)))
    assert sizes == [8 * PAGE] * 19 + [None]
    assert np.array_equal(target.host[:, :0:-1], data[:, 1:])
    assert (target.host[:, 0] == 1).all()
    assert (gpu.library.costs.launches, gpu.library.costs.copied_bytes) == (
        6 if way == "tcp" else 2,
        39 * 8 * PAGE,
    )
    assert gpu.contexts == {2}


@pytest.mark.parametrize("stream", [9, SimpleNamespace(cuda_stream=9), SimpleNamespace(ptr=9)])
def test_puts_and_gets_synchronize_only_with_the_given_stream(
    one: Any, gpu: FakeCuda, stream: Any
) -> None:
    data = numbers(200 * KIB)
    array = gpu.protected(np.zeros_like(data), device=1, stream=9)
    place = one.register_buffer(array.address, data.nbytes, device="cuda:1"), data.nbytes
    array.write_later(data)
    one.put_from("named", place, stream=stream)
    array.write_later(np.ones_like(data))
    assert one.get_into("named", place, stream=stream) == data.nbytes
    assert np.array_equal(array.host, data)
    assert {line for line in gpu.log if line.startswith("wait")} == {"wait for 9"}


def test_parts_on_the_host_and_on_two_gpus_mix(kv: Any, gpu: FakeCuda) -> None:
    first, second = (pool(kv, gpu, numbers(300 * KIB), device=n) for n in (0, 1))
    host = bytearray(b"registered")
    at = kv.register_buffer(host)
    mixed = [b"head", (first.address, 200 * KIB), (at, 10), (second.address + 1, 7), b""]
    value = b"head" + first.host[: 200 * KIB].tobytes() + host + second.host[1:8].tobytes()
    assert kv.batch_put_from(["mixed", "plain", "empty"], [mixed, b"plain", []]) == [1] * 3
    assert kv.batch_get(["mixed", "plain", "empty"]) == [value, b"plain", b""]
    head, plain, before = bytearray(6), bytearray(9), first.host.copy()
    target = [head, (second.address, 200 * KIB), (at, 5), (first.address, 100)]
    assert kv.batch_get_into(["plain", "mixed"], [plain, target]) == [5, len(value)]
    assert plain[:5] == b"plain"
    assert head + second.host[: 200 * KIB].tobytes() + host[:5] + first.host[:10].tobytes() == value
    assert np.array_equal(first.host[10:], before[10:])


def test_sizes_ranges_and_errors_are_those_of_host_memory(kv: Any, gpu: FakeCuda) -> None:
    data, array = numbers(100), pool(kv, gpu, np.zeros(400, np.uint8))
    source = pool(kv, gpu, data)
    assert kv.put("small", (source.address, 100)) == 1
    assert kv.batch_put({"part": (source.address, 9), "none": (source.address, 0)}) == [1, 1]
    assert kv.batch_get(["part", "none"]) == [data[:9].tobytes(), b""]
    targets = [(array.address + 100 * i, 50) for i in range(4)]
    ranges = [(70, None), (10, 20), (90, 20), (0, None)]
    with pytest.raises(BatchError) as e:
        kv.batch_get_into(["small"] * 4, targets, ranges=ranges, within=10)
    assert e.value.results[:2] == [30, 20]
    assert list(map(type, e.value.results[2:])) == [OutOfRange, TooLarge]
    wanted = np.zeros(400, np.uint8)
    wanted[:30], wanted[100:120] = data[70:], data[10:30]
    assert np.array_equal(array.host, wanted)
    assert kv.get_into("none", targets[0]) == 0
    assert kv.get_into("missing", targets[0]) is None


def test_a_value_that_changes_during_the_copy_is_read_again(
    one: Any, node: NodeThread, gpu: FakeCuda
) -> None:
    old, new = numbers(200 * KIB), numbers(200 * KIB)
    array = pool(one, gpu, np.zeros_like(old))
    with a_client(node, "tcp") as far:
        far.put("changes", old)
        gpu.library.before_copies = lambda: (
            [far.put(k, new) for k in ("changes", "a", "b", "c")] and None
        )
        assert one.get_into("changes", (array.address, old.nbytes)) == old.nbytes
    assert np.array_equal(array.host, new)


def test_values_that_must_be_verified_are_staged(node: NodeThread, gpu: FakeCuda) -> None:
    seeds = (node.node.endpoint,)
    config = ClientConfig(cluster="ways", seeds=seeds, limits=LIMITS, checksums="always")
    with Client.from_config(config) as kv:
        cache = pool(near(kv), gpu, numbers(50, 2, PAGE))
        assert kv.reaches_directly(["summed"]) == [False]
        kv.put_from("summed", pages(cache, [0])[0])
        gpu.log.clear()
        kv.get_into("summed", pages(cache, [1])[0])
    assert "pinned" in kinds(gpu)
    assert np.array_equal(cache.host[:, 0], cache.host[:, 1])


def test_a_get_waits_for_its_copies_when_the_driver_fails(
    kv: Any, gpu: FakeCuda, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache, scatter = pool(kv, gpu, np.zeros((2, 2, PAGE), np.uint8)), gpu.scatter
    kv.put("fails", b"\1" * 2 * PAGE)

    def refuse(device: int, runs: Any, stream: int) -> None:
        scatter(device, runs[:1], stream)
        raise DeviceError("cuMemcpyBatchAsync: an illegal address")

    monkeypatch.setattr(gpu, "scatter", refuse)
    with pytest.raises(DeviceError, match="illegal address"):
        kv.get_into("fails", pages(cache, [0])[0])
    assert cache.host[0, 0].all()


def test_adjacent_pieces_are_merged_into_one_copy(one: Any, gpu: FakeCuda) -> None:
    cache = pool(one, gpu, numbers(80, PAGE))
    one.put_from("many", [(cache.address + i * PAGE, PAGE) for i in range(80)])
    assert gpu.log[1:] == [f"to_host {80 * PAGE} on 1", "wait for 1"]


def test_no_copy_reaches_from_one_registered_buffer_into_the_next(one: Any, gpu: FakeCuda) -> None:
    """They may be two allocations, and CUDA refuses a copy that lies in both."""
    array, half = gpu.protected(numbers(2, 100 * KIB)), 100 * KIB
    halves = [(one.register_buffer(array.address + at, half, device=0), half) for at in (0, half)]
    one.put_from("halves", halves)
    assert gpu.log[1:] == [f"to_host {half} on 1"] * 2 + ["wait for 1"]


def test_a_load_calls_no_python_function_for_a_block_or_a_piece(
    one: Any, gpu: FakeCuda, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache, keys = pool(one, gpu, numbers(80, 100, 64)), [f"counted{i}" for i in range(100)]
    one.batch_put(dict.fromkeys(keys, bytes(80 * 64)))
    monkeypatch.setattr(gpu, "scatter", lambda *_: None)

    def calls(blocks: int) -> int:
        events, targets = list[str](), pages(cache, range(blocks))
        gc.collect()  # A collection in between would run finalizers.
        sys.setprofile(lambda _, event, __: events.append(event))
        try:
            assert all(one.reaches_directly(keys[:blocks]))
            assert all(one.batch_get_into(keys[:blocks], targets))
        finally:
            sys.setprofile(None)
        return events.count("call")

    calls(100)  # The first load registers the node's memory.
    assert calls(100) < calls(2) + 50


def test_invalid_registrations_and_gpu_ranges_are_rejected(one: Any, gpu: FakeCuda) -> None:
    array = pool(one, gpu, np.zeros((4, 100), np.uint8), device=1)
    at, constant = array.address, np.zeros(10, np.uint8)
    constant.flags.writeable = False
    source = pool(one, gpu, constant).address
    one.put("refused", (source, 10))
    for says, call in {
        "overlap the registered": lambda: one.register_buffer(at + 399, 1, device=1),
        "is on GPU 1": lambda: one.register_buffer(array, device=0),
        "memory of one GPU": lambda: one.register_buffer(4096, 8, device="cuda"),
        "registered as host memory": lambda: one.register_buffer(at, 8),
        "is in host memory": lambda: one.register_buffer(bytearray(8), device=0),
        "must be contiguous": lambda: one.register_buffer(gpu.array(numbers(4, 4)[:, :2])),
        "must be writable": lambda: one.get_into("refused", (source, 10)),
        "401 bytes at": lambda: one.get_into("refused", [(at, 1), (at, 401)]),
        "-1 bytes at": lambda: one.put_from("refused", [(at, 1), (at + 5, -1)]),
        "0x10000000000000000": lambda: one.put_from("refused", [(at, 1), (1 << 64, 1)]),
        "stream = 'x'": lambda: one.get_into("refused", (at, 10), stream="x"),
        "1 for 2 keys": lambda: one.batch_get_into(["a", "b"], [(at, 10)]),
    }.items():
        with pytest.raises(InvalidArgument, match=says):
            call()
    one.unregister_buffer(array)
    with pytest.raises(InvalidArgument, match="not within a registered buffer"):
        one.get_into("refused", (at, 10))
