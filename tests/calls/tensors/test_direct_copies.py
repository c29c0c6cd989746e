"""Tensors of GPUs straight from and to the memory of a node on the same host."""

from __future__ import annotations

import gc
import logging
import mmap
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest
from fakecuda import FakeCuda
from ways import KIB, MIB, a_client, a_node

from p2pkv import Client, NodeThread
from p2pkv.calls.operations.routing import ASK
from p2pkv.calls.tensors import cuda, gpu_arena, staging
from p2pkv.calls.tensors.cuda import Run
from p2pkv.config import ClientConfig, Limits
from p2pkv.errors import BatchError, DeviceError, TensorMismatch
from p2pkv.testing.waiting import wait_for

LIMITS = Limits(message_bytes_max=4 * MIB, value_bytes_max=16 * MIB)


@pytest.fixture(scope="module")
def node() -> Iterator[NodeThread]:
    # Pages that the node takes in the middle of a test would need one more registration.
    with a_node(LIMITS, 128 * MIB, prefault=True) as node:
        yield node


def near(client: Any) -> Any:
    """The client, once it has the node's memory and may read all buckets there."""
    ops = getattr(client, "_client", client)._ops
    keys = [f"any{i}" for i in range(500)]  # of all 16 buckets

    def is_shared() -> bool:
        client.get("any")
        mapped = ops.memories([b"any"]) != [None]
        return mapped and ASK not in ops.router.published.reader.exists(keys)

    wait_for(is_shared, "the node's memory is not shared")
    return client


@pytest.fixture(scope="module", params=["auto", "asyncio"])
def kv(node: NodeThread, request: pytest.FixtureRequest) -> Iterator[Any]:
    with a_client(node, request.param) as client:
        yield near(client)


@pytest.fixture(scope="module")
def far(node: NodeThread) -> Iterator[Any]:
    """A client that copies nothing from or to the node's memory itself."""
    with a_client(node, "tcp") as client:
        yield client


