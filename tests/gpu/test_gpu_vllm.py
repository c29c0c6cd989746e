"""Real vLLM engines with the README's flag, and with their default compilation and CUDA graphs.

An engine takes a minute to start, so all those of the selected tests start together.
``scripts/test-engines vllm-on-cpu`` runs the same tests on a CPU.
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from importlib import import_module
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest
from clusters import Cluster
from conversations import Traffic
from gpu_engines import START_S, Engine
from gpus import IS_REAL

from p2pkv.commands.gpu.checks.tokens import VOCABULARY, try_hit

pytestmark = [
    pytest.mark.engines,
    pytest.mark.vllm,
    pytest.mark.slow,
    pytest.mark.timeout(START_S + 90 if IS_REAL else 3600),
]

LAYERS, NUMBER_BYTES = (8, 2) if IS_REAL else (2, 4)
"""In a group of four layers, a block's values are just large enough for the mirrored path."""
TOKEN_BYTES = LAYERS * 2 * 2 * 128 * NUMBER_BYTES
SHAPE = {
    "vocab_size": VOCABULARY,
    "hidden_size": 256,
    "intermediate_size": 256,
    "num_hidden_layers": LAYERS,
    "num_key_value_heads": 2,
    "head_dim": 128,
    "initializer_range": 0.11,
    "tie_word_embeddings": False,
}
WINDOWS = {
    "sliding_window": 128,
    "layer_types": ["sliding_attention", "full_attention"] * (LAYERS // 2),
}
RECURRENT = {
    "layer_types": ["linear_attention", "full_attention"] * (LAYERS // 2),
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
}
AMPLE_TOKENS = 32768
ROUNDS_MIN, ROUNDS_MAX = 9, 24
HITS, HIT_TOKENS = 3, 1500
EVENTS = ["loaded_blocks", "num_preemptions", "late_saved_blocks", "recalls:written"]
EVENTS += ["exclusive_caching_requests:exclusive"]


class Setup(NamedTuple):
    """A model, and the room in its caches. Each token counts with all layers."""

    kind: str
    fields: dict
    cache_tokens: int = AMPLE_TOKENS
    store_tokens: int = AMPLE_TOKENS
    arguments: dict = {}  # noqa: RUF012 - never changed


PAIRS = {
    "full_attention": Setup("Qwen3", {}, cache_tokens=5120, store_tokens=8192),
    "sliding_windows": Setup("Gemma3", WINDOWS, cache_tokens=3584, store_tokens=6144),
}
"""The conversations fit only into the store and both engines together."""
SINGLES = {
    # Batch invariance makes vLLM skip torch.compile on some GPUs, so the pairs may not cover it.
    "compiled": Setup("Qwen3", {}),
    "recurrent": Setup(
        "Qwen3_5",
        RECURRENT,
        # FlashInfer would build its kernel for minutes.
        arguments={"dtype": "bfloat16", "gdn_prefill_backend": "triton"},
    ),
}


@pytest.fixture(scope="module")
def starting(request, etcd):
    """For each setup of a selected test, its engines and the futures of their starts."""
    sys.path.append(str(Path(__file__).parents[1] / "engines"))
    import vllm_models

    tests = [item for item in request.session.items if item.path == request.path]
    names = dict.fromkeys(test.callspec.params["setup"] for test in tests)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(ignore_cleanup_errors=True)))
        pool = stack.enter_context(ThreadPoolExecutor(3 * len(names)))
        sizes = {name: _launch(name, folder, etcd, stack) for name in names}
        found = {}
        import_module("transformers").logging.disable_progress_bar()
        for name, of_engines in sizes.items():
            setup = (PAIRS | SINGLES)[name]
            model = vllm_models.tiny(folder / f"{name}-model", setup.kind, **SHAPE | setup.fields)
            found[name] = {
                engine: pool.submit(
                    engine.start, model, kv_cache_memory_bytes=size, **setup.arguments
                )
                for engine, size in of_engines.items()
            }
        yield found


