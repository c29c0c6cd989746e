"""SGLang's linker under faults and control requests, with whole engines and real nodes."""

from __future__ import annotations

import ctypes
import multiprocessing
import random
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import patch_scanner
import pytest
from clusters import Cluster
from cold_values import leave_on_disk, nodes_with_disks
from keyside import NEW, key_file
from sglang_engine import Answer, tiny_model_of
from sglang_linked import MARKS, MODES, PAGE, Linked, parts_of, shared, with_linker
from test_sglang_cache_kinds import KINDS
from test_sglang_engine import LORAS, write_lora

from p2pkv.adapters.sglang.wrapping import precede
from p2pkv.testing.waiting import wait_for

pytestmark = MARKS

HIT = 5 * PAGE
PAGE_BYTES = 64 << 10
SIZES = {"max_total_tokens": 4096, "context_length": 2048}


def text(tokens=HIT + 9):
    return random.choices(range(2, 512), k=tokens)


def stored(kv):
    return {key for key, _ in kv.scan_keys("kv:")}


class Gate:
    """A hook that holds an engine's loads and saves while the gate is closed."""

    def __init__(self):
        self._is_closed, self._has_held = shared(ctypes.c_bool), shared(ctypes.c_bool)

    def __call__(self):
        from p2pkv.adapters.worker.loads import Loader
        from p2pkv.adapters.worker.saves import Saver

        def hold(_):
            self._has_held.value |= self._is_closed.value
            wait_for(lambda: not self._is_closed.value, "the gate stays closed", 120.0)

        precede(Loader, "_load", hold)
        precede(Saver, "_put", hold)

    def __enter__(self):
        self._has_held.value, self._is_closed.value = False, True

    def __exit__(self, *_):
        self._is_closed.value = False

    def wait_for_copy(self):
        wait_for(lambda: self._has_held.value, "no copy begins", 120.0)


def sleep_until_woken():
    """SGLang would look around every second, which would hide a lost wake-up."""
    from sglang.srt.managers.scheduler_components.idle_sleeper import IdleSleeper

    IdleSleeper.maybe_sleep = lambda sleeper: sleeper.poller.poll()


