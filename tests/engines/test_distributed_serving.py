"""Whole SGLang engines with attention data parallelism (DP), MTP, and separate prefill and decode.

Prefill engines send their pages over Mooncake's TCP transport, which listens on all interfaces. So
``scripts/test-engines sglang-distributed`` runs this file in a network namespace of its own.
"""

from __future__ import annotations

import itertools
import json
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from clusters import Cluster
from sglang_engine import Engine, as_in_the_manual, tiny_model_of
from sglang_linked import CONFIG, Linked, with_linker
from vllm_models import tensors_of, write_tensors

from p2pkv.adapters.sglang.linker_advice import LINKER_OPTIONS
from p2pkv.testing import isolation
from p2pkv.testing.waiting import wait_for

pytestmark = [pytest.mark.sglang, pytest.mark.filterwarnings("default"), pytest.mark.timeout(900)]

PAGE, HIT = 64, 320
DEEPSEEK = {
    "num_hidden_layers": 3,
    "num_key_value_heads": 4,
    "first_k_dense_replace": 2,
    "q_lora_rank": 64,
    "kv_lora_rank": 64,
    "qk_rope_head_dim": 16,
    "qk_nope_head_dim": 16,
    "v_head_dim": 16,
    "moe_layer_freq": 1,
    "moe_intermediate_size": 32,
    "n_routed_experts": 4,
    "num_experts_per_tok": 2,
    "n_group": 1,
    "topk_group": 1,
    "topk_method": "noaux_tc",
    "scoring_func": "sigmoid",
    "rope_scaling": {"rope_type": "yarn", "factor": 2.0, "original_max_position_embeddings": 2048},
}
COMMON = {
    "max_total_tokens": 2048,
    "context_length": 2048,
    "chunked_prefill_size": 512,
    "max_running_requests": 8,
    "mem_fraction_static": 0.9,
    "hicache_storage_prefetch_policy": "wait_complete",
}
RANKS = range(2)
ATTENTION_DP = {"tp_size": len(RANKS), "attn_dp_size": len(RANKS), "hicache_ratio": 1.12}
NO_DRAFT = {}
MTP = {
    "speculative_algorithm": "EAGLE",
    "speculative_num_steps": 1,
    "speculative_eagle_topk": 1,
    "speculative_num_draft_tokens": 2,
}
TRANSFERS = {"disaggregation_transfer_backend": "mooncake_tcp"}
PREFILL = TRANSFERS | {"disaggregation_mode": "prefill"}
DECODE = TRANSFERS | {
    "disaggregation_mode": "decode",
    "hicache_host_memory_mode": "cache",
    "hicache_ratio": 2.0,
}
OFFLOADS = {
    "enable_hierarchical_cache": False,
    "disaggregation_decode_enable_offload_kvcache": True,
}
NO_LINKER = {"enable_unified_cache_external_linker": False, CONFIG: None}

without_a_draft = pytest.mark.parametrize("draft", [NO_DRAFT], ids=["no_draft"], indirect=True)
ports, rooms = itertools.count(20_000, 500), itertools.count(1)


def text(tokens=HIT + 50):
    return random.choices(range(2, 512), k=tokens)


