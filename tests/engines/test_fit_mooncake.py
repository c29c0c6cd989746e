"""The shim for Mooncake under the installed engines: what their sources ask of it, and their own
classes for Mooncake on a real node."""

from __future__ import annotations

import ast
import inspect
import json
import os
import re
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any

import pytest
from clusters import Cluster

from p2pkv import Client
from p2pkv.adapters import mooncake
from p2pkv.commands.mooncake import SHIM
from p2pkv.engine_fit.versions import SUPPORTED, folder_of
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.timeout(600)]

# -- what the sources ask for

USES_A_STORE = re.compile(r"from mooncake\.store import|MooncakeDistributedStore")
STORES = {"store", "self.store", "self._store", "self.storage.store"}
"""The expressions by which the engines' modules for Mooncake name a store."""
OPTIONAL = {"set_request_context", "clear_request_context"}
"""SGLang calls these only if the store has them. They label the log of Mooncake's master."""


def nodes_about_mooncake(tree: ast.Module, module: str) -> Iterator[ast.AST]:
    """Leaves out the classes that have another kind of store, in a module that serves several."""
    serves_several = "mooncake" not in module
    for part in tree.body:
        is_class = isinstance(part, ast.ClassDef)
        if not (serves_several and is_class) or "mooncake" in ast.unparse(part).lower():
            yield from ast.walk(part)


def modules_for_mooncake(engine: str) -> Iterator[tuple[str, ast.Module]]:
    folder = folder_of(engine)
    assert folder is not None
    for path in folder.rglob("*.py"):
        name, source = str(path.relative_to(folder)), path.read_text()
        is_named_so = re.search(r"mooncake[_/]?store", name)
        if (is_named_so or USES_A_STORE.search(source)) and not path.name.startswith("test_"):
            yield name, ast.parse(source)


def complaint_of(call: ast.Call, method: str) -> str:
    """Returns why our store does not take this call, or an empty text."""
    if not hasattr(mooncake.MooncakeDistributedStore, method):
        return "" if method in OPTIONAL else "is missing"
    signature = inspect.signature(getattr(mooncake.MooncakeDistributedStore, method))
    args = [arg for arg in call.args if not isinstance(arg, ast.Starred)]
    keywords = {keyword.arg: None for keyword in call.keywords if keyword.arg}
    is_whole = len(args) + len(keywords) == len(call.args) + len(call.keywords)
    try:
        (signature.bind if is_whole else signature.bind_partial)(None, *args, **keywords)
    except TypeError as e:
        return str(e)
    return ""


@pytest.mark.parametrize(
    "engine", [pytest.param(e, marks=getattr(pytest.mark, e)) for e in SUPPORTED]
)
def test_the_shim_has_all_that_an_engine_imports_and_calls(engine: str) -> None:
    complaints: dict[tuple[str, str], list[str]] = {}
    for module, tree in modules_for_mooncake(engine):
        for node in nodes_about_mooncake(tree, module):
            match node:
                case ast.ImportFrom(module="mooncake.store", names=aliases):
                    for name in (alias.name for alias in aliases):
                        complaint = "" if name in mooncake.__all__ else "is missing"
                        complaints.setdefault((module, name), []).append(complaint)
                case ast.Call(func=ast.Attribute(value=owner, attr=name)) if (
                    ast.unparse(owner) in STORES
                ):
                    complaints.setdefault((module, name), []).append(complaint_of(node, name))
    found = {name for _, name in complaints}
    assert found >= {"MooncakeDistributedStore", "setup", "register_buffer", "batch_is_exist"}
    assert {use: each for use, each in complaints.items() if any(each)} == {}


# -- the engines' classes


@pytest.fixture
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(1, etcd=etcd, prefault=True, memory_limit_bytes=32 << 20) as cluster:
        yield cluster


@pytest.fixture
def kv(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, importable: None) -> Iterator[Client]:
    """Puts this process behind the shim, and gives a client of the store, which is empty."""
    monkeypatch.syspath_prepend(SHIM)
    monkeypatch.setenv("P2PKV_ETCD__ENDPOINTS", ",".join(cluster.etcd.endpoints))
    monkeypatch.setenv("P2PKV_CLUSTER", cluster.name)
    monkeypatch.setenv("P2PKV_LOOKUP_TIMEOUT_S", "10")
    monkeypatch.setenv("P2PKV_TRANSFER_TIMEOUT_S", "10")
    with cluster.client(timeout=60.0) as client:
        yield client
    for name in ("mooncake", "mooncake.store"):
        sys.modules.pop(name, None)