@pytest.fixture(autouse=True)
def one_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tests count calls, whose number would otherwise depend on where a value lies."""
    monkeypatch.setattr(gpu_arena, "CHUNK_BYTES", 128 * MIB)


@pytest.fixture
def gpu() -> Iterator[FakeCuda]:
    yield from a_gpu(FakeCuda())


def a_gpu(fake: FakeCuda) -> Iterator[FakeCuda]:
    staging.forget_stages()
    with cuda.using(fake):
        yield fake
    staging.forget_stages()
    gpu_arena.forget()
    assert fake.faults == []
    assert fake.registered_bytes == 0


def numbers(*shape: int) -> Any:
    return np.frombuffer(bytearray(os.urandom(int(np.prod(shape)))), np.uint8).reshape(shape)


def kinds(gpu: FakeCuda) -> list[str]:
    return [line.partition(" ")[0] for line in gpu.log]


# --- puts and gets


@pytest.mark.processes
def test_a_put_is_one_copy_that_is_waited_for_before_it_is_committed(
    kv: Any, far: Any, gpu: FakeCuda
) -> None:
    data = numbers(MIB)
    array = gpu.array(np.zeros_like(data), stream=7)
    array.write_later(data)
    assert kv.put_tensor("put", array) == 1
    assert kinds(gpu)[0] == "register"
    assert gpu.log[1:] == [f"to_host {MIB} on 7", "wait for 7"]
    assert np.array_equal(far.get_tensor("put"), data)


@pytest.mark.processes
def test_a_get_is_one_copy_that_completes_before_the_call_returns(
    kv: Any, far: Any, gpu: FakeCuda
) -> None:
    data = numbers(MIB)
    far.put_tensor("get", data)
    out = gpu.array(np.zeros_like(data), stream=5)
    out.write_later(np.ones_like(data))  # comes before, as it was started before
    assert kv.get_tensor("get", out=out) is out
    assert np.array_equal(out.host, data)
    assert kinds(gpu)[0] == "register"
    assert gpu.log[1:] == [f"to_device {MIB} on 5", "wait for 5"]


@pytest.mark.processes
def test_a_batch_is_waited_for_once(kv: Any, gpu: FakeCuda) -> None:
    pool = numbers(2, 2, 16, 32 * KIB)
    keys = [f"block{i}" for i in range(16)]
    blocks = [gpu.array(pool[:, :, i], stream=3) for i in range(16)]
    assert kv.batch_put_tensor(zip(keys, blocks, strict=True)) == [1] * 16
    assert kinds(gpu) == ["register", *["to_host"] * 64, "wait"]
    gpu.log.clear()
    other = np.zeros_like(pool)
    outs = [gpu.array(other[:, :, 15 - i], stream=3) for i in range(16)]
    assert kv.batch_get_tensor(keys, outs=outs) == outs
    assert np.array_equal(other[:, :, ::-1], pool)
    assert kinds(gpu) == [*["to_device"] * 64, "wait"]


@pytest.mark.processes
def test_each_stream_of_a_batch_is_waited_for(kv: Any, gpu: FakeCuda) -> None:
    data = [numbers(100 * KIB) for _ in range(4)]
    arrays = [gpu.array(np.zeros_like(d), stream=3 + i % 2) for i, d in enumerate(data)]
    for array, d in zip(arrays, data, strict=True):
        array.write_later(d)
    keys = [f"stream{i}" for i in range(4)]
    kv.batch_put_tensor(zip(keys, arrays, strict=True))
    assert sorted(gpu.log[-2:]) == ["wait for 3", "wait for 4"]
    outs = [gpu.array(np.zeros_like(d), stream=5 + i % 2) for i, d in enumerate(data)]
    kv.batch_get_tensor(keys, outs=outs)
    assert all(np.array_equal(o.host, d) for o, d in zip(outs, data, strict=True))
    assert sorted(gpu.log[-2:]) == ["wait for 5", "wait for 6"]


@pytest.mark.processes
def test_a_batch_get_reports_hits_misses_and_mismatches_per_key(kv: Any, gpu: FakeCuda) -> None:
    data = numbers(200 * KIB)
    kv.put_tensor("found", data)
    kv.put("other", bytes(200 * KIB + 64))
    outs = [gpu.array(np.zeros(200 * KIB + (i == 3), np.uint8)) for i in range(4)]
    with pytest.raises(BatchError) as e:
        kv.batch_get_tensor(["found", "missing", "other", "found"], outs=outs)
    found, missing, other, shape = e.value.results
    assert found is outs[0]
    assert np.array_equal(outs[0].host, data)
    assert missing is None
    assert isinstance(other, TensorMismatch)
    assert isinstance(shape, TensorMismatch)
    assert not outs[3].host.any()


@pytest.mark.processes
def test_host_and_gpu_tensors_mix_in_a_put(kv: Any, gpu: FakeCuda) -> None:
    data = [numbers(300 * KIB) for _ in range(3)]
    assert kv.batch_put_tensor({"a": data[0], "b": gpu.array(data[1]), "c": data[2]}) == [1] * 3
    assert all(np.array_equal(kv.get_tensor(k), d) for k, d in zip("abc", data, strict=True))
    assert kinds(gpu) == ["register", "to_host", "wait"]


@pytest.mark.processes
def test_the_last_value_of_a_duplicate_key_in_a_batch_wins(kv: Any, gpu: FakeCuda) -> None:
    data = [numbers(300 * KIB) for _ in range(2)]
    kv.batch_put_tensor([("twice", gpu.array(data[0])), ("twice", data[1])])
    assert np.array_equal(kv.get_tensor("twice"), data[1])


@pytest.mark.processes
def test_only_puts_of_small_tensors_are_staged_in_pinned_memory(kv: Any, gpu: FakeCuda) -> None:
    for size in (1 * KIB, 5 * MIB):
        staging.forget_stages()
        data = numbers(size)
        kv.put_tensor("size", gpu.array(data))
        assert ("pinned" in kinds(gpu)) == (size == KIB)
        gpu.log.clear()
        out = gpu.array(np.zeros_like(data))
        kv.get_tensor("size", out=out)
        assert np.array_equal(out.host, data)
        assert kinds(gpu)[-2:] == ["to_device", "wait"]
        assert "pinned" not in kinds(gpu)
        gpu.log.clear()


# --- what happens meanwhile


@pytest.mark.processes
def test_a_value_overwritten_during_the_gpu_copy_is_read_again(
    kv: Any, far: Any, gpu: FakeCuda
) -> None:
    old, new = numbers(MIB), numbers(MIB)
    kv.put_tensor("torn", old)
    out = gpu.array(np.zeros_like(old))

    def overwrite() -> None:
        far.put_tensor("torn", new)
        for i in range(8):  # whatever the old value's memory is used for next
            far.put_tensor(f"filler{i}", numbers(MIB))

    gpu.library.before_copies = overwrite
    assert kv.get_tensor("torn", out=out) is out
    assert np.array_equal(out.host, new)
    assert kinds(gpu).count("to_device") == 2


@pytest.mark.processes
def test_a_key_that_is_deleted_while_the_gpu_copies_is_old_or_missing_never_torn(
    kv: Any, far: Any, gpu: FakeCuda
) -> None:
    for round in range(8):
        old = numbers(512 * KIB)
        kv.put_tensor("gone", old)
        out = gpu.array(np.zeros_like(old))

        def delete(round: int = round) -> None:
            far.delete("gone")
            for i in range(round):
                far.put_tensor(f"filler{i}", numbers(512 * KIB))

        gpu.library.before_copies = delete
        if kv.get_tensor("gone", out=out) is not None:
            assert np.array_equal(out.host, old)


def allocations(client: Any) -> int:
    """Room that the node keeps for puts."""
    (node,) = client.stats().values()
    return int(node.figures["allocations"])


@pytest.mark.processes
def test_a_driver_error_during_a_put_frees_its_allocation(
    kv: Any, far: Any, gpu: FakeCuda, monkeypatch: pytest.MonkeyPatch
) -> None:
    kv.put_tensor("refused", numbers(10))
    before = allocations(far)
    gather: Callable[..., None] = gpu.gather
    calls: list[int] = []

    def refuse(device: int, runs: list[Run], stream: int) -> None:
        calls.append(1)
        if len(calls) == 1:
            gather(device, runs[:1], stream)
            raise DeviceError("cuMemcpyDtoHAsync: an illegal address")
        gather(device, runs, stream)

    monkeypatch.setattr(gpu, "gather", refuse)
    arrays = {f"refused{i}": gpu.array(numbers(300 * KIB)) for i in range(3)}
    with pytest.raises(DeviceError, match="illegal address"):
        kv.batch_put_tensor(arrays)
    assert kinds(gpu) == ["register", "to_host", "wait"]
    assert kv.batch_exists(list(arrays)) == [False] * 3
    wait_for(lambda: allocations(far) <= before, "the node still keeps room for the put")
    assert kv.batch_put_tensor(arrays) == [1] * 3
    kv.batch_delete(list(arrays))


@pytest.mark.processes
def test_a_get_waits_for_its_started_copies_after_a_driver_error(
    kv: Any, gpu: FakeCuda, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = numbers(300 * KIB)
    kv.batch_put({"r0": b"", "r1": b""})
    kv.batch_put_tensor({"r0": data, "r1": data})
    scatter: Callable[..., None] = gpu.scatter

    def refuse(device: int, runs: list[Run], stream: int) -> None:
        scatter(device, runs[:1], stream)
        raise DeviceError("cuMemcpyHtoDAsync: an illegal address")

    monkeypatch.setattr(gpu, "scatter", refuse)
    with pytest.raises(DeviceError, match="illegal address"):
        kv.batch_get_tensor(["r0", "r1"], outs=[gpu.array(np.zeros_like(data)) for _ in range(2)])
    assert kinds(gpu) == ["register", "to_device", "wait"]


def test_all_streams_are_waited_for_though_one_fails(gpu: FakeCuda) -> None:
    arrays = [gpu.array(np.zeros(3), stream=s) for s in (3, 4)]
    for array in arrays:
        array.write_later(np.ones(3))
    mark: Callable[..., Any] = gpu.mark

    def failing(device: int, stream: int) -> Any:
        if stream == 9:
            raise DeviceError("cuEventRecord: invalid handle")
        return mark(device, stream)

    gpu.mark = failing  # type: ignore[method-assign]
    copies = cuda.DeviceCopies()
    for stream in (3, 9, 4):
        copies.on((0, stream))
        copies.mark()
    with pytest.raises(DeviceError, match="invalid handle"):
        copies.wait()
    assert all(array.host.all() for array in arrays)


# --- several GPUs


@pytest.mark.processes
@pytest.mark.parametrize("registers", [True, False])
def test_no_other_gpu_than_the_tensors_is_touched(kv: Any, registers: bool) -> None:
    data = numbers(MIB)
    for gpu in a_gpu(FakeCuda(registers)):
        out = gpu.array(np.zeros_like(data), device=3)
        kv.put_tensor("own", gpu.array(data, device=3))
        gpu_arena.forget()  # so that the get registers, too
        kv.get_tensor("own", out=out)
        assert np.array_equal(out.host, data)
        assert gpu.contexts == {3}


@pytest.mark.processes
def test_one_registration_serves_all_gpus(kv: Any, gpu: FakeCuda) -> None:
    data = {device: numbers(300 * KIB) for device in (2, 5)}
    kv.batch_put_tensor({f"gpu{n}": gpu.array(each, device=n) for n, each in data.items()})
    out = gpu.array(np.zeros_like(data[2]), device=5)
    assert np.array_equal(kv.get_tensor("gpu2", out=out).host, data[2])
    assert (kinds(gpu).count("register"), gpu.contexts) == (1, {2, 5})


@pytest.mark.processes
def test_a_put_is_not_retried_if_pinned_memory_cannot_be_allocated(
    kv: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = []

    def refuse(size: int, device: int) -> memoryview:
        asked.append(size)
        raise DeviceError("cuMemHostAlloc: out of memory")

    for gpu in a_gpu(FakeCuda(registers=False)):
        monkeypatch.setattr(gpu, "pinned", refuse)
        with pytest.raises(DeviceError, match="out of memory"):
            kv.put_tensor("unpinned", gpu.array(numbers(MIB)))
    assert len(asked) == 1
    assert not kv.exists("unpinned")


# --- other ways


@pytest.mark.processes
def test_a_put_too_large_for_the_shared_memory_path_is_staged(gpu: FakeCuda) -> None:
    """More than a quarter of the node's memory at once goes over the connection."""
    data = numbers(3 * MIB)
    with a_node(LIMITS, 8 * MIB) as node, a_client(node, "auto") as client:
        assert near(client).put_tensor("large", gpu.array(data)) == 1
        assert "pinned" in kinds(gpu)
        assert np.array_equal(client.get_tensor("large"), data)


