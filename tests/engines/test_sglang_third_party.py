"""Which real SGLang engines share pages through the Mooncake shim and through LMCache's server."""

# ruff: noqa: F811 - fixtures are imported

from __future__ import annotations

import json
import os
import random
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from clusters import Cluster
from mooncake_encoder_stores import assert_it_shares_nothing
from sglang_engine import HICACHE, Engine, tiny_model_of
from sglang_pages import PAGE, with_stand_ins
from test_sglang_cache_kinds import MLA
from test_sglang_engine import (  # noqa: F401 - fixtures
    CHANGED,
    LORAS,
    WHOLE,
    Folders,
    by_tensors,
    folders,
    from_disk,
    write_lora,
)
from test_vllm import LMCACHE, lmcache_server
from weight_locks import being_read

from p2pkv.commands.mooncake import SHIM
from p2pkv.engine_fit.versions import version_of
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default"), pytest.mark.timeout(900)]

MOONCAKE = {
    "local_hostname": "localhost",
    "metadata_server": "P2PHANDSHAKE",
    "protocol": "tcp",
    "master_server_address": "unused:1",
    "global_segment_size": 0,
    "check_server": False,
    "prefetch_threshold": PAGE,
}
BACKEND = HICACHE | {
    "hicache_storage_backend": "mooncake",
    "hicache_storage_backend_extra_config": json.dumps(MOONCAKE),
}
LINKER = {
    "enable_unified_cache_external_linker": True,
    "unified_cache_external_linker_backend": "mooncake",
    "unified_cache_external_linker_config": MOONCAKE,
}


def prompt(seed: int, pages: int = 6) -> list[int]:
    return random.Random(seed).choices(range(2, 512), k=6 * PAGE + 3)[: pages * PAGE + 3]


class Store:
    """Starts engines that reach the cluster through Mooncake's backend or LMCache's server."""

    def __init__(self, kind: str, cluster: Cluster, folder: Path, stack: ExitStack) -> None:
        self.kind, self._cluster, self._folder = kind, cluster, folder
        self._port = 0
        if kind == "server":
            self._port = stack.enter_context(lmcache_server(cluster, PAGE, folder / "server.log"))

    def engine(self, model: Path, stack: ExitStack, port: int = 0, **arguments: Any) -> Engine:
        name = str(len(os.listdir(self._folder)))
        variables = LMCACHE | {
            "SGLANG_HICACHE_MOONCAKE_REUSE_TE": "0",  # 0.5.23 would import Mooncake's own engine.
            "P2PKV_CLUSTER": self._cluster.name,
            "P2PKV_ETCD__ENDPOINTS": ",".join(self._cluster.etcd.endpoints),
            "P2PKV_LOOKUP_TIMEOUT_S": "30",
            "P2PKV_TRANSFER_TIMEOUT_S": "30",
        }
        with pytest.MonkeyPatch.context() as patch:
            if self.kind == "mooncake":
                patch.syspath_prepend(SHIM)
                arguments |= LINKER if arguments.pop("linker", False) else BACKEND
            else:  # Each host has its own file, which must not keep engines apart.
                file = self._folder / f"{name}.yaml"
                file.write_text(f"mp_host: 127.0.0.1\nmp_port: {port or self._port}\n# {name}\n")
                arguments |= {"enable_lmcache": True, "lmcache_config_file": str(file)}
            engine = Engine(model, self._folder / f"{name}.log", variables=variables, **arguments)
        stack.callback(engine.close)
        return engine

    def stored(self) -> set[bytes]:
        with self._cluster.client(timeout=60.0) as kv:
            found = (key for prefix in ("mc/", "lmc") for key, _ in kv.scan_keys(prefix))
            return {key for key in found if b"warmup" not in key}


@pytest.fixture(scope="module", params=["mooncake", "server"])
def store(
    request: pytest.FixtureRequest, etcd: EtcdCluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Store]:
    """Each test has prompts of its own, since LMCache's server keeps its chunks."""
    with Cluster(1, etcd=etcd) as cluster, ExitStack() as stack:
        yield Store(request.param, cluster, tmp_path_factory.mktemp("store"), stack)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def cached(engine: Engine, asked: list[int], **request: Any) -> int:
    """Returns the tokens that an engine with an empty cache loads. Its answer must be right."""
    tokens, found = engine.call("generate_with_hit", input_ids=asked, **request)
    engine.flush()
    assert tokens == engine.compute(asked, **request)
    return int(found)


