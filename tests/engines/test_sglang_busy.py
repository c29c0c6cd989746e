"""Whole SGLang engines with the manual's options, whose queue is several times their GPU's pool.

Each answer is compared with one that was computed without any cache.
"""

from __future__ import annotations

import json
import multiprocessing
import random
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import patch_scanner
import pytest
import tiny_model
from clusters import Cluster
from containers import grown
from sglang_engine import Engine, as_in_the_manual, tiny_model_of
from sglang_failed_loads import TOGETHER
from sglang_pages import PATIENCE
from test_sglang_engine import LORAS, write_lora

from p2pkv.adapters.sglang.linker_advice import LINKER_OPTIONS
from p2pkv.engine_fit.versions import version_of
from p2pkv.testing.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default"), pytest.mark.timeout(900)]

DOCUMENTS, TOKENS, PAGE = 20, 512, 64


def text(seed, tokens):
    return random.Random(seed).choices(range(2, 512), k=tokens)


def questions(documents, each=1):
    """The questions about one document lie as far apart as they can."""
    return [text(d, TOKENS) + text(f"{d} {n}", 9) for n in range(each) for d in documents]


FIRST, LATER = questions(range(DOCUMENTS)), questions(range(100, 100 + DOCUMENTS), each=3)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_model_of(tmp_path_factory.mktemp("model"))


@pytest.fixture
def cluster(etcd):
    with Cluster(1, etcd=etcd, memory_limit_bytes=128 << 20) as cluster:
        yield cluster


@pytest.fixture
def start(model, cluster, tmp_path):
    def start(folder=model, options=None, **arguments):
        arguments = as_in_the_manual(cluster, **options or {}) | arguments
        return engines.enter_context(closing(Engine(folder, tmp_path / "log", **arguments)))

    with ExitStack() as engines:
        yield start


def stored(cluster):
    with cluster.client(timeout=60.0) as kv:
        return [key for key, _ in kv.scan_keys("kv:")]


def until_it_saves(engine, cluster):
    """An engine saves only once it has read its weights."""
    wait_for(lambda: engine.compute(text("first", PAGE + 1)) and stored(cluster), "no save", 120.0)


def found_rightly(engine, prompts, right, **request):
    """Returns the tokens of each prompt that were not computed. Afterwards the engine has none."""
    answers = engine.ask_all(prompts, **request)
    engine.flush()
    assert [tokens for tokens, _ in answers] == right
    return [found for _, found in answers]


def test_a_long_queue_hits_even_on_pages_saved_while_its_requests_wait(start, cluster):
    engine = start()
    until_it_saves(engine, cluster)
    right = engine.compute_all(FIRST)
    assert found_rightly(engine, FIRST, right) == [0] * DOCUMENTS
    assert found_rightly(engine, FIRST, right) == [TOKENS] * DOCUMENTS

    # These documents are saved while the later questions about them wait.
    found = found_rightly(engine, LATER, engine.compute_all(LATER))
    assert sum(found) >= 0.9 * 2 * DOCUMENTS * TOKENS
    assert engine.log.count("host pool fits hits of up to") == 1
    assert "Start SGLang with" not in engine.log
    assert "were loaded instead of computed" in engine.log
    assert "which saved about" not in engine.log, "SGLang's prefill cannot be timed"


@pytest.mark.parametrize(
    "arguments",
    [
        {"schedule_policy": "lpm"},
        {"schedule_policy": "random"},
        {"schedule_policy": "dfs-weight", "hicache_storage_prefetch_policy": "wait_complete"},
        {"schedule_policy": "hrrn", "hicache_storage_prefetch_policy": "wait_complete"},
        {"enable_priority_scheduling": True},
    ],
    ids=lambda arguments: arguments.get("schedule_policy", "priority"),
)
def test_every_schedule_policy_completes_all_requests_and_loads_their_hits(
    start, cluster, arguments
):
    engine = start(**arguments)
    until_it_saves(engine, cluster)
    right, order = engine.compute_all(FIRST), {"priority": text("priorities", DOCUMENTS)}
    order = order if "enable_priority_scheduling" in arguments else {}
    found_rightly(engine, FIRST, right, **order)
    assert sum(found_rightly(engine, FIRST, right, **order)) >= 0.9 * DOCUMENTS * TOKENS