@pytest.mark.processes
@pytest.mark.parametrize("checksums", ["remote", "always"])
def test_puts_stay_direct_with_checksums_and_only_verified_gets_are_staged(
    node: NodeThread, gpu: FakeCuda, checksums: str
) -> None:
    data = numbers(300 * KIB)
    seeds = (node.node.endpoint,)
    config = ClientConfig(cluster="ways", seeds=seeds, limits=LIMITS, checksums=checksums)
    with Client.from_config(config) as client:
        near(client).put_tensor("sum", gpu.array(data))
        assert kinds(gpu) == ["register", "to_host", "wait"]
        out = gpu.array(np.zeros_like(data))
        gpu.log.clear()
        client.get_tensor("sum", out=out)
        assert np.array_equal(out.host, data)
        # with "always" a value is compared, which takes the processor
        assert ("pinned" in kinds(gpu)) == (checksums == "always")


# --- registering


@pytest.mark.processes
def test_a_failed_registration_is_logged_once_and_transfers_still_work(
    kv: Any, caplog: pytest.LogCaptureFixture
) -> None:
    data = numbers(MIB)
    for gpu in a_gpu(FakeCuda(registers=False)):
        with caplog.at_level(logging.WARNING):
            for _ in range(3):
                kv.put_tensor("refused", gpu.array(data))
                out = gpu.array(np.zeros_like(data))
                kv.get_tensor("refused", out=out)
                assert np.array_equal(out.host, data)
        said = [r.getMessage() for r in caplog.records if "CUDA cannot register" in r.getMessage()]
        assert len(said) == 1
        assert "operation not supported" in said[0]
        assert kinds(gpu).count("register") == 1


