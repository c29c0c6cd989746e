"""Whether the adapter fits the installed SGLang, without a model or a GPU.

SGLang's own radix cache, cache controller and host pool run here on a real node. The test plays the
scheduler's part. test_interfaces.py checks what the adapter uses of the scheduler.
"""

from __future__ import annotations

import json
import pkgutil
from array import array
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from clusters import Cluster
from envelopes import MEMORY_BYTES, action, as_json, envelope, flood, release, retain
from sglang_pages import HEADS, LAYERS, PAGE, TOKENS, WIDTH, backend, hashes

from p2pkv.adapters.sglang import configuration, defaults, hit_length, internals, linker_advice
from p2pkv.engine_fit import Sources, changes
from p2pkv.engine_fit.of_sglang import REQUESTS
from p2pkv.engine_fit.versions import folder_of, version_of
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for

pytestmark = [
    pytest.mark.usefixtures("importable"),
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.timeout(600),
]

PAGES = 6
PROMPT = array("q", range(PAGES * PAGE))


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(1, etcd=etcd, memory_limit_bytes=MEMORY_BYTES) as cluster:
        yield cluster


class Tree:
    """SGLang's cache of one engine, with the adapter as its storage."""

    def __init__(self, server_args: Any) -> None:
        import torch
        from sglang.srt.mem_cache.allocator import PagedTokenToKVPoolAllocator
        from sglang.srt.mem_cache.cache_init_params import CacheInitParams
        from sglang.srt.mem_cache.memory_pool import MHATokenToKVPool, ReqToTokenPool
        from sglang.srt.mem_cache.registry import TreeCacheBuildContext, create_unified_radix_cache

        self.device = MHATokenToKVPool(
            TOKENS, PAGE, torch.float32, HEADS, WIDTH, LAYERS, "cpu", False
        )
        self.slots = PagedTokenToKVPoolAllocator(
            TOKENS, PAGE, torch.float32, "cpu", self.device, False
        )
        parameters = CacheInitParams(
            disable=False,
            req_to_token_pool=ReqToTokenPool(4, TOKENS, "cpu", False),
            token_to_kv_pool_allocator=self.slots,
            page_size=PAGE,
            tp_cache_group=torch.distributed.group.WORLD,
        )
        without_host_memory = TreeCacheBuildContext(
            server_args=server_args,
            params=parameters,
            is_hybrid_swa=False,
            is_hybrid_ssm=False,
            enable_hierarchical_cache=False,
            disable_radix_cache=False,
            tp_worker=None,
            model_config=None,
            tp_size=1,
            tp_rank=0,
            tp_group=None,
        )
        self.cache = create_unified_radix_cache(without_host_memory)
        defaults.pass_prefixes()
        self.cache.init_hicache(server_args, parameters)
        internals.complete_prefixes(self.cache)
        self.controller = self.cache.cache_controller

    def until(self, condition: Callable[[], Any], what: str) -> None:
        """Does what the scheduler does in each step."""

        def step() -> Any:
            self.cache.check_hicache_events()
            return condition()

        wait_for(step, what)

    def compute(self) -> Any:
        """Fills and caches the pages of the prompt, and waits for their save. Returns them."""
        from sglang.srt.mem_cache.base_prefix_cache import InsertParams
        from sglang.srt.mem_cache.radix_cache import RadixKey

        slots = self.slots.alloc(len(PROMPT))
        for layer in (*self.device.k_buffer, *self.device.v_buffer):
            layer.uniform_()
        cache = self.cache
        cache.insert(InsertParams(key=RadixKey(PROMPT), value=slots))
        self.until(lambda: not (cache.ongoing_write_through or cache.ongoing_backup), "no save")
        return self.contents(slots)

    def contents(self, slots: Any) -> Any:
        import torch

        return torch.stack([each[slots] for each in (*self.device.k_buffer, *self.device.v_buffer)])

    def match(self) -> Any:
        from sglang.srt.mem_cache.base_prefix_cache import MatchPrefixParams
        from sglang.srt.mem_cache.radix_cache import RadixKey

        return self.cache.match_prefix(MatchPrefixParams(key=RadixKey(PROMPT)))

    def queue(self, name: str, pages: int = PAGES, **hints: Any) -> Any:
        """Begins the prefetch of a request with the prompt. Returns the request's handle."""
        from sglang.srt.mem_cache.base_prefix_cache import CacheRequestHandle

        handle = CacheRequestHandle(rid=name, attempt_id=0)
        cache, matched = self.cache, self.match()
        node, tokens = matched.last_host_node, PROMPT[matched.host_hit_length : pages * PAGE]
        last, prefix = cache.get_last_hash_value(node), cache.get_prefix_hash_values(node)
        cache.prefetch_from_storage(handle, node, tokens, last, prefix, **hints)
        assert self.cache.has_ongoing_prefetch(handle)
        return handle

    def fetch(self, name: str = "request", **hints: Any) -> int:
        """Returns the tokens of the prompt that are in host memory after a prefetch."""
        handle = self.queue(name, **hints)
        self.until(lambda: self.cache.check_prefetch_progress(handle), "the prefetch does not end")
        return int(self.match().host_hit_length)

    def load(self) -> Any:
        """Returns the pages of the prompt, brought from host memory to the device."""
        node = self.match().best_match_node
        assert self.cache.load_back(node)
        self.cache.ready_to_load_host_cache()
        self.until(lambda: not self.cache.ongoing_load_back, "the pages do not reach the device")
        root = self.cache.root_node_handle(None)
        return self.contents(self.cache.tree_core.collect_full_device_indices(node, root))

    def before_loads(self, act: Callable[[], object]) -> None:
        """Has SGLang's thread act between a lookup and its load, before all earlier acts."""
        get = self.controller.page_get_func

        def act_and_get(*arguments: Any) -> Any:
            act()
            return get(*arguments)

        self.controller.page_get_func = act_and_get

    @property
    def used_host_tokens(self) -> int:
        pool = self.controller.mem_pool_host
        return int(pool.size - pool.available_size())


