"""The Mooncake shim with real nodes, and mock GPU memory that the CPU cannot read.

The mock runs a stream's work only when someone waits for it, so a missing wait gives wrong bytes.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from unittest import mock

import numpy as np
import pytest
from clusters import Cluster
from fakecuda import FakeCuda
from keyside import NEW, key_file
from timeouts import PATIENT_ENVIRON

from p2pkv import Client
from p2pkv.adapters.mooncake import ErrorCode, MooncakeDistributedStore
from p2pkv.calls.tensors import cuda, gpu_arena, registrar, staging
from p2pkv.config import CacheConfig
from p2pkv.errors import DeviceError
from p2pkv.host import cuda_state
from p2pkv.protocol.buffers import address_of
from p2pkv.testing.waiting import wait_for

INVALID = ErrorCode.INVALID_PARAMS
LAYERS, BLOCKS, PAGE, DEVICE = 8, 32, 8 << 10, 3
BLOCK = LAYERS * PAGE
KEYS, SIZES = [f"block{n}" for n in range(BLOCKS)], [[PAGE] * LAYERS] * BLOCKS
OFFSETS = [list(range(0, BLOCK, PAGE))] * BLOCKS
NODE = {"memory_limit_bytes": 16 << 20, "prefault": True}
both_paths = pytest.mark.parametrize("path", ["auto", "tcp"])


@pytest.fixture(scope="module")
def cluster(etcd):
    with Cluster(1, etcd=etcd, **NODE) as cluster:
        yield cluster


@pytest.fixture
def gpu(monkeypatch):
    monkeypatch.setattr(registrar, "gpus_of_host", lambda: 1)
    monkeypatch.setattr(registrar, "POLL_S", 0.01)
    staging.forget_stages()
    with cuda.using(gpu := FakeCuda()):
        yield gpu
        staging.forget_stages()
        gpu_arena.forget()
    assert gpu.faults == []


@contextmanager
def store_of(cluster, segment=0, **settings):
    settings |= {"cluster": cluster.name, "etcd__endpoints": ",".join(cluster.etcd.endpoints)}
    environ = {f"P2PKV_{name.upper()}": str(value) for name, value in settings.items()}
    with closing(MooncakeDistributedStore()) as store:
        with mock.patch.dict(os.environ, environ | PATIENT_ENVIRON):
            assert store.setup("localhost", "P2PHANDSHAKE", segment, 0, "tcp", "", "") == 0
        yield store


@pytest.fixture
def path():
    return "auto"


@pytest.fixture
def store(cluster, gpu, path):
    with store_of(cluster, path=path) as store:
        store.remove_all()
        if path == "auto":
            await_dma(store, gpu)
        yield store


def await_dma(store, gpu):
    assert store.register_buffer(gpu.allocate(1, DEVICE), 1) == 0
    client = store._ready().client
    wait_for(lambda: store.get_batch(KEYS) and all(client.reaches_directly(KEYS)), "DMA is used")


class KvCache:
    """A paged cache with random bytes, which is registered in adjacent ``chunks``."""

    def __init__(self, store, gpu, device=DEVICE, chunks=1):
        chance = np.random.default_rng(len(gpu.library.allocations.all))
        size = BLOCKS * BLOCK
        # The margins keep it apart from other registered memory.
        memory = chance.integers(0, 256, size + 2 * PAGE, np.uint8)
        self.address = gpu.protected(memory, device).address + PAGE
        self.end, self.bytes = self.address + size, memory[PAGE:-PAGE]
        self.pages = np.arange(self.address, self.end, PAGE).reshape(LAYERS, BLOCKS).T.tolist()
        step = -(-size // chunks)
        for start in range(self.address, self.end, step):
            assert store.register_buffer(start, min(step, self.end - start)) == 0

    def blocks(self):
        return [self.bytes.reshape(LAYERS, BLOCKS, PAGE)[:, n].tobytes() for n in range(BLOCKS)]


def move_whole(store, source, target, count=BLOCKS):
    keys, sizes = KEYS[:count], SIZES[:count]
    assert store.batch_put_from_multi_buffers(keys, source.pages[:count], sizes) == [0] * count
    assert store.batch_get_into_multi_buffers(keys, target.pages[:count], sizes) == [BLOCK] * count


def move_in_sessions(store, source, target, count=BLOCKS):
    keys = KEYS[:count]

    def in_two_steps(call, cache):
        for layers in ([5, 0, 1, 4], [2, 3, 7, 6]):
            lists = [np.array(c)[:count, layers].tolist() for c in (cache.pages, SIZES, OFFSETS)]
            assert call(keys, *lists) == [BLOCK // 2] * count

    assert store.batch_put_session_start(keys, [BLOCK] * count) == [0] * count
    in_two_steps(store.batch_put_from_multi_buffer_ranges, source)
    assert store.batch_put_session_end(keys) == store.batch_get_session_start(keys) == [0] * count
    in_two_steps(store.batch_get_into_multi_buffer_ranges, target)
    store.batch_get_session_end(keys)


both_moves = pytest.mark.parametrize("move", [move_whole, move_in_sessions])


@both_paths
@both_moves
@pytest.mark.parametrize("chunks", [1, 7])
def test_a_background_thread_moves_blocks_without_disturbing_the_engine(store, gpu, move, chunks):
    gpu.put_on(cuda.LEGACY_STREAM, kernel := mock.Mock())
    with gpu.capturing(), ThreadPoolExecutor(1) as thread:
        source, target = KvCache(store, gpu, chunks=chunks), KvCache(store, gpu, chunks=chunks)
        thread.submit(move, store, source, target).result()
    assert target.blocks() == source.blocks() == store.get_batch(KEYS)
    assert not kernel.called, "a copy has waited for the engine's stream"
    assert gpu.contexts == {DEVICE}


@both_paths
@both_moves
def test_driver_calls_do_not_grow_with_the_batch(store, gpu, move):
    source, target, calls = KvCache(store, gpu), KvCache(store, gpu), []
    for count in (BLOCKS, BLOCKS // 4, BLOCKS):  # The first round also creates the streams.
        store.remove_all()
        before = gpu.library.calls
        move(store, source, target, count)
        calls.append(gpu.library.calls - before)
    assert calls[2] <= calls[1] < 64


@both_paths
def test_single_buffers_and_ranges(store, gpu):
    source, target = KvCache(store, gpu), KvCache(store, gpu, chunks=2)
    assert store.put_from("k", source.address + 1, BLOCK) == 0
    assert store.upsert_from("k", source.address, BLOCK) == 0
    expected, half = target.bytes.copy(), len(target.bytes) // 2
    assert store.get_into("k", target.address, BLOCK - 1) == INVALID
    assert store.get_into("k", target.address + half - 9, 2 * BLOCK) == BLOCK
    expected[half - 9 : half - 9 + BLOCK] = source.bytes[:BLOCK]
    # The last two ranges overrun the buffer and the value.
    ranges = [[[7, 0, half - 1, 200]]], [[[3, 0, 0, BLOCK]]], [[[100, 0, 2, 1]]]
    assert store.get_into_ranges([target.address], [["k"]], *ranges) == [[[100, 0, *[INVALID] * 2]]]
    expected[7:107] = source.bytes[3:103]
    assert np.array_equal(target.bytes, expected)


@both_paths
def test_one_call_may_mix_the_host_and_several_gpus(store, gpu):
    one, other, host = KvCache(store, gpu), KvCache(store, gpu, 5), np.ones(2 * PAGE, np.uint8)
    at = host.ctypes.data
    assert store.register_buffer(at, host.nbytes) == 0
    assert store.put_from_with_metadata("k", one.address, at, PAGE, 3) == 0
    value = b"\1\1\1" + one.bytes[:PAGE].tobytes()
    targets = [[other.address, one.address], [at], [at + PAGE + 3, other.address + PAGE]]
    sizes = [[PAGE, 3], [PAGE + 3], [3, PAGE]]
    assert store.batch_get_into_multi_buffers(["k"] * 3, targets, sizes) == [PAGE + 3] * 3
    assert other.bytes[: 2 * PAGE].tobytes() == value[:PAGE] + value[3:]
    assert (one.bytes[:3].tobytes(), host[: PAGE + 3].tobytes()) == (value[PAGE:], value)
    assert gpu.contexts == {DEVICE, 5}


def test_tensors_by_address(cluster, gpu):
    torch = pytest.importorskip("torch")
    from fakecuda.torch_shim import FakeTorchGpu

    tensor = torch.rand(64, 48).bfloat16().T
    with FakeTorchGpu(gpu, DEVICE).installed() as shim, store_of(cluster) as store:
        cache = KvCache(store, gpu)
        places = [cache.address, cache.address + BLOCK], [BLOCK] * 2
        assert store.put_tensor("tensor", tensor) == 0
        found, missing = store.batch_get_tensor_into(["tensor", "none"], *places)
        assert (found.data_ptr(), missing) == (cache.address + 64, None)
        assert shim.contents(found).equal(tensor)
        assert store.batch_put_tensor_from(["copy", "no tensor"], *places) == [0, INVALID]
        assert store.get_tensor("copy").equal(tensor)


def test_a_bad_address_fails_only_its_key(store, gpu):
    cache = KvCache(store, gpu)
    at = cache.address
    bad = [(at - 1, 2), (cache.end - 1, 2), (cache.end, 0), (at, -1), (-9, 1), (1 << 70, 1)]
    bad += [(at, (1 << 63) - 1), (gpu.allocate(PAGE, DEVICE), 1)]
    places = [(at + 8, 8), *bad]
    batch = KEYS[: len(places)], [[at, a] for a, _ in places], [[8, n] for _, n in places]
    assert store.batch_put_from_multi_buffers(*batch) == [0] + [INVALID] * len(bad)
    assert store.batch_get_into_multi_buffers(*batch) == [16] + [INVALID] * len(bad)
    assert store.register_buffer(at + 1, 1) == store.unregister_buffer(at + 1) == INVALID
    assert store.unregister_buffer(at) == 0
    assert set(store.batch_get_into_multi_buffers(*batch)) == {INVALID}
    assert store.register_buffer(at, PAGE) == 0  # vLLM does this when it wakes up.
    assert store.batch_get_into_multi_buffers(*batch)[0] == 16
    with mmap.mmap(-1, PAGE, prot=0) as neither:
        assert store.register_buffer(address_of(memoryview(neither)), PAGE) == INVALID


@pytest.mark.parametrize("is_loaded", [False, True])
def test_a_host_program_never_initializes_cuda(cluster, monkeypatch, is_loaded):
    library = mock.Mock(**{"cuDeviceGetCount.return_value": 3})  # CUDA_ERROR_NOT_INITIALIZED

    def load(name, mode=0):
        if mode & os.RTLD_NOLOAD and not is_loaded:
            raise OSError(name)
        return library

    monkeypatch.setattr(cuda, "_driver", None)
    for module in cuda, cuda_state:
        monkeypatch.setattr(module, "ctypes", mock.Mock(wraps=ctypes, CDLL=load))
    host = np.ones(PAGE, np.uint8)
    with store_of(cluster) as store:
        assert store.register_buffer(4096, PAGE) == INVALID
        assert store.register_buffer(host.ctypes.data, PAGE) == 0
        assert store.upsert_from("host", host.ctypes.data, PAGE) == 0
        assert store.get_into("host", host.ctypes.data, PAGE) == PAGE
    assert not library.cuInit.called
    library.cuDeviceGetCount.return_value = 0
    assert cuda.is_initialized() == is_loaded


@pytest.mark.parametrize(("given", "limit"), [("", 1 << 20), ("4MiB", 4 << 20), ("0", 0)])
def test_node_memory_beyond_the_registration_limit_is_staged(
    cluster, gpu, monkeypatch, given, limit
):
    monkeypatch.setattr("p2pkv.calls.tensors.page_tables.REGISTERED_BYTES_MIN", 1 << 20)
    with store_of(cluster, mooncake_gpu_registered_bytes_max=given) as store:
        store.remove_all()
        source, target = KvCache(store, gpu), KvCache(store, gpu)
        registering = store._memory._gpu._registrar
        wait_for(lambda: store.get_batch(KEYS) and registering.mappings(), "the node is mapped")
        registering.stop()
        wait_for(lambda: registering.step() is None, "nothing more is registered")
        move_whole(store, source, target)
        assert target.blocks() == source.blocks()
        assert gpu.registered_bytes == limit


def test_an_invalid_registration_limit_fails_the_setup(monkeypatch, caplog):
    monkeypatch.setenv(variable := "P2PKV_MOONCAKE_GPU_REGISTERED_BYTES_MAX", "much")
    with closing(MooncakeDistributedStore()) as store:
        assert store.setup_dummy(0, 0, "") == INVALID
    assert variable in caplog.text


def test_an_embedded_node_serves_gpu_memory(etcd, gpu):
    """LMDeploy always contributes memory, and registers each layer separately."""
    with Cluster(0, etcd=etcd) as empty, store_of(empty, 16 << 20) as store:
        source, target = (KvCache(store, gpu, chunks=LAYERS) for _ in range(2))
        move_whole(store, source, target)
        assert target.blocks() == source.blocks()


@pytest.mark.parametrize("path", ["tcp"])
def test_concurrent_loads_free_no_pinned_memory(store, gpu, monkeypatch):
    """CUDA may wait for the engine's kernels before it frees such memory."""
    source, scatter, together = KvCache(store, gpu), gpu.scatter, threading.Barrier(6, timeout=60)
    targets = [KvCache(store, gpu) for _ in range(together.parties)]
    assert store.put_batch(KEYS, source.blocks()) == 0
    monkeypatch.setattr(gpu, "scatter", lambda *given: (together.wait(), scatter(*given)))
    with ThreadPoolExecutor(len(targets)) as threads:
        for target in targets:
            threads.submit(store.batch_get_into_multi_buffers, KEYS, target.pages, SIZES)
    assert all(target.blocks() == source.blocks() for target in targets)
    assert gpu.page_locked_bytes == len(targets) * staging.STAGE_BYTES