@pytest.mark.processes
def test_a_mapping_is_registered_once_in_a_process(node: NodeThread, gpu: FakeCuda) -> None:
    data = numbers(MIB)
    with a_client(node, "auto") as one, a_client(node, "auto") as two:
        for client in (near(one), near(two)):
            client.put_tensor("once", gpu.array(data))
            client.get_tensor("once", out=gpu.array(np.zeros_like(data)))
    assert kinds(gpu).count("register") == 1


@pytest.mark.processes
def test_memory_is_registered_in_chunks_on_demand_and_copies_split_at_their_boundaries(
    kv: Any, gpu: FakeCuda, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpu_arena, "CHUNK_BYTES", 64 * KIB)
    data = numbers(300 * KIB)
    kv.put_tensor("chunks", gpu.array(data))
    out = gpu.array(np.zeros_like(data))
    kv.get_tensor("chunks", out=out)
    assert np.array_equal(out.host, data)
    assert 300 * KIB <= gpu.registered_bytes <= 6 * 64 * KIB
    copied = [int(line.split()[1]) for line in gpu.log if line.startswith("to_device")]
    assert len(copied) > 4
    assert sum(copied) == 300 * KIB
    assert max(copied) <= 64 * KIB


def test_only_pages_that_the_node_has_faulted_in_are_registered(gpu: FakeCuda) -> None:
    """Others would be taken by the client, and be charged to it."""
    view, taken = memoryview(mmap.mmap(-1, 32 * KIB)), [16 * KIB]
    reached = gpu_arena.GpuArena(view, gpu, lambda: taken[0])
    assert reached.reach([(100, KIB), (8 * KIB, KIB)], 0)
    assert gpu.log == [f"register {16 * KIB}"]
    taken[0] = 24 * KIB
    assert reached.reach([(15 * KIB, 2 * KIB)], 0)
    assert gpu.log[1:] == [f"register {8 * KIB}"]
    start = reached.address
    assert reached.cut([(start + 15 * KIB, 7, 2 * KIB)]).tolist() == [
        [start + 15 * KIB, 7, KIB],
        [start + 16 * KIB, 7 + KIB, KIB],
    ], "no copy goes beyond the end of a registration"
    assert reached.reach([(25 * KIB, KIB)], 0), "a node that takes its pages in no order"
    assert gpu.registered_bytes == 32 * KIB
    reached.end()
    assert gpu.registered_bytes == 0