@pytest.fixture
def zero_copy() -> bool:
    return True


@pytest.fixture
def trees(cluster: Cluster, zero_copy: bool) -> Iterator[tuple[Tree, Tree]]:
    import torch
    from sglang.srt.runtime_context import SpawnRanks, get_context, publish

    with cluster.client(timeout=60.0) as kv:
        kv.delete_range("kv:")
        kv.delete_range("kv-directory:")
    hashes(1)  # SGLang compiles its hash function at the first use, which may outlast a wait.
    extra = backend(cluster, zero_copy) | {"prefetch_threshold": PAGE}
    arguments = get_context().override_server_args(
        device="cpu",
        page_size=PAGE,
        served_model_name="tiny",
        enable_hierarchical_cache=True,
        hicache_ratio=2.0,
        hicache_io_backend="direct",
        hicache_mem_layout="page_first_direct",
        hicache_write_policy="write_through",
        hicache_storage_prefetch_policy="wait_complete",
        hicache_storage_backend="dynamic",
        hicache_storage_backend_extra_config=json.dumps(extra),
    )
    with ExitStack() as stack:
        publish(stack.enter_context(arguments), role="scheduler", ranks=SpawnRanks(0))
        torch.distributed.init_process_group(
            "gloo", store=torch.distributed.HashStore(), rank=0, world_size=1
        )
        stack.callback(torch.distributed.destroy_process_group)
        made = Tree(get_context().server_args), Tree(get_context().server_args)
        for tree in made:
            stack.callback(tree.controller.detach_storage_backend)
        yield made


def keys(cluster: Cluster) -> list[bytes]:
    with cluster.client(timeout=60.0) as kv:
        return [key for key, _ in kv.scan_keys("kv:")]


@pytest.mark.parametrize("zero_copy", [True, False])
def test_a_prompt_misses_until_another_engine_has_saved_it(
    trees: tuple[Tree, Tree], cluster: Cluster
) -> None:
    writer, reader = trees
    assert reader.fetch("first") == 0
    computed = writer.compute()
    assert len(keys(cluster)) == PAGES
    assert reader.fetch("second") == len(PROMPT)
    assert reader.load().equal(computed)


def test_host_placed_pages_are_found_after_the_engines_cached_prefix(
    trees: tuple[Tree, Tree], cluster: Cluster
) -> None:
    writer, reader = trees
    computed = writer.compute()
    assert all(b"@host}" in key for key in keys(cluster))
    for pages in (2, 4, PAGES):
        assert reader.fetch(f"of {pages}", pages=pages) == pages * PAGE
    assert reader.load().equal(computed)


def test_a_retained_prompt_survives_memory_pressure_until_released(
    trees: tuple[Tree, Tree], cluster: Cluster
) -> None:
    from sglang.srt.managers.kv_hints import decode_kv_hints_envelope
    from sglang.srt.mem_cache.hicache_storage import HiCacheStorage

    if not hasattr(HiCacheStorage, "consumes_kv_hints"):
        pytest.skip("this SGLang hands no hints to its storage")
    writer, reader = trees

    def fetch(name: str, *actions: Any) -> int:
        return reader.fetch(name, kv_hints=decode_kv_hints_envelope(as_json(envelope(*actions))))

    def until_all_are(what: str) -> None:
        figures = reader.controller.storage_backend.figures
        wait_for(lambda: figures()[f"{what}_bytes_total"] == computed.nbytes, f"not {what}")

    assert fetch("first", action("unknown"), retain("session")) == 0
    computed = writer.compute()
    until_all_are("retained")
    assert len(flood(cluster)) == PAGES
    assert fetch("last", release("session")) == len(PROMPT)
    until_all_are("released")
    assert flood(cluster) == set()