def test_the_synchronous_scheduler_loads_a_long_queue(start, cluster):
    engine = start(disable_overlap_schedule=True)
    until_it_saves(engine, cluster)
    right = engine.compute_all(FIRST)
    assert found_rightly(engine, FIRST, right) == [0] * DOCUMENTS
    assert found_rightly(engine, FIRST, right) == [TOKENS] * DOCUMENTS


def test_host_cache_mode_loads_a_long_queue_and_warns_once_about_duplicated_memory(start, cluster):
    engine = start(hicache_host_memory_mode="cache", hicache_ratio=2.0)
    until_it_saves(engine, cluster)
    right = engine.compute_all(FIRST)
    found_rightly(engine, FIRST, right)
    assert sum(found_rightly(engine, FIRST, right)) >= 0.9 * DOCUMENTS * TOKENS
    assert engine.log.count("so they take memory twice") == 1


def test_a_hit_longer_than_the_host_pool_is_truncated(start, cluster):
    engine = start(context_length=2048, chunked_prefill_size=4 * PAGE)
    until_it_saves(engine, cluster)
    prompt = text("long", 1600)
    right = engine.serve(prompt).tokens
    tokens, loaded = engine.serve(prompt)
    assert tokens == right
    assert 800 < loaded < 1024
    assert engine.log.count(f"only {loaded} of 1536 stored tokens were loaded") == 1


def test_retracted_requests_are_looked_up_again(start, cluster):
    engine = start(retracts=True)
    until_it_saves(engine, cluster)
    right = engine.compute_all(FIRST)
    found_rightly(engine, FIRST, right)
    begun = len(engine.log)
    found_rightly(engine, FIRST, right)
    assert "retraction" in engine.log[begun:]
    computed = map(int, re.findall(r"#new-token: (\d+)", engine.log[begun:]))
    assert sum(computed) < DOCUMENTS * TOKENS / 2


@pytest.mark.parametrize(
    ("renamed", "said", "loads"),
    [
        ("check_hicache_events", "requests are looked up only on arrival", True),
        ("prefetch_capacity_limit", "requests are looked up only on arrival", True),
        ("_prefetch_kvcache", "nothing is loaded or saved", False),
        ("_add_request_to_queue", "nothing is loaded or saved", False),
    ],
)
def test_an_sglang_with_renamed_internals_keeps_serving_and_logs_the_disabled_feature(
    start, renamed, said, loads
):
    engine = start(renamed=renamed)
    right = engine.compute_all(FIRST)
    found_rightly(engine, FIRST, right)
    assert engine.serve(FIRST[0]).tokens == right[0]
    assert engine.serve(FIRST[0]) == (right[0], TOKENS * loads)
    assert engine.log.count(said) == 1


# -- two ranks


def test_two_ranks_stay_in_step_through_a_paused_and_a_killed_node(start, cluster):
    """SGLang asserts in each step that its ranks have the same lookups, or else they hang."""
    impatient = {"lookup_timeout_s": 0.3, "transfer_timeout_s": 1.0, "compute_bytes_per_s": 0}
    engine = start(tp_size=2, options={"cache": impatient})
    until_it_saves(engine, cluster)
    right, (node,) = engine.compute_all(FIRST), cluster

    def hits() -> bool:
        return found_rightly(engine, FIRST, right) == [TOKENS] * DOCUMENTS

    def amid_a_queue(fault) -> None:
        steps = engine.log.count("Prefill batch")
        with ThreadPoolExecutor(1) as thread:
            answered = thread.submit(found_rightly, engine, 3 * FIRST, 3 * right)
            wait_for(lambda: engine.log.count("Prefill batch") > steps + 2, "no step", 120.0)
            fault()
            answered.result()

    wait_for(hits, "the engine misses in a healthy cluster", 120.0)
    try:
        amid_a_queue(node.pause)
    finally:
        node.resume()
    wait_for(hits, "the engine misses after the pause", 120.0)
    amid_a_queue(node.kill)
    assert not any(found_rightly(engine, FIRST, right))
    node.start()
    wait_for(hits, "the engine misses on the restarted node", 180.0)
    assert "Traceback" not in engine.log