def test_concurrent_threads_share_a_mappings_registrations(gpu: FakeCuda) -> None:
    """CUDA would refuse the second, and then all would be staged from there on."""
    both = threading.Barrier(2)

    class Mapping:
        view = memoryview(mmap.mmap(-1, 32 * KIB))
        taken = staticmethod(lambda: 32 * KIB)
        is_kept = staticmethod(lambda: False)

        def allow_writes(self) -> None:
            both.wait(10)

    mapping = Mapping()
    with ThreadPoolExecutor(2) as threads:
        reached = list(threads.map(gpu_arena.of, [mapping, mapping]))
    assert [each.reach([(0, KIB)], 0) for each in reached] == [True, True]


@pytest.mark.processes
def test_registrations_end_before_the_memory_is_unmapped(gpu: FakeCuda) -> None:
    with a_node(LIMITS, 32 * MIB) as node:
        with a_client(node, "auto") as client:
            near(client).put_tensor("end", gpu.array(numbers(MIB)))
            assert MIB <= gpu.registered_bytes <= 32 * MIB
        del client
        gc.collect()
        wait_for(lambda: not gpu.registered_bytes, "the registrations have ended")
        assert gpu.faults == []


@pytest.mark.processes
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_a_forked_process_leaves_registrations_alone(node: NodeThread, gpu: FakeCuda) -> None:
    with a_client(node, "auto") as client:
        near(client).put_tensor("fork", gpu.array(numbers(MIB)))
        gpu.log.clear()
        child = os.fork()
        if not child:
            gpu_arena.forget()
            os._exit(len(gpu.log))
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert gpu.registered_bytes
    del client
