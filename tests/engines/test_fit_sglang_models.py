"""Checks the SGLang column of docs/models.md, without a GPU. A new model needs a row in FAMILIES.

SGLang derives the host pools from a family's device pools. The backend saves them to a real node,
for one rank after the other. Nothing is computed, or copied to the device.
"""

from __future__ import annotations

import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
import sglang_families as build
from clusters import Cluster
from models_page import documented, size_cell, sizes
from sglang_families import HIDDEN, PAGES, Family, srt
from sglang_pages import backend, hashes

from p2pkv.adapters.sglang import internals
from p2pkv.adapters.sglang.linker.memory import memory_of
from p2pkv.adapters.sglang.page_checks import PageCheck
from p2pkv.engine_fit.versions import version_of
from p2pkv.errors import ConfigError

pytestmark = [
    pytest.mark.usefixtures("importable", "process_group", "one_thread"),
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.timeout(600),
]

FP8 = "float8_e4m3fn"
MLA = {"kv_lora_rank": 512, "qk_rope_head_dim": 64}
DSA = MLA | {"index_head_dim": 128, "kv_cache_dim": 656}
KIMI = MLA | {"use_mla": True}
GLM_FLASH = {
    **KIMI,
    "use_dsa": True,
    "qk_rope_head_dim": 0,
    "kv_cache_dim": 512,
    "index_head_dim": 128,
    "index_kpool": 4,
    "index_kpool_compress": True,
    "max_running_requests": 1,
}
V4 = {"compression_ratios": [0, 0, *[4, 128] * 20, 4]}
V41 = {"compression_ratios": [0, 0, *[2] * 18, *[1] * 20], "kv_source_layers": [2, 8, 14, 20]}
QSA = {
    "qsa_index_kv_heads": 1,
    "qsa_index_head_dim": 128,
    "qsa_compress_ratio": 4,
    "qsa_token_topk": 2048,
    "num_request_slots": 2,
}
M3 = {"dense_layer_ids": [0, 1, 2]}
GLM = DSA | {"skip_topk_layers": [layer > 2 and layer % 4 != 2 for layer in range(78)]}
GQA = {"attention": build.plain_attention, "page": 16}
QWEN_HEADS = {"heads": 2, "width": 256}
FAMILIES = {
    "Llama 3 70B": Family(build.heads, 80, heads=8, **GQA),
    "Gemma 3 27B": Family(build.windows, 10, heads=16, repeats=52 * 1024 // 16, **GQA),
    "gpt-oss-120b": Family(build.windows, 18, heads=8, width=64, repeats=18 * 128 // 16, **GQA),
    "DeepSeek V3": Family(build.latents, 61, page=16, more=MLA),
    "DeepSeek V3.2": Family(build.sparse_latents, 61, dtype=FP8, more=DSA),
    "DeepSeek V4 Flash": Family(build.compressed, 43, page=256, dtype=FP8, more=V4),
    "DeepSeek V4.1 Flash": Family(build.compressed, 40, page=256, dtype=FP8, more=V41),
    "GLM-5.2": Family(build.sparse_latents, 78, dtype=FP8, more=GLM),
    "GLM-5.3-Flash": Family(
        build.recurrent, 11, page=256, repeats=34, state_heads=(64, 64), more=GLM_FLASH
    ),
    "MiniMax M3": Family(build.minimax, 60, build.minimax_attention, heads=4, page=128, more=M3),
    "Qwen3.5-397B": Family(
        build.recurrent, 15, build.qwen_attention, repeats=45, state_heads=(16, 64), **QWEN_HEADS
    ),
    "Qwen3.8-Flash-Next": Family(
        build.qwen_sparse,
        12,
        build.qwen_sparse_attention,
        repeats=36,
        state_heads=(16, 48),
        more=QSA,
        **QWEN_HEADS,
    ),
    "Kimi Linear": Family(build.recurrent, 7, repeats=20, state_heads=(32, 32), more=KIMI),
    "Kimi K3": Family(build.recurrent, 24, repeats=69, state_heads=(96, 96), more=KIMI),
}
MINIMAX, QWEN = FAMILIES["MiniMax M3"], FAMILIES["Qwen3.8-Flash-Next"]


@pytest.fixture(scope="module")
def cluster(etcd):
    with Cluster(1, etcd=etcd, replication_factor=1, memory_limit_bytes=256 << 20) as cluster:
        yield cluster


@pytest.fixture
def process_group():
    from torch import distributed

    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    yield
    distributed.destroy_process_group()


@pytest.fixture
def one_thread():
    """Torch's threads spin while they wait, which slows the node down."""
    import torch

    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@contextmanager
def engine_of(family, ranks, layout="page_first"):
    arguments = srt("runtime_context:get_context")().override_server_args(
        device="cpu",
        tp_size=ranks,
        page_size=family.page,
        enable_hierarchical_cache=True,
        hicache_ratio=1.0,
        hicache_mem_layout=layout,
    )
    # On an unknown device, the rotary embedding would import a kernel from vLLM.
    on_cpu = mock.patch("sglang.srt.layers.rotary_embedding.base._is_cpu", True)
    with arguments as server_args, on_cpu:
        # SGLang would otherwise look for the model's config on the Hugging Face Hub.
        server_args._mamba_cache_chunk_size = family.page
        first = srt("runtime_context:SpawnRanks")(0)
        srt("runtime_context:publish")(server_args, role="scheduler", ranks=first)
        yield server_args


def as_rank(rank):
    parallel = srt("runtime_context:get_parallel")()
    size = parallel.tp_size
    group = SimpleNamespace(world_size=size, rank_in_group=rank, ranks=list(range(size)))
    return parallel.override(tp_rank=rank, attn_tp_rank=rank, tp_group=group, attn_tp_group=group)


def parallelism_of(*layers):
    models = [internals.Model(SimpleNamespace(model=layer)) for layer in layers if layer]
    size = srt("runtime_context:get_parallel")().tp_size
    return internals.parallelism({"parallel.tp_size": size}, models)


def radix_cache(family, server_args):
    from torch import distributed

    requests, allocator = family.pool(family)
    has_window = isinstance(allocator, srt(f"mem_cache.{build.WINDOW_ALLOCATOR}"))
    has_state = isinstance(requests, srt("mem_cache.memory_pool:HybridReqToTokenPool"))
    parameters = srt("mem_cache.cache_init_params:CacheInitParams")(
        disable=False,
        req_to_token_pool=requests,
        token_to_kv_pool_allocator=allocator,
        page_size=family.page,
        tp_cache_group=distributed.group.WORLD,
        sliding_window_size=family.page if has_window else None,
        enable_mamba_extra_buffer=has_state,
    )
    context = srt("mem_cache.registry:TreeCacheBuildContext")(
        server_args=server_args,
        params=parameters,
        is_hybrid_swa=has_window,
        is_hybrid_ssm=has_state,
        enable_hierarchical_cache=False,
        disable_radix_cache=False,
        tp_worker=None,
        model_config=None,
        tp_size=server_args.tp_size,
        tp_rank=0,
        tp_group=None,
    )
    cache = srt("mem_cache.registry:create_unified_radix_cache")(context)
    cache.init_hicache(server_args, parameters)
    for entry in cache.cache_controller.mem_pool_host.entries:
        entry.host_pool.pin_memory = False  # for its flat pages
    return cache


def key_weights(layer, pool):
    """Returns the part of a checkpoint that SGLang gives this rank to compute a pool's keys."""
    import torch

    if pool == "indexer" and hasattr(layer, "indexer"):
        projection, shard = layer.indexer.index_qk_proj, ()
        rows = projection.output_size
    else:
        projection, shard = layer.index_qkv_proj if pool == "indexer" else layer.qkv_proj, ("k",)
        rows = projection.total_num_kv_heads * projection.head_size
    projection.weight.data.zero_()
    checkpoint = torch.arange(float(rows * HIDDEN)).view(rows, HIDDEN)
    projection.weight_loader(projection.weight, checkpoint, *shard)
    return projection.weight.data.numpy().tobytes()


class Rank:
    """One rank's backend. To save time, all ranks take turns with one set of host pools."""

    def __init__(self, cluster, cache, layer, rank):
        self._controller = controller = cache.cache_controller
        self._sidecars = {spec.pool_name: spec for spec in cache.sidecar_pool_specs}
        self._pools = {entry.name: entry.host_pool for entry in controller.mem_pool_host.entries}
        self._config = controller._generate_storage_config("tiny", backend(cluster))
        factory = srt("mem_cache.storage:StorageBackendFactory")
        self.storage = factory.create_backend("dynamic", self._config, self._pools["kv"])
        self.storage._parallelism = parallelism_of(layer)  # There is no scheduler to inspect.
        self.storage.register_mem_pool_host(self._pools["kv"])
        for name, pool in self._pools.items():
            self.storage.register_mem_host_pool_v2(pool, name)
        self._seeds = {
            name: rank if name == "mamba" else zlib.crc32(key_weights(layer, name)) if layer else 0
            for name in self._pools
            if self._pools[name].get_dummy_flat_data_page().numel()
        }

    def transfers(self):
        """Yields a transfer per pool. Windows and states are kept only for the last page."""
        import torch
        from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolTransfer

        for name, pool in self._pools.items():
            source = self._sidecars[name].indices_from_pool if name in self._sidecars else None
            is_whole = "kv" in (name, source)
            pages = hashes(PAGES, 0 if is_whole else -1)
            yield PoolTransfer(
                name,
                host_indices=torch.arange(len(pages) * pool.page_size),
                keys=pages,
                hit_policy=PoolHitPolicy("all_pages" if is_whole else "trailing_pages"),
                indices_from_pool=source,
            )

    def _pages(self):
        """Yields each page's pool, index and expected bytes, which are finite in every format."""
        import numpy as np
        import torch

        for number, transfer in enumerate(self.transfers()):
            pool = self._pools[transfer.name]
            for index in transfer.host_indices[:: pool.page_size].tolist():
                if transfer.name in self._seeds:
                    like = pool.get_dummy_flat_data_page()
                    bits = np.random.SFC64([self._seeds[transfer.name], number, index])
                    data = bits.random_raw(like.nbytes // 8).view(np.uint8) & 63
                    yield pool, index, torch.from_numpy(data).view(like.dtype)

    def _move(self, transfer, of_kv, of_others):
        ahead = hashes(PAGES)[: -len(transfer.keys)]
        info = srt("mem_cache.hicache_storage:HiCacheStorageExtraInfo")(prefix_keys=ahead)
        if transfer.name == "kv":
            assert all(of_kv(transfer.keys, transfer.host_indices, info))
        else:
            assert all(of_others([transfer], info)[transfer.name])

    def save(self):
        self._computed = list(self._pages())
        for pool, index, page in self._computed:
            pool.set_from_flat_data_page(index, page)
        for transfer in self.transfers():
            if self._config.is_storage_writer or transfer.name == "mamba":
                self._move(transfer, self.storage.batch_set_v1, self.storage.batch_set_v2)

    def load_and_compare(self):
        words = build.dtype("int64")
        for pool, index, page in self._computed:
            pool.set_from_flat_data_page(index, page.new_zeros(page.shape))
        others = [transfer for transfer in self.transfers() if transfer.name != "kv"]
        assert self.storage.batch_exists_v2(hashes(PAGES), others).kv_hit_pages == PAGES
        for transfer in self.transfers():
            self._move(transfer, self.storage.batch_get_v1, self.storage.batch_get_v2)
        for pool, index, page in self._computed:
            loaded = pool.get_data_page(index, flat=True)
            assert loaded.view(words).equal(page.view(words)), type(pool).__name__

    def prefixes_of_tokens(self):
        """Returns the key prefixes of the pools that have a page for all tokens."""
        pools = self.storage._view.pools
        whole = [str(each.name) for each in self.transfers() if len(each.keys) == PAGES]
        return {pools[name].keys[0].prefix for name in whole if name in pools}


def round_trip(cluster, family, size):
    """Saves a prompt on ``size`` ranks and loads it again.

    Returns the stored bytes of a token, and those of the state or window.
    """
    with cluster.client() as kv, engine_of(family, size) as server_args, ExitStack() as stack:
        for prefix in ("kv:", "kv-directory:"):
            kv.delete_range(prefix)
        cache, ranks = radix_cache(family, server_args), []
        closer = stack.enter_context(ThreadPoolExecutor(size))
        for number in range(size):
            with as_rank(number):
                layer = family.attention and family.attention(family)
                ranks.append(Rank(cluster, cache, layer, number))
            stack.callback(closer.submit, ranks[-1].storage.close)
            ranks[-1].save()
        for rank in ranks:
            rank.load_and_compare()
        prefixes = {prefix for rank in ranks for prefix in rank.prefixes_of_tokens()}
        stored = {key.decode(): len(kv.get(key)) for key, _ in kv.scan_keys("kv:")}
    of_tokens = sum(length for key, length in stored.items() if key.startswith(tuple(prefixes)))
    return of_tokens / family.tokens, (sum(stored.values()) - of_tokens) * family.repeats


def test_every_documented_size_has_a_family():
    assert set(sizes("SGLang")) == set(FAMILIES)


@pytest.mark.parametrize("name", FAMILIES)
def test_a_family_loads_its_bytes_and_has_the_documented_size_on_one_and_eight_ranks(cluster, name):
    one, eight = (round_trip(cluster, FAMILIES[name], size) for size in (1, 8))
    assert one == eight
    assert size_cell(*one) == documented(name, "SGLang")


@pytest.mark.parametrize(
    ("family", "layer_bytes"),
    [
        (replace(MINIMAX, dtype=FP8, more={"dense_layer_ids": []}), 9 * 128),
        (replace(MINIMAX, pool=build.minimax_nvfp4, more={"dense_layer_ids": []}), 9 * 72),
        (replace(QWEN, dtype=FP8), 4 * 256 + 64),
    ],
    ids=["minimax-fp8", "minimax-nvfp4", "qwen-fp8"],
)
def test_quantized_heads_and_index_keys_are_stored_once(cluster, family, layer_bytes):
    assert round_trip(cluster, replace(family, layers=2), 8)[0] == 2 * layer_bytes


def test_qwens_embedding_state_is_stored_with_each_ranks_recurrent_state(cluster):
    embedding = {
        "short_conv_layer_ids": [2],
        "short_conv_state_shape": (10240, 9),
        "ngram_context_len": 2,
    }
    plain = replace(QWEN, layers=2, repeats=1)
    _, without = round_trip(cluster, plain, 1)
    _, state = round_trip(cluster, replace(plain, more_states=embedding), 2)
    assert (state - without) // 1024 == 2 * 180


def test_an_unknown_or_sharded_indexer_in_any_model_keeps_one_copy_per_rank():
    with engine_of(MINIMAX, 8), as_rank(0):
        known, four_heads, presharded, subclass = (MINIMAX.attention(MINIMAX) for _ in range(4))
        four_heads.index_qkv_proj = four_heads.qkv_proj
        presharded.index_qkv_proj.use_presharded_weights = True
        split, other = (QWEN.attention(QWEN) for _ in range(2))
        split.indexer.index_qk_proj = split.qkv_proj
        for module in (subclass, other.indexer):
            module.__class__ = type("Successor", (type(module),), {})
        dense = build.plain_attention(MINIMAX)
        assert parallelism_of(known, dense).indexers_are_replicated
        assert not parallelism_of(dense).indexers_are_replicated
        for draft in (four_heads, presharded, subclass, split, other):
            assert not parallelism_of(known, draft).indexers_are_replicated


@pytest.mark.parametrize("layout", ["page_first", "page_first_direct", "layer_first"])
@pytest.mark.usefixtures("process_group")
def test_a_nan_in_the_packed_keys_of_deepseek_v4_is_found(layout):
    import torch

    family = replace(
        FAMILIES["DeepSeek V4 Flash"], layers=4, more={"compression_ratios": [4, 128] * 2}
    )
    with engine_of(family, 1, layout) as server_args:
        entries = radix_cache(family, server_args).cache_controller.mem_pool_host.entries
    pools = [entry.host_pool for entry in entries if PageCheck(entry.host_pool, None).can_see]
    assert [pool.pool_name for pool in pools] == ["swa", "deepseek_v4_c4", "deepseek_v4_c128"]
    for pool, tokens in zip(pools, (256, 64, 2), strict=True):
        # Quantized numbers, scales and padding may have any bits.
        pages = torch.full((2, pool.layer_num, pool.item_bytes), 0xFF, dtype=torch.uint8)
        rotary = pages[..., : tokens * 576].unflatten(-1, (tokens, 576))[..., 448:]
        rotary.view(torch.bfloat16).fill_(1)[1, -1, -1, -1] = torch.nan
        for number, page in enumerate(pages):
            pool.set_from_flat_data_page(number * pool.page_size, page.flatten())
        check, indices = PageCheck(pool, None), torch.arange(2 * pool.page_size)
        copies = [pool.get_data_page(at, flat=True) for at in (0, pool.page_size)]
        assert check.of_pool(indices, [0, 1]) == check.of_copies(copies, [0, 1]) == [True, False]


# -- the linker

NOT_LINKED = {"MiniMax M3", "Qwen3.8-Flash-Next"}
needs_linker = pytest.mark.skipif((version_of("sglang") or ()) < (1, 0), reason="it has no linkers")


def linked_memory(family, ranks):
    """Returns the linker's view of each rank's pools."""
    with engine_of(family, ranks), as_rank(0):
        requests, allocator = family.pool(family)
        kinds = srt("mem_cache.unified_cache.component_type:ComponentType")
        components = {kinds.FULL}
        if isinstance(allocator, srt(f"mem_cache.{build.WINDOW_ALLOCATOR}")):
            components.add(kinds.SWA)
        if isinstance(requests, srt("mem_cache.memory_pool:HybridReqToTokenPool")):
            components.add(kinds.MAMBA)
        parameters = srt("mem_cache.cache_init_params:CacheInitParams")(
            disable=False,
            req_to_token_pool=requests,
            token_to_kv_pool_allocator=allocator,
            page_size=family.page,
        )
        parallelism = parallelism_of(family.attention and family.attention(family))
        return [memory_of(parameters, components, parallelism, n, ranks) for n in range(ranks)]


@needs_linker
@pytest.mark.parametrize("name", FAMILIES)
def test_the_linker_saves_the_documented_bytes_of_a_family_or_names_the_backend(name):
    family = FAMILIES[name]
    if name in NOT_LINKED:
        with pytest.raises(ConfigError, match="storage backend instead"):
            linked_memory(family, 1)
        return
    expected = documented(name, "SGLang")
    if name == "GLM-5.2":  # With a linker, SGLang gives every layer an indexer's buffer.
        family, expected = replace(family, more=DSA), "60.0 KiB"
    for ranks in (1, 8):
        memories = linked_memory(family, ranks)
        token = sum(memory.saved_page_bytes for memory in memories)
        whole = sum(g.pages.block_bytes for memory in memories for g in memory.groups if g.writer)
        size = size_cell(token / family.page, (whole - token) * family.repeats)
        assert size == expected
        assert (memories[0].groups[0].check is None) == (name == "DeepSeek V4.1 Flash")