def _launch(name, folder, etcd, stack):
    """Starts a setup's node and processes. Returns the cache size of each engine."""
    setup = (PAIRS | SINGLES)[name]
    memory, size = setup.store_tokens * TOKEN_BYTES, setup.cache_tokens * TOKEN_BYTES
    cluster = stack.enter_context(Cluster(1, etcd=etcd, memory_limit_bytes=memory, prefault=True))

    def engine(role, cluster):
        is_invariant = IS_REAL and name in PAIRS
        made = Engine(f"{name}-{role}", folder, cluster, VLLM_BATCH_INVARIANT=f"{is_invariant:d}")
        return stack.enter_context(closing(made))

    if name in SINGLES:
        return {engine("alone", cluster): size}
    return {
        engine("ample", None): AMPLE_TOKENS * TOKEN_BYTES,
        engine("a", cluster): size,
        engine("b", cluster): size,
    }


@pytest.fixture
def engines(starting, setup):
    for start in starting[setup].values():
        print(start.result())
    yield list(starting[setup])
    for engine in starting[setup]:
        for complaint in engine.complaints()[-5:]:
            print(f"{engine.name}: {complaint[:300]}")


def check_traffic(reference, pair, seed):
    """Goes on until each kind of event has occurred. Every answer on the way must be right."""
    traffic = Traffic(reference, pair, seed)
    events, missing = {}, EVENTS
    try:
        while missing or traffic.rounds < ROUNDS_MIN:
            assert traffic.rounds < ROUNDS_MAX, f"these events have not occurred: {missing}"
            wrong = traffic.round()
            events = traffic.events()
            if wrong:
                raise AssertionError(traffic.explain(wrong))
            missing = [event for event in EVENTS if not events[event]]
    finally:
        print(f"after {traffic.rounds} rounds:", *map("{0[0]}={0[1]}".format, events.items()))
    return events


@pytest.mark.parametrize("setup", PAIRS)
def test_busy_engines_with_tiny_caches_answer_like_one_with_an_ample_cache(engines):
    reference, *pair = engines
    events = check_traffic(reference, pair, seed=0)
    if IS_REAL:  # Both loads and saves have taken the mirrored path.
        assert events["staged_bytes"] < min(events["loaded_bytes"], events["saved_bytes"])
    assert not [line for engine in pair for line in engine.complaints() if "ERROR" in line]


@pytest.mark.skipif(not IS_REAL, reason="a CPU's steps need no wait")
@pytest.mark.parametrize("setup", ["full_attention"])
def test_the_same_traffic_exposes_saves_that_do_not_wait_for_their_step(engines):
    """This spoils its engines, so it follows their other test."""
    reference, *pair = engines
    for engine in pair:
        engine.forget()  # This ends exclusive caching, under which blocks are saved much later.
        engine.in_worker("remove_the_wait")
    with pytest.raises(AssertionError, match="answers differ from those") as failure:
        check_traffic(reference, pair, seed=1)
    print(failure.value)
    assert "without hits, it is right" in str(failure.value)


@pytest.mark.parametrize("setup", SINGLES)
def test_a_hit_in_the_store_gives_the_tokens_of_a_hit_in_the_engines_own_cache(engines):
    (engine,), chance, trials = engines, Random(0), []
    try:
        # Saves begin only after the weights are hashed.
        while sum(trial.has_hit for trial in trials) < HITS:
            cached = [(trial.own.cached, trial.loaded.cached) for trial in trials]
            assert len(trials) < ROUNDS_MAX, f"the own and the loaded hits had {cached} tokens"
            trials.append(try_hit(engine.generate, engine.forget, chance, HIT_TOKENS))
    finally:
        print(f"after {len(trials)} trials:", dict(engine.counters()))
    for trial in trials:
        if trial.has_hit:
            assert trial.unrelated.tokens != trial.own.tokens == trial.loaded.tokens