def test_a_load_that_fails_ends_the_hit_before_the_lost_page(
    trees: tuple[Tree, Tree], cluster: Cluster
) -> None:
    writer, reader = trees
    computed = writer.compute()
    (lost,) = (key for key in keys(cluster) if key.endswith(hashes(PAGES)[4].encode()))
    with cluster.client(timeout=60.0) as kv:
        reader.before_loads(lambda: kv.delete(lost))
        assert reader.fetch() == 4 * PAGE
    assert reader.load().equal(computed[:, : 4 * PAGE])
    reader.until(lambda: reader.used_host_tokens == 4 * PAGE, "host memory is not given back")


def test_a_request_that_is_aborted_during_its_load_leaves_nothing_behind(
    trees: tuple[Tree, Tree],
) -> None:
    """A request that is preempted is queued again in the same way."""
    from sglang.srt.mem_cache.base_prefix_cache import CacheRequestOutcome

    writer, reader = trees
    computed, loading, aborted = writer.compute(), Event(), Event()
    reader.before_loads(aborted.wait)
    reader.before_loads(loading.set)
    handle = reader.queue("request")
    try:
        reader.until(loading.is_set, "the load does not begin")
        reader.cache.finish(handle, CacheRequestOutcome.ABORT)
    finally:
        aborted.set()
    reader.until(lambda: reader.used_host_tokens == 0, "host memory is not given back")
    assert reader.fetch("again") == len(PROMPT)
    assert reader.load().equal(computed)


# -- what the adapter relies on, and only an imported SGLang can tell


def of_sglang(name: str) -> Any:
    return pkgutil.resolve_name(f"sglang.srt.{name}")


def test_the_arguments_that_the_adapter_reads_exist() -> None:
    from sglang.srt.runtime_context import get_context

    with get_context().override_server_args(device="cpu"):
        arguments = internals.server_arguments()
    assert {name.rpartition(".")[0] for name in arguments} >= set(configuration.HARMLESS_ARGUMENTS)
    assert set(arguments) >= {
        "parallel.pp_size",
        "parallel.ep_size",
        "model.trust_remote_code",
        "model.weight_cache_mode",
        "exec.moe.enable_eplb",
        "parallel.tp_size",
        "parallel.attn_dp_size",
        "parallel.nnodes",
        "parallel.enable_dsa_cache_layer_split",
        "parallel.enable_cp_decode_attn_tp",
        "model.quantization_param_path",
        "model.load_format",
        "memory.hicache_storage_backend_extra_config",
    }
    if linker_advice.applies(arguments):
        assert set(arguments) >= set(linker_advice.RULE_OUT_A_LINKER)
    assert linker_advice.applies(arguments) == (version_of("sglang") >= (1, 0))
    assert set(internals.FILES_OF_LOADERS) <= set(of_sglang("configs.load_config:LoadFormat"))
    assert internals.version()


def test_the_adapter_supports_every_sglang_hit_policy() -> None:
    for policy in of_sglang("mem_cache.hicache_storage:PoolHitPolicy"):
        transfer = of_sglang("mem_cache.hicache_storage:PoolTransfer")("swa", hit_policy=policy)
        assert hit_length.served([True], internals.wanted(transfer)) == {1}


@pytest.mark.parametrize("rule", REQUESTS, ids=lambda rule: rule.owner.split(":")[1])
def test_the_compatibility_check_knows_every_request_field_and_detects_a_new_one(
    rule: Any, tmp_path: Path
) -> None:
    module, name = rule.owner.split(":")
    kind = pkgutil.resolve_name(rule.owner)
    fields = getattr(kind, "__struct_fields__", None) or kind.__dataclass_fields__
    assert set(fields) <= set(rule.known.split())

    source = Sources({"sglang": folder_of("sglang")}).find(rule.owner).text
    newer = tmp_path.joinpath(*module.split(".")[1:]).with_suffix(".py")
    newer.parent.mkdir(parents=True)
    newer.write_text(f"{source}\n    steering: list[float] | None = None\n")
    found = changes([rule], Sources({"sglang": tmp_path}), version_of("sglang"))
    assert found == [f"{name} has steering, which the adapter does not know"]
