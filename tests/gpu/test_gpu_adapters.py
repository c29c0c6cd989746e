"""The worker of vLLM's connector and the Mooncake shim move an engine's pages, without vLLM."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from random import Random

import numpy as np
import pytest
from clusters import Cluster
from gpu_clients import await_direct_path, blocks_of
from gpus import IS_REAL, assert_same, noise, opened
from timeouts import PATIENT, PATIENT_ENVIRON
from vllmside import FINGERPRINT, runs_of
from ways import KIB, MIB

from p2pkv.adapters.blocks.plans import StepPlan, Transfer
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.mooncake import MooncakeDistributedStore
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.worker.pages import TorchPages
from p2pkv.adapters.worker.worker import ConnectorWorker
from p2pkv.calls.tensors import gpu_arena, registrar
from p2pkv.commands.gpu.checks.registering import register_all

pytestmark = pytest.mark.processes

MODELS = {"llama": (8192,) * 80, "deepseek": (8448, 41984) * 61}
"""A block's bytes in each layer: of Llama 3 70B on one of eight ranks, and of DeepSeek V3.2, whose
indexer has pages of its own."""
PROMPT_BYTES, NODE_BYTES = (128 * MIB, 1024 * MIB) if IS_REAL else (7 * MIB, 64 * MIB)
STEP_S = 0.5
"""A real GPU's step lasts this long, so a transfer that does not wait for it comes first."""
TIMEOUT_S = 30


@pytest.fixture(scope="module")
def cluster(etcd):
    with Cluster(1, etcd=etcd, memory_limit_bytes=NODE_BYTES, prefault=True) as cluster:
        yield cluster


@pytest.fixture
def gpu():
    with opened("torch") as gpu:
        yield gpu


class Rank:
    """Saves a prompt from the even blocks of its KV cache, and loads it into the odd ones."""

    def __init__(self, gpu, cache, pages, way):
        self._gpu, self._way, self._tally = gpu, way, Tally()
        count = PROMPT_BYTES // sum(pages)
        self._shapes = [(2 * count, page) for page in pages]
        self._layers = gpu.layers(self._shapes)
        self._options = Options(staging_bytes=4 * PROMPT_BYTES)
        self.worker = ConnectorWorker(
            cache,
            TorchPages(self._layers),
            0,
            self._options,
            self._tally,
            registers=way != "staged",
        )
        self._places = Random(0).sample(range(count), count)  # An engine's blocks are unordered.

    def step(self):
        """Queues a slow step that writes all blocks. Returns what it writes into the layers."""
        contents = [noise(*shape) for shape in self._shapes]
        self._sources = list(map(self._gpu.upload, contents))
        self._gpu.stall(STEP_S)
        for layer, source in zip(self._layers, self._sources, strict=True):
            self._gpu.copy(layer, source)
        return contents

    def _transfers(self, parity):
        blocks = [2 * place + parity for place in self._places]
        runs = runs_of(self._hashes, blocks, 0, len(blocks), self._options.blocks_per_group)
        return [Transfer(1, "request", runs, TIMEOUT_S)]

    def save(self):
        """Computes a new prompt, and starts its save while that step is still queued."""
        self._hashes, self._saved = [os.urandom(32) for _ in self._places], self.step()
        self.worker.start_saves(StepPlan(FINGERPRINT, [], self._transfers(0)))
        assert self.worker.settle(TIMEOUT_S)

    def load(self):
        self.worker.start_loads(StepPlan(FINGERPRINT, self._transfers(1), []))
        assert self.worker.settle(TIMEOUT_S)
        failed = list(self.worker.take_finished()["request"])
        assert not failed, self._tally.take()

    def check(self, last_step=None):
        """The odd blocks have the prompt, and the even ones what the last step has written."""
        expected = np.hstack(last_step or self._saved)
        expected[1::2] = np.hstack(self._saved)[::2]
        assert_same(np.hstack(list(map(self._gpu.download, self._layers))), expected)
        counts = self._tally.take()
        moved = counts["saved_bytes"] + counts["loaded_bytes"]
        assert counts.get("staged_bytes", 0) == (moved if self._way == "staged" else 0), counts


@contextmanager
def a_rank(gpu, cluster, model="llama", way="mirrored"):
    with cluster.client() as kv, Cache(kv, PATIENT) as cache:
        cache.connect(TIMEOUT_S)
        if way == "mirrored":
            await_direct_path(kv, gpu)
            assert not register_all(kv, 0)  # The worker's own thread would take its time.
        rank = Rank(gpu, cache, MODELS[model], way)
        try:
            yield rank
        finally:
            rank.worker.release_memory(TIMEOUT_S)
            kv.delete_range("")