def test_a_read_only_tenant_loads_from_disk_after_a_restart(etcd, gpu, tmp_path, monkeypatch):
    disk = {"disk_path": [str(tmp_path / "disk")], "disk_limit": 256 << 20}
    with Cluster(
        1,
        etcd=etcd,
        key_file=key_file(tmp_path / "key", NEW),
        disk_writes_per_day=0,
        **NODE,
        **disk,
    ) as own:
        with store_of(own, key_file=own.add_tenant("a")) as store:
            move_in_sessions(store, source := KvCache(store, gpu), KvCache(store, gpu))
        own["n0"].terminate()
        own["n0"].kept_memory.unlink(missing_ok=True)
        own["n0"].start()
        own.wait_settled()
        monkeypatch.setattr(Client, "touch_prompts", denied := mock.Mock())
        with store_of(own, key_file=own.tenant_key("a", read_only=True)) as store:
            target = KvCache(store, gpu)
            assert store.batch_get_session_start(KEYS) == [0] * BLOCKS
            store.batch_get_into_multi_buffer_ranges(KEYS, target.pages, SIZES, OFFSETS)
    assert target.blocks() == source.blocks()
    assert not denied.called


# -- failed gets


@both_paths
def test_no_copy_outlives_a_driver_error(store, gpu, monkeypatch):
    cache, scatter = KvCache(store, gpu), gpu.scatter
    assert store.put_batch(KEYS, cache.blocks()) == 0

    def fail_halfway(device, runs, stream):
        scatter(device, runs[: len(runs) // 2], stream)
        raise DeviceError("the other copies were rejected")

    monkeypatch.setattr(gpu, "scatter", fail_halfway)
    codes = store.batch_get_into_multi_buffers(KEYS, cache.pages, SIZES)
    assert (set(codes), gpu.library.copying) == ({ErrorCode.TRANSFER_FAIL}, {})


@pytest.mark.parametrize("path", ["tcp"])
def test_a_late_response_is_not_written_after_its_get_has_failed(cluster, store, gpu):
    target, host, cache = KvCache(store, gpu), np.zeros(BLOCK, np.uint8), store._ready()
    assert store.register_buffer(host.ctypes.data, BLOCK) == store.put("k", b"x" * BLOCK) == 0
    before, patient, cache.config = (
        target.blocks(),
        cache.config,
        CacheConfig(transfer_timeout_s=0.1),
    )
    cluster["n0"].pause()
    try:
        codes = [store.get_into("k", at, BLOCK) for at in (target.address, host.ctypes.data)]
    finally:
        cluster["n0"].resume()
    cache.config = patient
    wait_for(lambda: store.get("k"), "the node responds again")
    gpu.drain()
    assert max(codes) < 0
    assert (target.blocks(), host.any()) == (before, False)


@pytest.mark.timed
@pytest.mark.parametrize("path", ["auto", pytest.param("tcp", marks=pytest.mark.long)])
def test_a_node_that_dies_during_the_copies_gives_no_wrong_block(etcd, gpu, monkeypatch, path):
    monkeypatch.setattr(staging, "STAGE_BYTES", 8 * BLOCK)
    with Cluster(1, etcd=etcd, **NODE) as own, store_of(own, path=path) as store:
        if path == "auto":
            await_dma(store, gpu)
        source, target, cache = KvCache(store, gpu), KvCache(store, gpu), store._ready()
        assert store.put_batch(KEYS, source.blocks()) == 0
        patient, cache.config = cache.config, CacheConfig(transfer_timeout_s=3)
        gpu.library.before_copies = own["n0"].kill
        codes = store.batch_get_into_multi_buffers(KEYS, target.pages, SIZES)
        assert (own["n0"].running, gpu.library.copying) == (False, {})
        for code, saved, loaded in zip(codes, source.blocks(), target.blocks(), strict=True):
            assert code < 0 or saved == loaded
        assert path == "auto" or codes[-1] < 0
        cache.config = patient
        own["n0"].start()
        wait_for(lambda: store.put_batch(KEYS, source.blocks()) == 0, "the node serves again")
        move_whole(store, source, target := KvCache(store, gpu))
        assert target.blocks() == source.blocks()


# -- a key that was found is still there for its get


@both_paths
@pytest.mark.parametrize("in_session", [False, True])
def test_a_full_node_evicts_a_found_key_last(cluster, store, gpu, in_session):
    """The found keys are the oldest, and every other value was read too."""
    source, target, value = KvCache(store, gpu), KvCache(store, gpu), bytes(BLOCK)
    capacity = NODE["memory_limit_bytes"] // BLOCK
    others = [f"other{n}" for n in range(capacity * 7 // 8 - BLOCKS)]
    assert store.put_batch(KEYS, source.blocks()) == 0
    assert store.put_batch(others, [value] * len(others)) == 0
    assert all(store.get_batch(KEYS + others))
    if in_session:
        assert store.batch_get_session_start(KEYS) == [0] * BLOCKS
    else:
        assert store.batch_is_exist(KEYS) == [1] * BLOCKS
    with cluster.client() as writer, ThreadPoolExecutor(2) as threads:
        puts = [
            threads.submit(writer.put, f"mc/default/{n}", value) for n in range(capacity * 5 // 8)
        ]
        assert all(put.result() for put in puts[: capacity // 2])
        if in_session:
            codes = store.batch_get_into_multi_buffer_ranges(KEYS, target.pages, SIZES, OFFSETS)
        else:
            codes = store.batch_get_into_multi_buffers(KEYS, target.pages, SIZES)
    assert codes == [BLOCK] * BLOCKS
    assert target.blocks() == source.blocks()
    assert store.batch_probe_key(others).count(0) > capacity // 3


@both_paths
@pytest.mark.parametrize(("policy", "kept"), [("none", []), ("LastHitOnly", KEYS[-3:-1])])
def test_a_probe_delays_the_eviction_of_only_the_keys_that_it_leases(store, policy, kept):
    """The probed keys are the oldest. Their first and last candidates lack a key."""
    value, capacity = bytes(BLOCK), NODE["memory_limit_bytes"] // BLOCK
    for key in [*KEYS, *map(str, range(capacity // 2))]:
        assert store.put(key, value) == 0
    found = store.batch_probe_key(["none", *KEYS, "none"], policy, candidate_size=2)
    assert found == [0, *[1] * BLOCKS, 0]
    for n in range(capacity * 3 // 4):
        assert store.put(f"new{n}", value) == 0
    assert [key for key in KEYS if store.get(key)] == kept