def stored(kv: Client) -> list[bytes]:
    return [key for key, _ in kv.scan_keys("mc/default/") if b"warmup" not in key]


SETTINGS = {
    "local_hostname": "localhost",
    "metadata_server": "P2PHANDSHAKE",
    "protocol": "tcp",
    "master_server_address": "unused:1",
    "global_segment_size": 0,
    "local_buffer_size": 1 << 20,
}


@pytest.fixture
def vllm(kv: Client, tmp_path: Path, worker: str) -> Iterator[Any]:
    """An engine with vLLM's MooncakeStoreConnector. It inherits this process's ``sys.path``."""
    import vllm_forks
    import vllm_models

    (tmp_path / "mooncake.json").write_text(json.dumps({**SETTINGS, "mode": "standalone-store"}))
    # The connector's socket lies in a folder whose path must be short.
    with TemporaryDirectory() as sockets:
        variables = {name: value for name, value in os.environ.items() if name.startswith("P2PKV_")}
        variables["MOONCAKE_CONFIG_PATH"] = str(tmp_path / "mooncake.json")
        variables["VLLM_RPC_BASE_PATH"] = sockets
        with vllm_forks.Engine(
            vllm_models.tiny(tmp_path / "model"),
            {
                "kv_connector": "MooncakeStoreConnector",
                "kv_role": "kv_both",
            },
            variables=variables,
            worker_cls=f"vllm_stand_ins.{worker}",
        ) as engine:
            yield engine