@pytest.mark.long_unless("deepseek-mirrored")
@pytest.mark.parametrize("way", ["mirrored", "staged"])
@pytest.mark.parametrize("model", MODELS)
def test_saves_and_loads_follow_the_engines_steps(gpu, cluster, model, way):
    with a_rank(gpu, cluster, model, way) as rank:
        rank.save()
        last_step = rank.step()
        rank.worker.order_loads()
        rank.load()
        rank.check(last_step)


@pytest.mark.long
def test_a_save_that_does_not_wait_for_its_step_is_exposed(gpu, cluster):
    from late_steps import without_the_wait_for_steps

    with a_rank(gpu, cluster) as rank:
        rank.save()  # A first save may wait by accident, as when it loads a kernel.
        with without_the_wait_for_steps():
            rank.save()
        rank.worker.order_loads()
        rank.load()
        with pytest.raises(AssertionError, match=r"numbers in the shape .* differ"):
            rank.check()


@pytest.mark.long
def test_loads_work_in_the_deterministic_mode_that_rl_frameworks_set(gpu, cluster):
    """torch then uses other kernels for indexed writes."""
    with a_rank(gpu, cluster, "deepseek") as rank:
        rank.save()
        gpu.torch.use_deterministic_algorithms(True)
        try:
            rank.load()
        finally:
            gpu.torch.use_deterministic_algorithms(False)
        rank.check()


@pytest.mark.long
def test_a_load_does_not_spoil_the_capture_of_a_cuda_graph(gpu, cluster):
    with a_rank(gpu, cluster) as rank:
        rank.save()
        with gpu.capturing():
            rank.load()
        rank.check()


@pytest.mark.long
def test_registering_and_unregistering_do_not_spoil_the_capture_of_a_cuda_graph(gpu, cluster):
    with cluster.client() as kv, gpu.capturing(), ThreadPoolExecutor(1) as thread:
        assert not thread.submit(register_all, kv, 0).result()
        assert gpu_arena.covered_bytes() >= NODE_BYTES
        thread.submit(gpu_arena.forget).result()


@pytest.mark.long_unless("auto")
@pytest.mark.parametrize("path", ["auto", "tcp"])
def test_the_mooncake_shim_moves_pages_by_their_addresses(gpu, cluster, path, monkeypatch):
    """The second get runs in a session, on a new thread and during a graph's capture."""
    where = {"P2PKV_CLUSTER": cluster.name, "P2PKV_ETCD__ENDPOINTS": cluster.etcd.endpoints[0]}
    for name, value in (where | PATIENT_ENVIRON | {"P2PKV_PATH": path}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(registrar, "gpus_of_host", lambda: 1)  # This shortens its pauses.
    layers, blocks, page = shape = 80, PROMPT_BYTES // (80 * 8 * KIB), 8 * KIB
    data, keys = noise(*shape), [f"{path} {n}" for n in range(blocks)]
    caches = gpu.upload(data), gpu.zeros(*shape), gpu.zeros(*shape)
    sources, targets, ranges = (np.array(blocks_of(c.data_ptr(), *shape))[..., 0] for c in caches)
    sizes, offsets = [[page] * layers] * blocks, [range(0, layers * page, page)] * blocks
    whole = [layers * page] * blocks

    def get_in_a_session():
        assert store.batch_get_session_start(keys) == [0] * blocks
        got = store.batch_get_into_multi_buffer_ranges(keys, ranges.tolist(), sizes, offsets)
        store.batch_get_session_end(keys)
        return got

    with closing(MooncakeDistributedStore()) as store:
        assert store.setup("localhost", "P2PHANDSHAKE", 0, 0, "tcp", "", "") == 0
        assert [store.register_buffer(cache.data_ptr(), data.nbytes) for cache in caches] == [0] * 3
        if path == "auto":
            await_direct_path(store._ready().client, gpu)
        assert store.batch_put_from_multi_buffers(keys, sources.tolist(), sizes) == [0] * blocks
        assert store.batch_get_into_multi_buffers(keys, targets.tolist(), sizes) == whole
        with gpu.capturing(), ThreadPoolExecutor(1) as thread:
            assert thread.submit(get_in_a_session).result() == whole
    for cache in caches[1:]:
        assert_same(gpu.download(cache), data)