def deepseek(folder, seed=0):
    """Writes a DeepSeek V3, and turns its last layer into the one for MTP."""
    import torch

    path = tiny_model_of(folder, "DeepseekV3", seed=seed, **DEEPSEEK) / "config.json"
    config = json.loads(path.read_text())
    path.write_text(json.dumps(config | {"num_hidden_layers": 2, "num_nextn_predict_layers": 1}))
    width = config["hidden_size"]
    added = {name: torch.ones(width) for name in ("enorm", "hnorm", "shared_head.norm")}
    added["eh_proj"] = torch.eye(width).repeat(1, 2)
    named = {f"model.layers.2.{name}.weight": tensor for name, tensor in added.items()}
    write_tensors(folder, tensors_of(folder) | named)
    return folder


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    if not isolation.inside():
        pytest.skip("needs its own network: scripts/test-engines sglang-distributed")
    return deepseek(tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def cluster(etcd):
    with Cluster(1, etcd=etcd, memory_limit_bytes=128 << 20) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def kv(cluster):
    with cluster.client(timeout=60.0) as kv:
        kv.delete_range("kv:")
        yield kv


def stored(kv):
    return dict(kv.scan_keys("kv:"))


@pytest.fixture(scope="module", params=[NO_DRAFT, MTP], ids=["no_draft", "mtp"])
def draft(request):
    return request.param


@pytest.fixture(scope="module")
def bootstrap_port(draft):
    return next(ports)


@pytest.fixture(scope="module")
def start(model, cluster, draft, tmp_path_factory):
    def start(**arguments):
        arguments = as_in_the_manual(cluster) | COMMON | draft | arguments
        log = tmp_path_factory.mktemp("engine") / "log"
        return engines.enter_context(closing(Engine(model, log, port=next(ports), **arguments)))

    with ExitStack() as engines:
        yield start


def has_dp_fingerprints(engine):
    for rank in RANKS:
        engine.serve([2, 3], routed_dp_rank=rank)
    return engine.log.count("is on record") >= len(RANKS)


@pytest.fixture(scope="module")
def dp(start):
    engine = start(**ATTENTION_DP)
    wait_for(lambda: has_dp_fingerprints(engine), "no fingerprint", 120.0)
    return engine


class Pair:
    """A prefill and a decode engine. Like SGLang's router, it sends each request to both."""

    def __init__(self, prefill, decode, port, with_store=None):
        self.prefill, self.decode, self._port = prefill, decode, port
        self._with_store = with_store or (prefill, decode)
        prefill.flush()  # Its bootstrap server must be up before a request reaches the other.
        wait_for(self._has_fingerprints, "no fingerprint", 120.0)

    def _has_fingerprints(self):
        self.serve([2, 3])
        return all("is on record" in engine.log for engine in self._with_store)

    def serve(self, prompt, **request):
        """Returns the output, and the number of tokens that the prefill engine has loaded."""
        request |= {
            "bootstrap_host": "127.0.0.1",
            "bootstrap_port": self._port,
            "bootstrap_room": next(rooms),
        }
        with ThreadPoolExecutor(1) as thread:
            prefilled = thread.submit(self.prefill.serve, prompt, **request)
            return self.decode.serve(prompt, **request).tokens, prefilled.result().loaded


@pytest.fixture(scope="module")
def pair(start, bootstrap_port):
    prefill = start(**PREFILL, disaggregation_bootstrap_port=bootstrap_port)
    return Pair(prefill, start(**DECODE, **OFFLOADS), bootstrap_port)


def test_dp_ranks_share_one_copy_of_a_prompt_that_nearly_fills_a_pool(dp, kv, draft):
    pages, layers = 28, 3 if draft else 2
    prompt = text(pages * PAGE + 9)
    right, loaded = dp.serve(prompt, routed_dp_rank=0)
    assert loaded == 0
    assert dp.serve(prompt, routed_dp_rank=1) == (right, pages * PAGE)
    page_bytes = layers * PAGE * (DEEPSEEK["kv_lora_rank"] + DEEPSEEK["qk_rope_head_dim"]) * 4
    sizes = stored(kv)
    assert list(sizes.values()) == [page_bytes] * pages
    assert "Start SGLang with" not in dp.log

    # The output must depend on the stored pages, or equal outputs prove nothing.
    kv.delete_range("kv:")
    kv.batch_put(dict.fromkeys(sizes, bytes(page_bytes)))
    assert dp.serve(prompt, routed_dp_rank=1).tokens != right


def test_engines_with_and_without_dp_load_each_others_pages(dp, pair):
    for writer, reader in ((dp, pair), (pair, dp)):
        right, loaded = writer.serve(prompt := text())
        assert loaded == 0
        assert reader.serve(prompt) == (right, HIT)


def test_a_decode_engine_offloads_nothing_since_it_cannot_check_the_prefill(dp, pair, kv):
    output, _ = pair.serve(prompt := text(), new_tokens=PAGE + 24)
    assert len(stored(kv)) == HIT // PAGE
    next_turn = prompt + output + text(9)
    assert pair.serve(next_turn) == (dp.compute(next_turn), HIT)

    log = pair.decode.log
    assert log.count("this decode engine offloads no pages") == 1
    assert "--hicache-host-memory-mode buffer_only" not in log


def test_every_engine_but_a_decode_engine_names_the_linker_once(dp, pair):
    engines = dp, pair.prefill, pair.decode
    assert [engine.log.count(LINKER_OPTIONS) for engine in engines] == [1, 1, 0]


@without_a_draft
def test_a_decode_engine_with_a_radix_cache_loads_but_saves_nothing(
    start, pair, kv, bootstrap_port, draft
):
    with closing(start(**DECODE, disaggregation_decode_enable_radix_cache=True)) as decode:
        right, _ = pair.serve(prompt := text())
        with_cache = Pair(pair.prefill, decode, bootstrap_port)
        assert with_cache.serve(prompt) == (right, HIT)
        wait_for(lambda: "were loaded instead of computed" in decode.log, "it has loaded nothing")
        before = stored(kv)
        with_cache.serve(text(), new_tokens=2 * PAGE)
        assert len(stored(kv)) - len(before) == HIT // PAGE, (
            "the decode engine has saved its output"
        )