@pytest.mark.vllm
@pytest.mark.parametrize("worker", ["WorkerWithoutKernels", "WorkerOnMockGpu"])
def test_vllm_saves_finds_and_loads_blocks(
    cluster: Cluster, kv: Client, vllm: Any, worker: str
) -> None:
    from dying_nodes import kill_during
    from vllm_forks import BLOCK, WHOLE, prompt

    def wipe_cache(llm: Any) -> None:
        for layer in llm.llm_engine.model_executor.driver_worker.model_runner.kv_caches:
            layer.zero_()

    def state_of_gpu(llm: Any) -> Any:
        gpu = llm.llm_engine.model_executor.driver_worker.gpu
        return gpu.faults, gpu.contexts, gpu.library.copying

    def kill_node_during_load(_: Any, pid: int) -> None:
        from vllm.distributed.kv_transfer import get_kv_transfer_group

        store = get_kv_transfer_group().connector_worker.store
        kill_during(store, "batch_get_into_multi_buffers", pid)

    computed = vllm.ask(prompt())
    assert computed.cached == 0
    wait_for(lambda: len(stored(kv)) == WHOLE // BLOCK, "the blocks are not saved")
    vllm.do(wipe_cache)
    assert vllm.ask(prompt()) == (computed.tokens, WHOLE)
    if worker == "WorkerOnMockGpu":
        vllm.do(wipe_cache)
        vllm.do(kill_node_during_load, cluster["n0"].pid)
        assert vllm.ask(prompt()).tokens == computed.tokens
        assert cluster["n0"].wait() == -signal.SIGKILL
        assert "Failed to get" in vllm.log()
        assert vllm.do(state_of_gpu) == ([], {3}, {})


@pytest.mark.sglang
def test_sglangs_linker_loads_into_a_gpu_and_reports_a_dead_node(
    cluster: Cluster, kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not version("sglang").startswith("1."):
        pytest.skip("this test drives the linker of SGLang 1")
    import torch
    from dying_nodes import kill_during
    from fakecuda import FakeCuda
    from fakecuda.torch_shim import FakeTorchGpu
    from sglang.srt.mem_cache.cache_init_params import CacheInitParams
    from sglang.srt.mem_cache.hicache_storage import PoolName, PoolTransfer
    from sglang.srt.mem_cache.hybrid_cache import linker_pool_assembler
    from sglang.srt.mem_cache.storage.mooncake_store import mooncake_direct_linker as module
    from sglang.srt.runtime_context import SpawnRanks, get_context, publish

    layers, pages, page, gpu = 10, 6, 16, FakeCuda()
    latent = torch.randint(1, 255, (layers, 2 * pages * page, 1, 656), dtype=torch.uint8)
    index = torch.randint(1, 255, (layers, 2 * pages, 132 * page), dtype=torch.uint8)
    source, target = (
        [PoolTransfer(PoolName.KV, device_indices=slots, keys=list(map(str, range(pages))))]
        for slots in torch.arange(2 * pages * page).chunk(2)
    )

    def load() -> bool:
        assert linker.lookup("request", target)[-1] == pages
        assert linker.load("request", target)
        return bool(linker.finish_layer_wise_loading(linker.start_layer_wise_loading()))

    with ExitStack() as stack:
        arguments = stack.enter_context(get_context().override_server_args(device="cpu"))
        publish(arguments, role="scheduler", ranks=SpawnRanks(0))
        shim = stack.enter_context(FakeTorchGpu(gpu, 3).installed())
        # These are the buffers of DeepSeek V3.2's pool, which SGLang allocates only on a GPU.
        pool = SimpleNamespace(
            page_size=page,
            layer_num=layers,
            kv_buffer=shim.aliases(latent.unbind()),
            index_k_with_scale_buffer=shim.aliases(index.unbind()),
        )
        group = linker_pool_assembler._build_dsa_device_pool_group(pool, page)
        monkeypatch.setattr(module, "resolve_hybrid_device_pool_group", lambda **_: group)
        monkeypatch.setattr(module, "freeze_gc", lambda _: None)
        params = CacheInitParams(False, None, SimpleNamespace(get_kvcache=lambda: pool), page)
        linker = module.MooncakeDirectLinker(
            arguments, params, components=set(), extra_config={**SETTINGS, "check_server": False}
        )
        stack.callback(linker.storage.store.close)
        stack.callback(linker.close)
        assert linker.offload(source)
        wait_for(linker.num_completed_offloads, "the pages are not saved")
        assert linker.pop_completed_offload()
        assert load()
        assert all(torch.equal(*cache.chunk(2, dim=1)) for cache in (latent, index))
        kill_during(linker.storage.store, "batch_get_into_multi_buffer_ranges", cluster["n0"].pid)
        assert not load()
        assert cluster["n0"].wait() == -signal.SIGKILL
        assert (gpu.faults, gpu.contexts, gpu.library.copying) == ([], {3}, {})


@pytest.mark.sglang
def test_sglang_saves_finds_and_loads_pages(kv: Client) -> None:
    from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig
    from sglang.srt.mem_cache.storage import StorageBackendFactory
    from sglang_pages import PAGE, host_pool

    pool, hashes = host_pool(), ["first", "second", "third"]
    config = HiCacheStorageConfig(
        tp_rank=0,
        tp_size=1,
        pp_rank=0,
        pp_size=1,
        attn_cp_rank=0,
        attn_cp_size=1,
        is_mla_model=False,
        enable_storage_metrics=False,
        is_page_first_layout=True,
        model_name="tiny",
        extra_config={**SETTINGS, "check_server": False},
    )
    storage = StorageBackendFactory.create_backend("mooncake", config, pool)
    with closing(storage.store):
        storage.register_mem_pool_host(pool)
        source, target = pool.alloc(3 * PAGE), pool.alloc(3 * PAGE)
        pool.kv_buffer.uniform_()
        assert storage.batch_exists(hashes) == 0
        assert storage.batch_set_v1(hashes, source) == [True] * 3
        assert storage.batch_exists(hashes) == 3
        kv.delete(next(key for key in stored(kv) if b"third" in key))
        assert storage.batch_get_v1(hashes, target) == [True, True, False]
    pages = [[pool.get_data_page(int(i)) for i in each[::PAGE]] for each in (source, target)]
    assert [saved.equal(loaded) for saved, loaded in zip(*pages, strict=True)] == [
        True,
        True,
        False,
    ]


@pytest.mark.lmcache
@pytest.mark.parametrize("header", [True, False], ids=["copied", "zero-copy"])
def test_lmcache_saves_finds_and_loads_chunks(
    kv: Client, monkeypatch: pytest.MonkeyPatch, header: bool
) -> None:
    monkeypatch.setenv("LMCACHE_TRACK_USAGE", "false")
    import lmcache_engine as parts
    import torch

    truth = torch.rand(parts.LAYERS, 2, parts.TOKENS, parts.HEADS * parts.DIMENSION)
    cache, tokens = truth.clone(), list(range(parts.TOKENS))
    extra = {**SETTINGS, "save_chunk_meta": header}
    engine = parts.engine_of(
        cache, extra, remote_storage_plugins=None, remote_url="mooncakestore://unused:1/"
    )
    try:
        assert engine.lookup(tokens) == 0
        engine.store(tokens=tokens)
        wait_for(lambda: engine.lookup(tokens) == len(tokens), "the chunks are not saved")
        assert len(stored(kv)) == 4
        cache.zero_()
        assert engine.retrieve(tokens).all()
        assert cache.equal(truth)
    finally:
        parts.LMCacheEngineBuilder.destroy(parts.INSTANCE)