def test_engines_share_only_with_the_same_weights_also_across_updates(
    store: Store,
    stack: ExitStack,
    folders: Folders,
    tmp_path: Path,
) -> None:
    folder = shutil.copytree(folders.old, tmp_path / "model")
    first = store.engine(folder, stack)
    assert cached(first, prompt(1)) == 0
    wait_for(store.stored, "nothing is saved", 120.0)
    twin = store.engine(folder, stack, max_running_requests=3)
    assert cached(twin, prompt(1)) == WHOLE
    shutil.copytree(folders.new, folder, dirs_exist_ok=True)
    restarted = store.engine(folder, stack)
    assert cached(restarted, prompt(1)) == 0

    assert cached(restarted, prompt(2)) == 0
    twin.ask(prompt(3, pages=3))
    from_disk(twin, folders.new, flush=False)
    twin.serve(prompt(3))  # This builds on pages of the old weights.
    assert cached(restarted, prompt(3)) == 0
    assert cached(twin, prompt(2)) == WHOLE
    assert cached(twin, prompt(4)) == 0
    assert [cached(each, prompt(4)) for each in (restarted, first)] == [WHOLE, 0]


def test_an_engine_serves_without_the_store_until_its_weights_are_read(
    store: Store,
    stack: ExitStack,
    folders: Folders,
    tmp_path: Path,
) -> None:
    folder = shutil.copytree(folders.old, tmp_path / "model")
    with being_read(folder / "model.safetensors"):
        engine = store.engine(folder, stack)
        assert [cached(engine, prompt(5)) for _ in range(2)] == [0, 0]
    assert not any(b"unshared" in key for key in store.stored())
    wait_for(lambda: cached(engine, prompt(5)) == WHOLE, "the engine finds no pages", 120.0)


def test_a_lora_that_is_replaced_under_its_name_shares_nothing(
    store: Store,
    stack: ExitStack,
    folders: Folders,
    tmp_path: Path,
) -> None:
    found = []
    for seed in (1, 2, 1):
        paths = [f"style={write_lora(tmp_path / 'lora', seed)}"]
        with ExitStack() as one:
            engine = store.engine(folders.old, one, lora_paths=paths, **LORAS)
            found.append(cached(engine, prompt(6), lora_path="style"))
    assert found == [0, 0, WHOLE]


def test_ranks_share_their_pages_also_after_a_partial_update(
    store: Store,
    stack: ExitStack,
    folders: Folders,
) -> None:
    """After such an update, each rank has another digest."""
    ranks = store.engine(folders.old, stack, tp_size=2)
    assert [cached(ranks, prompt(7)) for _ in range(2)] == [0, WHOLE]
    assert cached(store.engine(folders.old, stack), prompt(7)) == 0
    by_tensors(ranks, folders.new, only=CHANGED)
    assert [cached(ranks, prompt(7)) for _ in range(2)] == [0, WHOLE]


@pytest.mark.parametrize("store", ["server"], indirect=True)
def test_an_engine_keeps_its_salts_if_its_server_does_not_use_p2pkv(
    store: Store, stack: ExitStack, folders: Folders, tmp_path: Path
) -> None:
    port = stack.enter_context(lmcache_server(None, PAGE, tmp_path / "server.log"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SGLANG_PLUGINS", "another")
        without_plugin = store.engine(folders.old, stack, port)
    wait_for(lambda: cached(without_plugin, prompt(9)) == WHOLE, "nothing is saved", 120.0)
    engine = store.engine(folders.old, stack, port)
    assert cached(engine, prompt(9)) == WHOLE
    assert "p2pkv: " not in engine.log


@pytest.fixture
def latent(tmp_path: Path) -> Path:
    if version_of("sglang") < (1, 0):
        pytest.skip("this test drives the linker of SGLang 1")
    return tiny_model_of(tmp_path / "model", "DeepseekV3", **MLA)


@pytest.mark.parametrize("store", ["mooncake"], indirect=True)
def test_the_linker_loads_no_pages_of_replaced_weights(
    store: Store, stack: ExitStack, latent: Path
) -> None:
    engine = store.engine(latent, stack, linker=True, tp_size=2)
    assert [cached(engine, prompt(8)) for _ in range(2)] == [0, WHOLE]
    tiny_model_of(latent, "DeepseekV3", seed=1, **MLA)
    assert cached(store.engine(latent, stack, linker=True, tp_size=2), prompt(8)) == 0


def test_mooncakes_store_for_encoder_outputs_shares_nothing(
    etcd: EtcdCluster, tmp_path: Path
) -> None:
    making = """
from sglang.srt.mem_cache.storage.mooncake_store import mooncake_embedding_store
store = mooncake_embedding_store.MooncakeEmbeddingStore().store"""
    assert_it_shares_nothing(etcd, tmp_path, making, with_stand_ins())