def test_a_pipeline_parallel_engine_serves_a_long_queue_and_loads_hits(start, cluster):
    engine = start(pp_size=2)
    until_it_saves(engine, cluster)
    right = engine.compute_all(FIRST)
    found_rightly(engine, FIRST, right)
    assert any(found_rightly(engine, FIRST, right))
    assert found_rightly(engine, FIRST[:1], right[:1]) == [TOKENS]
    assert LINKER_OPTIONS not in engine.log


def with_one_head(model: Path, folder: Path) -> Path:
    from safetensors.torch import load_file, save_file

    shutil.copytree(model, folder)
    tensors, config = load_file(folder / "model.safetensors"), folder / "config.json"
    for name in [name for name in tensors if "k_proj" in name or "v_proj" in name]:
        tensors[name] = tensors[name].chunk(tiny_model.KV_HEADS)[0].clone()
    save_file(tensors, folder / "model.safetensors")
    config.write_text(json.dumps(json.loads(config.read_text()) | {"num_key_value_heads": 1}))
    return folder


@pytest.mark.parametrize("heads", [1, 2])
def test_two_ranks_store_each_head_once(start, cluster, model, tmp_path, heads):
    engine = start(model if heads == 2 else with_one_head(model, tmp_path / "one"), tp_size=2)
    until_it_saves(engine, cluster)
    right, before = engine.compute_all(FIRST[:4]), len(stored(cluster))
    found_rightly(engine, FIRST[:4], right)
    assert len(stored(cluster)) - before == heads * 4 * TOKENS // PAGE
    assert found_rightly(engine, FIRST[:4], right) == [TOKENS] * 4


# -- weight updates and flushes

QUEUE = FIRST[:6]


@pytest.fixture(scope="module")
def new_weights(tmp_path_factory):
    return str(tiny_model_of(tmp_path_factory.mktemp("new"), seed=1))


def pause_amid_a_queue(engine, mode="retract"):
    engine.call("begin", prompts=QUEUE, new_tokens=40, until_tokens=16)
    engine.call("pause", mode=mode)


def assert_no_stale_pages(engine, of_old_weights):
    outputs = [tokens for tokens, _ in engine.ask_all(QUEUE)]
    assert outputs == engine.compute_all(QUEUE) != of_old_weights
    assert "Traceback" not in engine.log


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param({}, id="one_rank"),
        pytest.param({"tp_size": 2}, id="two_ranks"),
        pytest.param({"pp_size": 2}, id="two_stages"),
        pytest.param({"hicache_host_memory_mode": "cache", "hicache_ratio": 2.0}, id="host_cache"),
    ],
)
def test_a_paused_engine_flushes_and_updates_its_weights(start, cluster, new_weights, arguments):
    if "pp_size" in arguments and version_of("sglang") < (1, 0):
        pytest.skip("this SGLang cannot pause a pipeline")
    engine = start(max_running_requests=2, max_total_tokens=8192, **arguments)
    until_it_saves(engine, cluster)
    right = [tokens for tokens, _ in engine.ask_all(QUEUE)]
    engine.flush()

    pause_amid_a_queue(engine, "in_place")
    assert not engine.call("flush"), "running requests still need their pages"
    engine.call("pause")
    assert engine.call("flush")
    answers = engine.call("resume")
    assert [answer.tokens[:8] for answer in answers] == right
    if "pp_size" not in arguments:  # A pipeline looks a request up only when it arrives.
        assert [answer.loaded for answer in answers] == [TOKENS] * len(QUEUE)
    engine.flush()

    pause_amid_a_queue(engine)
    assert engine.call("update_from_disk", path=new_weights, flush=True)
    engine.call("resume")
    assert_no_stale_pages(engine, right)
    assert engine.serve(QUEUE[0]).loaded == TOKENS


