"""Tiny real models answer alike with SGLang's linker and without a store, under eviction."""

from __future__ import annotations

import random
from collections import Counter
from contextlib import ExitStack, closing
from typing import Any, NamedTuple

import pytest
from clusters import Cluster
from sglang_engine import Engine, tiny_model_of
from sglang_linked import MARKS, MODES, PAGE, Linked, parts_of, with_linker
from test_distributed_serving import MTP, deepseek
from test_sglang_cache_kinds import DRAFT, KINDS

from p2pkv.commands import survey
from p2pkv.protocol.wire import EngineQuery
from p2pkv.server.monitoring.shares import PromptTokens

pytestmark = MARKS

CHATS, TURN_TOKENS = 6, 150
SIZES = {"max_total_tokens": 1536, "context_length": 1024, "chunked_prefill_size": 256}
"""The pool holds about half of the chats."""
TWO_RANKS = {"tp_size": 2}
SYNCHRONOUS = {"disable_overlap_schedule": True}
SETUPS = {
    **{kind: (kind, {}) for kind in [*KINDS, "mtp"]},
    "full_attention-two_ranks": ("full_attention", TWO_RANKS),
    "mla-two_ranks": ("mla", TWO_RANKS),
    "sliding_windows-two_ranks": ("sliding_windows", TWO_RANKS),
    "recurrent_state-two_ranks": ("recurrent_state", TWO_RANKS),
    "full_attention-synchronous": ("full_attention", SYNCHRONOUS),
    "sliding_windows-synchronous": ("sliding_windows", SYNCHRONOUS),
    "recurrent_state-synchronous": ("recurrent_state", SYNCHRONOUS),
}


class Fleet(NamedTuple):
    cluster: Cluster
    plain: Engine
    first: Linked
    second: Linked


def attend_quickly():
    """SGLang's torch backend computes the whole sequence again in each prefill or verification."""
    import sglang_kernels
    from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend

    TorchNativeAttnBackend._run_sdpa_forward_extend = sglang_kernels.attend_prefill


def model_of(kind: str, folder: Any) -> tuple[Any, dict[str, Any]]:
    if kind == "mtp":
        return deepseek(folder), MTP
    if kind == "mla":  # That of KINDS takes seconds for each prefill.
        return deepseek(folder), {}
    family, config, arguments, _ = KINDS[kind]
    tiny_model_of(folder, family, **config)
    if arguments is DRAFT:
        return folder, DRAFT | {"speculative_draft_model_path": str(folder)}
    return folder, arguments


@pytest.fixture(scope="module")
def cluster(etcd):
    with Cluster(1, etcd=etcd, memory_limit_bytes=256 << 20) as cluster:
        yield cluster


@pytest.fixture(scope="module", params=SETUPS)
def fleet(request, cluster, tmp_path_factory):
    kind, further = SETUPS[request.param]
    folder = tmp_path_factory.mktemp(request.param)
    model, arguments = model_of(kind, folder / "model")
    linked = with_linker(cluster) | SIZES | arguments | further
    hooks = [] if kind == "sliding_windows" else [attend_quickly]
    alone = {"page_size": PAGE, "max_total_tokens": 8192, "hooks": hooks} | arguments
    with ExitStack() as stack:
        plain = stack.enter_context(closing(Engine(model, folder / "plain.log", **alone)))
        engines = [
            stack.enter_context(closing(Linked(model, folder / f"{name}.log", *hooks, **linked)))
            for name in ("first", "second")
        ]
        for engine in engines:
            engine.wait_for_fingerprint()
        yield Fleet(cluster, plain, *engines)


@pytest.fixture
def kv(fleet):
    for engine in fleet[1:]:
        engine.flush()
    with fleet.cluster.client(timeout=60.0) as kv:
        kv.delete_range("")
        yield kv
    fleet.first.assert_no_errors()
    fleet.second.assert_no_errors()


def text(tokens):
    return random.choices(range(2, 512), k=tokens)