def test_dp_ranks_share_the_pages_of_weights_updated_while_one_was_idle(dp, model, tmp_path):
    new_weights = deepseek(tmp_path, seed=1)
    old = dp.serve(prompt := text()).tokens
    dp.call("begin", prompts=[text()], new_tokens=40, until_tokens=4)
    dp.call("pause")
    assert dp.call("update_from_disk", path=str(new_weights), flush=True)
    dp.call("resume")
    new, loaded = dp.serve(prompt, routed_dp_rank=0)
    assert (new != old, loaded) == (True, 0)
    assert dp.serve(prompt, routed_dp_rank=1) == (new, HIT)
    assert dp.call("update_from_disk", path=str(model), flush=True)


# -- the linker


@pytest.fixture
def start_linked(model, cluster, draft, tmp_path_factory):
    def start(**arguments):
        common = {name: value for name, value in COMMON.items() if "hicache" not in name}
        arguments = with_linker(cluster) | common | draft | arguments
        log = tmp_path_factory.mktemp("engine") / "log"
        return engines.enter_context(closing(Linked(model, log, port=next(ports), **arguments)))

    with ExitStack() as engines:
        yield start


def test_the_linkers_of_dp_ranks_pass_chats_to_each_other_under_eviction(start_linked):
    engine = start_linked(tp_size=len(RANKS), attn_dp_size=len(RANKS))
    wait_for(lambda: has_dp_fingerprints(engine), "no fingerprint", 120.0)
    for mode in ("inclusive", "exclusive"):
        engine.caching.force(mode)
        prompts, asked = [text() for _ in range(6)], []
        for turn, rank in enumerate((0, 1, 0)):
            for chat, prompt in enumerate(prompts):
                output, hit = engine.call(
                    "generate_with_hit", input_ids=prompt, routed_dp_rank=rank
                )
                assert hit >= (turn and HIT + (turn - 1) * 2 * PAGE), (mode, turn, chat)
                asked.append((prompt, output))
                prompts[chat] = prompt + output + text(2 * PAGE - len(output))
            engine.wait_until_idle()
        assert all(engine.compute(prompt) == output for prompt, output in asked[6:])
    engine.assert_no_errors()


def test_a_prefill_engine_with_the_linker_saves_and_loads(start_linked):
    port = next(ports)
    prefill = start_linked(**PREFILL, disaggregation_bootstrap_port=port)
    decode = start_linked(**TRANSFERS, disaggregation_mode="decode", **NO_LINKER)
    pair = Pair(prefill, decode, port, with_store=[prefill])
    right, loaded = pair.serve(prompt := text())
    assert loaded == 0
    assert pair.serve(prompt) == (right, HIT)
    prefill.assert_no_errors()