@pytest.mark.parametrize("with_update", [True, False], ids=["of_the_update", "after_the_update"])
def test_a_rejected_flush_leaves_new_requests_no_pages_of_the_old_weights(
    start, cluster, new_weights, with_update
):
    engine, asked = start(tp_size=2, max_running_requests=2, max_total_tokens=8192), LATER[:1]
    until_it_saves(engine, cluster)
    ((of_old_weights, _),) = engine.ask_all(asked)
    pause_amid_a_queue(engine, "in_place")
    assert engine.call("update_from_disk", path=new_weights, flush=with_update) != with_update
    if not with_update:
        assert not engine.call("flush")
    engine.call("resume")
    ((output, found),) = engine.ask_all(asked)
    assert found == 0
    assert engine.ask_all(asked) == [(output, TOKENS)]
    engine.flush()
    assert [output] == engine.compute_all(asked) != [of_old_weights]
    assert [engine.serve(asked[0]).loaded for _ in range(2)] == [0, TOKENS]
    assert "has not flushed its cache" in engine.log


@pytest.mark.parametrize("state", ["paused", "just_finished"])
def test_two_ranks_update_their_weights_while_the_node_is_paused(
    start, cluster, new_weights, state
):
    engine, (node,) = start(tp_size=2, max_running_requests=2), cluster
    until_it_saves(engine, cluster)
    right = [tokens for tokens, _ in engine.ask_all(QUEUE)]
    engine.flush()
    with ExitStack() as stack:
        stack.callback(node.resume)
        if state == "paused":
            engine.call("begin", prompts=QUEUE, new_tokens=80, until_tokens=16)
            node.pause()
            engine.call("wait_for_tokens", count=112)  # The outputs fill a page, whose save hangs.
            engine.call("pause")
        else:
            engine.ask_all(QUEUE)
            node.pause()
            engine.ask(text("too short for a lookup", 3 * PAGE))
            engine.call("round_trip")
        assert engine.call("update_from_disk", path=new_weights, flush=True)
        assert engine.call("flush")
    engine.call("resume")
    assert_no_stale_pages(engine, right)


def test_a_flush_skips_the_saves_that_it_cannot_wait_for(start, cluster):
    """Each save runs into its timeout, so all of them would take longer than a drain may."""
    stubborn = {"lookup_timeout_s": 5.0, "transfer_timeout_s": 5.0, "failures_max": 1000}
    engine, (node,) = start(tp_size=2, options={"cache": PATIENCE | stubborn}), cluster
    until_it_saves(engine, cluster)
    node.pause()
    try:
        engine.ask_all([text(seed, PAGE) for seed in range(30)])
        engine.call("round_trip")
        assert engine.call("flush")
    finally:
        node.resume()
    wait_for(lambda: engine.serve(FIRST[0]).loaded == TOKENS, "the store stays unused", 120.0)


def test_pages_outlast_a_sleep_and_a_stop(start, cluster):
    engine = start()
    until_it_saves(engine, cluster)
    right = [tokens for tokens, _ in engine.ask_all(QUEUE)]
    engine.call("round_trip")
    for method in ("release_memory_occupation", "resume_memory_occupation"):
        engine.call("method", name_of_method=method, tags=["kv_cache"])
    assert found_rightly(engine, QUEUE, right) == [TOKENS] * len(QUEUE)
    engine.call("stop_scheduler")
    successor = start()
    wait_for(lambda: successor.serve(QUEUE[0]) == (right[0], TOKENS), "no hit", 120.0)
    assert "Traceback" not in engine.log


# -- a saturated engine


@pytest.mark.parametrize("fault", ["pages_vanish", "node_dies"])
def test_a_saturated_engine_recovers_from_concurrent_load_failures(start, cluster, fault):
    known, (scheduler, theirs) = questions(range(11)), multiprocessing.Pipe()
    prompts = known + questions(range(100, 110))
    # The host pool has room for several loads, and SGLang does not give up on them by itself.
    arguments = {"hicache_ratio": 1.12, "hicache_storage_prefetch_policy": "wait_complete"}
    with ExitStack() as stack:
        thread = ThreadPoolExecutor(1)
        stack.callback(thread.shutdown, wait=False)  # A hung engine would never let it end.
        engine, (node,) = start(held_loads=theirs, **arguments), cluster
        until_it_saves(engine, cluster)
        before = len(stored(cluster))
        for prompt in known:
            engine.ask_all([prompt])
        pages = before + len(known) * TOKENS // PAGE
        wait_for(lambda: len(stored(cluster)) >= pages, "the documents are not saved", 120.0)

        scheduler.send("hold the loads")
        answered = thread.submit(engine.ask_all, prompts, new_tokens=40)
        wait_for(scheduler.poll, "the engine is not saturated with loads in flight", 120.0)
        state = scheduler.recv()
        if fault == "node_dies":
            node.kill()
        else:
            with cluster.client() as kv:
                kv.batch_delete(stored(cluster))
        scheduler.send("go on")
        outputs = [tokens for tokens, _ in answered.result()]
        engine.flush()
        failed, leaks = scheduler.recv()

        assert state["unheld_tokens"] < 2 * TOKENS
        assert state["waiting"] > state["loads"] == failed >= TOGETHER
        assert leaks == {}
        assert outputs == engine.compute_all(prompts, new_tokens=40)
        assert "Traceback" not in engine.log