def score(engine, prompt):
    return engine.call("generate_with_logprobs", input_ids=prompt, new_tokens=12)


def is_alike(scored, right):
    """Wrong pages of a draft model change only the number of steps."""
    return (scored.tokens, scored.steps) == (right.tokens, right.steps) and (
        scored.logprobs == pytest.approx(right.logprobs, abs=1e-3)
    )


@pytest.mark.parametrize("mode", MODES)
def test_chats_that_exceed_the_pool_hit_on_both_engines_with_the_right_output(fleet, kv, mode):
    _, plain, first, second = fleet
    first.caching.force(mode)
    second.caching.force(mode)
    prompts, known = [text(random.randint(330, 450)) for _ in range(CHATS)], [0] * CHATS
    for turn, engine in enumerate((first, first, second, first)):
        loaded = 0
        for chat, prompt in enumerate(prompts):
            scored, right = score(engine, prompt), score(plain, prompt)
            assert is_alike(scored, right), (turn, chat, scored, right)
            assert scored.cached >= known[chat], (turn, chat)
            loaded += scored.loaded
            known[chat] = (len(prompt) - 1) // PAGE * PAGE
            prompts[chat] = prompt + scored.tokens + text(TURN_TOKENS)
        assert (loaded >= CHATS * 2 * PAGE) == (turn > 0), (turn, loaded)
        # The engine's own saves end before the next turn, so that its hits are certain.
        engine.wait_until_idle()


def test_the_reported_shares_are_sglangs_own(fleet, kv):
    def of_node(query, is_wanted):
        def response():
            lists = survey.engine_lists(fleet.cluster.client_config(), query).values()
            return next(filter(is_wanted, lists), None)

        return fleet.cluster.wait(response, "a report")

    def after(ask):
        """Returns the sums once this request of each engine, and so all before it, has arrived."""
        for engine in fleet[2:]:
            ask(engine, text(length := lengths.pop()))
            latest = [{"computed": length}]
            of_node(EngineQuery(""), lambda n, it=latest: [r.tokens for r in n.requests[:1]] == it)
        engines = of_node(EngineQuery(), lambda node: node.engines).engines
        return PromptTokens.of(engine.counts for engine in engines)

    lengths = list(range(2, PAGE))
    theirs = Counter()

    def ask(engine, prompt):
        scored = score(engine, prompt)
        theirs.update(loaded=scored.loaded, own=scored.cached - scored.loaded)
        theirs["computed"] += len(prompt) - scored.cached
        return prompt + scored.tokens + text(TURN_TOKENS)

    before, prompts = after(score), [text(400) for _ in range(CHATS)]
    for engine in fleet.first, fleet.first, fleet.second:
        engine.caching.force("exclusive")
        prompts = [ask(engine, prompt) for prompt in prompts]
    ask(fleet.second, prompts[-1])
    ours = after(ask)
    assert {name: getattr(ours, name) - getattr(before, name) for name in theirs} == theirs
    assert all(theirs.values())
    for source in ("local", "recall"):
        assert ours.loaded_from[source] > before.loaded_from.get(source, 0)


def test_the_output_depends_on_each_stored_part(fleet, kv):
    """Otherwise equal outputs would prove nothing."""
    _, plain, first, second = fleet
    first.caching.force("inclusive")
    second.caching.force("inclusive")
    right = score(plain, prompt := text(5 * PAGE + 9))
    first.serve(prompt)
    parts: dict[int, dict[bytes, bytes]] = {}
    for key, _ in kv.scan_keys("kv:"):
        parts.setdefault(parts_of(key)[0], {})[key] = bytes(kv.get(key))
    assert parts

    def replace(pages):
        kv.batch_delete(list(pages))
        kv.batch_put(pages)

    for shard, pages in [(None, {}), *parts.items()]:
        replace({key: bytes(len(page)) for key, page in pages.items()})
        scored = score(second, prompt)
        second.flush()
        assert scored.loaded == 5 * PAGE
        assert is_alike(scored, right) == (shard is None), shard
        replace(pages)