@pytest.fixture(scope="module")
def cluster(etcd):
    with Cluster(1, etcd=etcd, memory_limit_bytes=128 << 20) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_model_of(tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def new_weights(tmp_path_factory):
    return tiny_model_of(tmp_path_factory.mktemp("model"), seed=1)


def starter(cluster, model, tmp_path_factory):
    def start(*hooks, model=model, cluster=cluster, options=None, waits=True, **arguments):
        arguments = with_linker(cluster, **options or {}) | SIZES | arguments
        gate, log = Gate(), tmp_path_factory.mktemp("engine") / "log"
        engine = engines.enter_context(closing(Linked(model, log, gate, *hooks, **arguments)))
        engine.gate = gate
        if waits:
            engine.wait_for_fingerprint()
        return engine

    with ExitStack() as engines:
        yield start


start = pytest.fixture(starter, name="start")
start_for_all = pytest.fixture(starter, name="start_for_all", scope="module")


@pytest.fixture(scope="module")
def engines(start_for_all, tmp_path_factory):
    """Returns a function that gives the shared engine of a name, after starting it if necessary."""
    started = {}

    def arguments_of(name):
        if name == "two_ranks":
            return {"tp_size": 2}
        if name not in KINDS:
            return {}
        family, config, arguments, _ = KINDS[name]
        return arguments | {"model": tiny_model_of(tmp_path_factory.mktemp(name), family, **config)}

    def engine_of(name, mode="inclusive", **arguments):
        if name not in started:
            started[name] = start_for_all(sleep_until_woken, **arguments_of(name), **arguments)
        started[name].caching.force(mode)
        return started[name]

    return engine_of, started


@pytest.fixture
def engine_of(engines):
    engine_of, started = engines
    yield engine_of
    for name, engine in list(started.items()):
        del started[name]  # The next test starts another if this one has ended.
        engine.flush()
        engine.assert_no_errors()
        started[name] = engine


@pytest.fixture(autouse=True)
def kv(cluster):
    with cluster.client(timeout=60.0) as kv:
        kv.delete_range("")
        yield kv


# -- faults


@pytest.mark.parametrize(
    ("name", "lost_shards"),
    [
        ("first", {0}),
        ("two_ranks", {0, 1}),
        ("two_ranks", {0}),
        ("two_ranks", {1}),
        ("sliding_windows", {1024}),
        ("recurrent_state", {1024}),
    ],
    ids=["pages", "both_ranks", "first_rank", "second_rank", "window", "state"],
)
def test_a_hit_that_vanishes_after_its_lookup_is_computed(engine_of, kv, name, lost_shards):
    engine = engine_of(name)
    right = engine.serve(prompt := text()).tokens
    with ThreadPoolExecutor(1) as thread, engine.gate:
        answer = thread.submit(engine.serve, prompt)
        engine.gate.wait_for_copy()
        lost = [key for key in stored(kv) if parts_of(key)[0] in lost_shards]
        assert lost
        kv.batch_delete(lost)
    assert answer.result() == Answer(right, 0)
    assert engine.serve(prompt) == Answer(right, HIT), "the lost pages were not saved again"


def test_an_engine_serves_without_its_cluster(start, engine_of):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        where = f"http://127.0.0.1:{unused.getsockname()[1]}"
        options = {"etcd_endpoints": where, "connect_timeout_s": 0.1, "cache": {}}
        engine = start(options=options, waits=False)
        wait_for(lambda: engine.serve([2]) and "keys begin" in engine.log, "no fingerprint", 120.0)
        right = engine_of("first").serve(prompt := text())
        assert [engine.serve(prompt) for _ in range(3)] == [right] * 3
    assert "all lookups miss until it responds" in engine.log
    engine.assert_no_errors()


@pytest.mark.parametrize("mode", MODES)
def test_pages_with_nans_are_not_saved(start, kv, tmp_path, mode):
    switch = tmp_path / "faulty"
    hook = {
        "name": "fault",
        "target_modules": ["model.layers.0.mlp"],
        "config": {"file": str(switch)},
        "hook_factory": "sglang_engine:nans_while_a_file_exists",
    }
    engine = start(forward_hooks=[hook])
    engine.caching.force(mode)
    switch.write_text("1000")
    engine.ask(prompt := text())
    sleep_and_wake(engine)
    assert not stored(kv)
    assert "hold NaNs or infinities" in engine.log

    switch.write_text("2")  # Only generated tokens are spoilt.
    engine.ask(prompt, new_tokens=2 * PAGE)
    sleep_and_wake(engine)
    assert len(stored(kv)) == HIT // PAGE

    switch.unlink()
    assert engine.serve(prompt) == Answer(engine.compute(prompt), HIT)


# -- disks and tenants


@pytest.mark.parametrize("name", ["first", "recurrent_state"])
@pytest.mark.parametrize("mode", MODES)
def test_a_hit_is_loaded_from_a_disk(start, etcd, tmp_path, name, mode):
    arguments = {}
    if name in KINDS:
        family, config, arguments, _ = KINDS[name]
        arguments = arguments | {"model": tiny_model_of(tmp_path / "model", family, **config)}
    with (
        nodes_with_disks(etcd, tmp_path, 1) as cluster,
        closing(engine := start(cluster=cluster, **arguments)),
    ):
        engine.caching.force(mode)
        right = engine.ask(prompt := text()).tokens
        sleep_and_wake(engine)
        leave_on_disk(cluster)
        assert engine.ask(prompt) == Answer(right, HIT)
        engine.assert_no_errors()


def test_a_chat_is_recalled_by_its_tenant_alone(start, etcd, tmp_path):
    with Cluster(1, etcd=etcd, key_file=key_file(tmp_path / "key", NEW)) as cluster:
        ours, theirs = ({"key_file": str(cluster.add_tenant(name))} for name in "ab")
        engines = [start(cluster=cluster, options=keys) for keys in (ours, theirs, ours)]
        for engine in engines:
            engine.caching.force("exclusive")
        holder, stranger, other = engines
        right = holder.ask(prompt := text()).tokens
        with cluster.client(**ours) as kv:
            wait_for(lambda: list(kv.scan_keys("kv-directory:")), "the holder lists no pages")
            assert not stored(kv)
        assert stranger.ask(prompt) == Answer(right, 0)
        assert other.ask(prompt) == Answer(right, HIT)
        for engine in engines:
            engine.assert_no_errors()
            engine.close()


# -- a long queue


def test_waiting_requests_share_the_load_of_their_prefix(start):
    engine = start(max_total_tokens=1536, context_length=1024)  # The pool holds two prefixes.
    prefixes = [text(10 * PAGE) for _ in range(4)]
    for prefix in prefixes:
        engine.serve(prefix + text(9))
    prompts = [prefix + text(9) for _ in range(5) for prefix in prefixes]
    answers = engine.call("generate_together", input_ids=prompts)
    # In their order of arrival, each would load its prefix.
    assert len(prefixes) <= sum(answer.loaded > 0 for answer in answers) <= len(prompts) / 2
    assert [answer.tokens for answer in answers] == engine.compute_all(prompts)


# -- exclusive caching


def sleep_and_wake(engine):
    engine.wait_until_idle()
    engine.call("method", name_of_method="release_memory_occupation")
    engine.call("method", name_of_method="resume_memory_occupation")


def test_a_chat_is_recalled_from_a_holder_that_sleeps_while_idle(engine_of, kv):
    holder, other = engine_of("first", "exclusive"), engine_of("second", "exclusive")
    right = holder.ask(prompt := text()).tokens
    holder.wait_until_idle()
    wait_for(lambda: list(kv.scan_keys("kv-directory:")), "the holder does not list its pages")
    assert not stored(kv)
    assert other.ask(prompt) == Answer(right, HIT)


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_stop_writes_back_the_newest_chats_for_the_next_engine(start, etcd, ranks):
    chats, fit = [text() for _ in range(10)], 4
    size = (fit * HIT // PAGE + 3) * PAGE_BYTES
    with Cluster(1, etcd=etcd, memory_limit_bytes=size) as cluster, cluster.client() as kv:
        engine = start(cluster=cluster, tp_size=ranks)
        engine.caching.force("exclusive")
        outputs = [engine.ask(prompt).tokens for prompt in chats]
        engine.wait_until_idle()
        assert not stored(kv)
        engine.call("stop_scheduler")
        engine.assert_no_errors()

        successor = start(cluster=cluster, tp_size=ranks)
        successor.caching.force("exclusive")  # Otherwise a miss would evict the older chats.
        answers = [successor.ask(prompt) for prompt in reversed(chats)]
        assert [answer.tokens for answer in answers] == outputs[::-1]
        loaded = [answer.loaded for answer in answers]
        assert loaded[: fit - 1] == [HIT] * (fit - 1)
        assert loaded == sorted(loaded, reverse=True)
        assert loaded[-1] == 0
        successor.close()


@pytest.mark.parametrize("name", ["first", "two_ranks", "sliding_windows", "recurrent_state"])
def test_an_engine_writes_back_before_it_sleeps_and_hits_after_it_wakes(engine_of, name):
    engine = engine_of(name, "exclusive")
    right = engine.ask(prompt := text()).tokens
    sleep_and_wake(engine)
    assert engine.ask(prompt) == Answer(right, HIT)


# -- control requests


@pytest.mark.parametrize("name", ["first", "two_ranks"])
def test_a_flush_waits_for_a_save_and_keeps_the_store(engine_of, name):
    engine = engine_of(name)
    with ThreadPoolExecutor(1) as thread, engine.gate:
        right = engine.ask(prompt := text()).tokens
        engine.gate.wait_for_copy()
        engine.call("round_trip")
        flushed = thread.submit(engine.call, "flush")
    assert flushed.result()
    assert engine.ask(prompt) == Answer(right, HIT)


@pytest.mark.parametrize("flush", [True, False], ids=["flush", "no_flush"])
@pytest.mark.parametrize("mode", MODES)
def test_a_paused_engines_update_keeps_pages_of_old_and_new_weights_apart(
    engine_of, model, new_weights, mode, flush
):
    engine, old = engine_of("updated", mode), engine_of("first")
    new = engine_of("new", model=new_weights)
    in_store, on_gpu, running = text(), text(), [text(HIT + PAGE - 20)]
    old.serve(in_store)
    engine.ask(on_gpu)
    engine.call("begin", prompts=running, new_tokens=40, until_tokens=4)
    engine.call("pause")
    assert engine.call("update_from_disk", path=str(new_weights), flush=flush)
    engine.call("resume")
    assert engine.ask(in_store) == Answer(new.compute(in_store), 0)

    sleep_and_wake(engine)  # This saves all that the engine is willing to save.
    for reader in (new, old):
        for prompt in (on_gpu, *running):
            assert reader.serve(prompt).tokens == reader.compute(prompt)

    right = engine.ask(prompt := text()).tokens
    sleep_and_wake(engine)
    assert new.serve(prompt) == Answer(right, HIT)
    assert engine.call("update_from_disk", path=str(model), flush=True)


@pytest.mark.parametrize("name", ["first", "two_ranks", "recurrent_state"])
@pytest.mark.parametrize("mode", MODES)
def test_the_linker_is_detached_and_attached_again(engine_of, kv, name, mode):
    engine = engine_of(name, mode)
    right = engine.ask(before := text()).tokens
    sleep_and_wake(engine)
    engine.ask(text())
    engine.link(attach=False)

    keys = stored(kv)
    assert engine.serve(before) == Answer(right, 0)
    engine.ask_all([text(1000) for _ in range(6)])  # These evict.
    meanwhile = text()
    next_turn = meanwhile + engine.ask(meanwhile).tokens + text(2 * PAGE)
    assert stored(kv) == keys

    engine.link(attach=True)
    assert engine.ask(before) == Answer(right, HIT)
    output = engine.ask(next_turn).tokens
    sleep_and_wake(engine)
    assert engine.ask(next_turn) == Answer(output, HIT + 2 * PAGE)
    assert output == engine.compute(next_turn)


# -- what belongs to a request


def test_salts_keep_requests_apart(engine_of):
    engine_of("first").serve(prompt := text(), cache_salt="a")
    loaded = [engine_of("second").serve(prompt, cache_salt=s).loaded for s in (None, "b", "a")]
    assert loaded == [0, 0, HIT]


def test_a_lora_is_identified_by_its_content(start, tmp_path):
    seeds = {"style": 1, "equal": 1, "other": 2}
    paths = [f"{name}={write_lora(tmp_path / name, seed)}" for name, seed in seeds.items()]
    engine = start(lora_paths=paths, **LORAS)
    right = engine.serve(prompt := text(), lora_path="style").tokens
    assert engine.serve(prompt, lora_path="equal") == Answer(right, HIT)
    for name in ("other", None):
        answer = engine.serve(prompt, lora_path=name)
        assert (answer.tokens != right, answer.loaded) == (True, 0)


@pytest.mark.parametrize("name", ["sliding_windows", "recurrent_state"])
def test_a_hybrid_model_gets_a_checkpoint_where_a_prompt_leaves_a_stored_one(engine_of, name):
    engine, document = engine_of(name), text(12 * PAGE)
    engine.serve(document + text(6 * PAGE))
    engine.serve(document + text(PAGE + 9))
    prompt = document + text(PAGE + 9)
    assert engine.serve(prompt) == Answer(engine.compute(prompt), len(document))


def test_the_readme_lists_exactly_the_patches_that_an_engine_gets(start):
    ours, theirs = multiprocessing.Pipe()
    start(patches=theirs).serve(text())
    ours.send(True)
    assert ours.poll(120)
    of_the_tests = "Scheduler.event_loop_", "Scheduler.process_input_requests"
    made = {patch for patch in ours.recv() if not patch.startswith(("Req.", *of_the_tests))}
    engines = ("the plugin", "the backend", "the linker", "the linker, and `--sleep-on-idle`")
    listed = patch_scanner.listed("sglang", engines)
    assert {patch.replace("LlamaForCausalLM.", "model.") for patch in made} == listed


# -- engines that must not start


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({"options": {"ttl_s": -1}}, "ConfigError: ttl_s"),
        ({"options": {"lookup_timeout_s": 1}}, "is not an engine option"),
        ({"enable_unified_cache_external_linker": False}, "--enable-unified-cache-external-linker"),
    ],
    ids=["bad_value", "misplaced_option", "no_flag"],
)
def test_a_bad_command_stops_the_engine_with_its_reason(start, arguments, said):
    engine = start(waits=False, **arguments)
    with pytest.raises(AssertionError, match="the engine has ended"):
        engine.flush()
    assert any("Error" in line and said in line for line in engine.log.splitlines()), engine.log