ROUNDS = 8
BOUNDED = {
    "KeyHistory._notes",  # These five are LRU caches.
    "RemoteSearchPolicy._saved",
    "RankDiskAdmission._returned",
    "RankTouches._prompts",
    "PageLocator._seen",
    "RecentRuns._checked",  # Its items expire, and REMEMBERED_MAX bounds it.
    "NativeRoutes._fields",  # By thread.
}


def test_no_table_grows_with_requests_aborts_loras_or_weight_updates(start, cluster, tmp_path):
    def play(number):
        prompts, name = questions(range(10 * number, 10 * number + 6)), f"lora-{number}"
        until_it_saves(engine, cluster)
        engine.ask_all(prompts[:3])
        engine.flush()
        engine.call("begin", prompts=prompts, new_tokens=200, until_tokens=2)
        assert engine.call("abort") < 200 * len(prompts)
        path = str(write_lora(tmp_path / name, seed=number))
        engine.call("method", name_of_method="load_lora_adapter", lora_name=name, lora_path=path)
        engine.serve(prompts[0], lora_path=name)
        engine.call("method", name_of_method="unload_lora_adapter", lora_name=name)
        weights = tiny_model_of(tmp_path / str(number), seed=number + 1)
        assert engine.call("update_from_disk", path=str(weights), flush=True)

    def counts():
        engine.serve(FIRST[0])
        ours.send(True)
        assert ours.poll(120)
        return ours.recv()

    ours, theirs = multiprocessing.Pipe()
    engine = start(item_counts=theirs, max_running_requests=2, **LORAS)
    play(0), play(1)
    before = counts()
    for number in range(2, 2 + ROUNDS):
        play(number)
    growing = grown(before, counts(), ROUNDS - 1)
    assert len(before) > 50
    assert not (others := {n: growing[n] for n in growing.keys() - BOUNDED}), str(others)


def test_the_manual_lists_exactly_the_patches_that_an_engine_gets(start, cluster):
    ours, theirs = multiprocessing.Pipe()
    engine = start(patches=theirs)
    until_it_saves(engine, cluster)
    ours.send(True)
    assert ours.poll(120)
    of_the_tests = "Scheduler.event_loop_", "Scheduler.process_input_requests"
    # Whether a request is still referenced depends on timing.
    made = {patch for patch in ours.recv() if not patch.startswith(("Req.", *of_the_tests))}
    engines = ("the plugin", "the backend", "`buffer_only`")
    listed = patch_scanner.listed("sglang", engines)
    assert {patch.replace("LlamaForCausalLM.", "model.") for patch in made} == listed


def test_an_engine_that_would_not_use_the_backend_does_not_start(start):
    engine = start(enable_hierarchical_cache=False, hicache_host_memory_mode="cache")
    wait_for(lambda: "add --enable-hierarchical-cache" in engine.log, "the engine starts", 120.0)


def test_the_manuals_command_places_pages_by_host_and_copies_none(start, cluster):
    engine = start()
    until_it_saves(engine, cluster)
    assert "/direct" in engine.log
    assert "placed by hash" not in engine.log


def test_two_ranks_name_the_linker_once_if_sglang_can_load_it(start, cluster):
    engine = start(tp_size=2)
    until_it_saves(engine, cluster)
    engine.serve(FIRST[0])
    assert engine.log.count(LINKER_OPTIONS) == (version_of("sglang") >= (1, 0))
