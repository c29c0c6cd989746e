"""Groups of layers and shards of heads: what a hit needs, and what is loaded and saved for it."""

from __future__ import annotations

import random
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from vllmside import (
    BLOCK,
    FINGERPRINT,
    Memory,
    Pool,
    Request,
    Store,
    blocks_in,
    chain,
    keys_of_hit,
    request,
    scheduling_of,
)

from p2pkv.adapters.blocks.layer_groups import LayerGroup, LayerGroups, LayerKind
from p2pkv.adapters.blocks.lookups import Lookups
from p2pkv.adapters.blocks.plans import Run, StepPlan, Transfer, WorkerFacts
from p2pkv.adapters.blocks.sequence_keys import SequenceKeys
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.vllm.identity import fingerprints
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.scheduler.hits.matching import BLOCKS_PARAM
from p2pkv.adapters.worker import shards
from p2pkv.adapters.worker.worker import ConnectorWorker, GroupMemory

OPTIONS = Options(blocks_per_group=2)
NULL = Pool.null_block.block_id


def full(number: int, block: int = BLOCK) -> LayerGroup:
    return LayerGroup(number, LayerKind.FULL, block)


def window(number: int, tokens: int, block: int = BLOCK) -> LayerGroup:
    return LayerGroup(number, LayerKind.LOCAL, block, lambda end: max(0, end - tokens + 1))


def chunked(number: int, tokens: int, block: int = BLOCK) -> LayerGroup:
    return LayerGroup(number, LayerKind.LOCAL, block, lambda end: end // tokens * tokens)


def recurrent(number: int, block: int = BLOCK) -> LayerGroup:
    return LayerGroup(number, LayerKind.RECURRENT, block, lambda end: end - 1)


MODELS = [
    LayerGroups([full(0)], BLOCK),
    LayerGroups([window(0, 9)], BLOCK),
    LayerGroups([window(0, 9), full(1), chunked(2, 12)], BLOCK),
    LayerGroups([window(0, 5, block=2), full(1, block=8)], 2),
    LayerGroups([recurrent(0), full(1)], BLOCK),
    LayerGroups([recurrent(0, block=8), full(1, block=8)], 2, hit_tokens=2),
]


# -- hits


@given(st.sampled_from(MODELS), st.integers(0, 60), st.integers(0, 60), st.randoms())
def test_a_hit_is_the_longest_prefix_whose_keys_are_all_there(
    layers: LayerGroups, tokens: int, limit: int, chance: random.Random
) -> None:
    hashes = chain(tokens // layers.hash_tokens)
    keys = SequenceKeys(FINGERPRINT, layers, [range(2)] * len(layers.groups), 2)
    asked = [key for group in layers.groups for key in keys.of(group, hashes)]
    assert len(set(asked)) == len(asked)
    lost = set(chance.sample(asked, min(len(asked), chance.randrange(4))))
    ends = range(layers.hit_tokens, min(limit, tokens) + 1, layers.hit_tokens)
    right = max((end for end in ends if lost.isdisjoint(keys_of_hit(keys, hashes, end))), default=0)
    there = blocks_in(Store(set(asked) - lost), keys).find(hashes, prefetch=False, within=None)
    assert layers.longest_hit(there, limit) == right


@pytest.mark.parametrize(
    ("group", "end", "positions"),
    [
        (full(0), 16, [0, 1, 2, 3]),
        (window(0, 9), 16, [2, 3]),
        (window(0, 10), 16, [1, 2, 3]),
        (chunked(0, 12), 16, [3]),
        (chunked(0, 12), 12, []),
        (recurrent(0), 16, [3]),
    ],
)
def test_each_kind_of_layer_needs_its_own_blocks(
    group: LayerGroup, end: int, positions: list[int]
) -> None:
    assert list(LayerGroups([group], BLOCK).needed(group, 0, end).positions) == positions


def test_blocks_that_no_hit_can_need_are_not_saved() -> None:
    layers = MODELS[3]
    assert layers.useful(layers.groups[1], 0, 16).positions == [2, 3, 6, 7]


# -- the scheduler's half


class Bench:
    """The engine gives the blocks 10, 11, … to its first group, and 30, 31, … to its second."""

    def __init__(self, layers: LayerGroups, store: Store | None = None, **roles: Any) -> None:
        self.layers, self.store, self.pool = layers, store or Store(), Pool(64)
        self.keys = SequenceKeys(FINGERPRINT, layers, [range(1)] * len(layers.groups), 2)
        lookups = Lookups(self.store, 0.0, Tally())  # type: ignore[arg-type]
        self.scheduling = scheduling_of(lookups, OPTIONS, self.pool, layers, **roles)

    def tables(self, computed: int) -> list[list[int]]:
        return [
            [
                NULL if i < group.skipped(computed) // group.block_tokens else first + i
                for i in range(16)
            ]
            for first, group in zip((10, 30), sorted(self.layers.groups), strict=False)
        ]

    def admit(self, asking: Request) -> list[Transfer]:
        tokens = self.scheduling.matched(asking, 0, 0)
        assert tokens is not None
        self.scheduling.allocated(asking, self.tables(tokens), tokens)
        asking.num_computed_tokens = tokens
        return self.scheduling.plan({}, lambda _: None).loads

    def step(self, asking: Request, tokens: int, *states: tuple[int, int, int]) -> list[int]:
        """Returns the blocks whose save begins in a step that computes so many tokens."""
        tables = self.tables(asking.num_computed_tokens)
        plan = self.scheduling.plan({"r": tokens}, lambda _: tables, {"r": states})
        asking.num_computed_tokens += tokens
        return [block for save in plan.saves for block in save.blocks]

    def fill(self, hashes: list[bytes], *ends: int) -> None:
        for end in ends:
            self.store.values |= dict.fromkeys(keys_of_hit(self.keys, hashes, end), b"")


WINDOWED = LayerGroups([window(0, 9), full(1)], BLOCK)
RECURRENT, FINE = MODELS[4:]


def test_one_lookup_finds_the_hit_and_only_the_last_window_is_loaded() -> None:
    bench = Bench(WINDOWED)
    bench.fill(chain(6), 20)
    (load,) = bench.admit(request(26))
    assert load.blocks == [30, 31, 32, 33, 34, 13, 14]
    assert bench.store.asked == 1
    assert bench.store.counted == [True] * 5 + [False]


@pytest.mark.parametrize(("tokens", "waits"), [(26, True), (14, False)])
def test_a_request_waits_only_for_a_window_that_it_can_use(tokens: int, waits: bool) -> None:
    bench = Bench(WINDOWED)
    bench.fill(chain(6), 12, 20)
    assert bench.admit(request(26))
    other = request(tokens, request_id="other")
    assert (bench.scheduling.matched(other, 0, 0) is None) == waits


def test_the_engines_own_window_completes_a_stored_one_after_an_early_lookup() -> None:
    bench, asking = Bench(WINDOWED), request(26)
    bench.fill(chain(6), 20)
    del bench.store.values[keys_of_hit(bench.keys, chain(6), 20)[-2]]  # The window's first block.
    bench.scheduling.queued(asking, lookups=bench.scheduling.arriving(asking, 0, 0))
    assert bench.scheduling.matched(asking, 16, 0) == 4


def test_hits_keep_vllms_alignment_when_a_scratch_group_is_omitted() -> None:
    bench = Bench(LayerGroups([full(0)], BLOCK, 3 * BLOCK, has_scratch=True))
    bench.fill(chain(6), 20)
    assert not bench.layers.plain
    assert [load.blocks for load in bench.admit(request(26))] == [[10, 11, 12]]


def test_only_what_the_longest_hit_would_need_is_prefetched() -> None:
    bench = Bench(WINDOWED)
    bench.fill(chain(6), 8, 20)
    bench.scheduling.queued(request(24))
    bench.scheduling.plan({}, lambda _: None)
    assert bench.store.prefetched == keys_of_hit(bench.keys, chain(6), 20)


def test_a_group_saves_only_the_blocks_that_the_store_lacks() -> None:
    bench, asking = Bench(WINDOWED), request(13)
    bench.store.values = dict.fromkeys(bench.keys.of(WINDOWED.groups[0], chain(3)), b"")
    assert bench.admit(asking) == []
    assert bench.step(asking, 13) == [10, 11, 12]


def test_after_a_failed_load_all_groups_are_saved_again() -> None:
    bench, asking = Bench(WINDOWED), request(13)
    bench.fill(chain(3), 12)
    assert bench.admit(asking)
    assert bench.admit(asking) == []  # vLLM has given the blocks back, and begins anew
    assert bench.step(asking, 13) == [30, 31, 32, 10, 11, 12]


@pytest.mark.parametrize("is_handover", [False, True])
def test_a_load_that_fails_for_an_eviction_is_retried_once_with_the_rest(is_handover: bool) -> None:
    bench, asking = Bench(WINDOWED), request(26)
    asking.kv_transfer_params = {"p2pkv_blocks": 6} if is_handover else None
    bench.fill(chain(6), 8, 16, 24)
    loaded = []
    for evicted in (4, 3, 1):
        loaded += [load.length for load in bench.admit(asking)]
        del bench.store.values[bench.keys.of(WINDOWED.groups[0], chain(6))[evicted]]
    assert loaded == [6, 4]


def test_all_groups_postpone_their_saves_at_the_held_block_limit() -> None:
    bench, asking = Bench(WINDOWED), request(13)
    bench.admit(asking)
    bench.scheduling._context.held_blocks.take(
        99, list(range(32, 64)), whole=False
    )  # This is the whole share.
    assert bench.step(asking, 8) == []
    bench.scheduling.transfers_ended((), {99: 1})
    assert bench.step(asking, 5) == [30, 31, 32, 10, 11, 12]


def test_a_state_is_held_immediately_and_saved_with_the_next_step() -> None:
    bench, asking = Bench(RECURRENT, hands_over=True), request(14)
    bench.admit(asking)
    assert bench.step(asking, 8, (0, 50, 8)) == [30, 31]
    assert bench.pool.held[50]
    assert bench.step(asking, 6) == [50, 32]
    assert bench.scheduling.finished(asking)[BLOCKS_PARAM] == 2


@pytest.mark.parametrize(
    ("computed", "tokens", "end", "saved"),
    [(6, 2, 8, True), (4, 9, 8, True), (6, 7, 8, False), (6, 7, 12, True), (15, 1, 16, False)],
    ids=["step ends there", "from a block's start", "step runs past", "later block", "generated"],
)
def test_a_state_is_saved_only_if_it_is_sure_to_be_in_its_block(
    computed: int, tokens: int, end: int, saved: bool
) -> None:
    bench, asking = Bench(RECURRENT), request(14)
    bench.admit(asking)
    asking.num_computed_tokens, asking.block_hashes = computed, chain(4)
    bench.step(asking, tokens, (0, 50, end))
    assert (50 in bench.step(asking, 0)) == saved


@pytest.mark.parametrize(("computed", "end", "saved"), [(6, 8, True), (9, 16, False)])
def test_a_crossed_state_within_the_prompt_is_saved_if_vllm_tracks_mid_block_states(
    computed: int, end: int, saved: bool
) -> None:
    groups = [recurrent(0)._replace(tracks_mid_block_states=True), full(1)]
    bench, asking = Bench(LayerGroups(groups, BLOCK)), request(14)
    bench.admit(asking)
    asking.num_computed_tokens, asking.block_hashes = computed, chain(4)
    bench.step(asking, 7, (0, 50, end))
    assert (50 in bench.step(asking, 0)) == saved


def test_a_state_of_the_old_weights_is_not_saved_under_the_keys_of_the_new() -> None:
    bench, asking = Bench(RECURRENT), request(14)
    bench.admit(asking)
    bench.step(asking, 8, (0, 50, 8))
    bench.scheduling.move_to(fingerprints.with_weights(FINGERPRINT, "new"))
    assert bench.step(asking, 1) == []
    assert not bench.pool.held[50]


def test_a_state_within_a_block_is_saved_with_the_start_of_that_block() -> None:
    bench, asking = Bench(FINE), request(13)
    asking.block_hashes = chain(6)
    bench.admit(asking)
    assert bench.step(asking, 13, (0, 50, 12)) == [30]
    assert bench.step(asking, 1) == [31, 50]


def test_a_state_is_requested_where_the_prompt_diverges_from_a_stored_one() -> None:
    bench, asking = Bench(RECURRENT), request(30)
    bench.fill(chain(3) + chain(4, seed=1), 28)
    assert bench.admit(asking) == []
    assert asking.shared_prefix_boundary == 12


# -- shards


@pytest.mark.parametrize("heads", [1, 2, 3, 4, 8, 12, 32])
@pytest.mark.parametrize("ranks", [1, 2, 3, 4, 8, 16])
def test_a_shard_is_the_same_heads_for_every_parallelism_and_has_one_writer(
    heads: int, ranks: int
) -> None:
    own = max(1, heads // ranks)
    total = shards.total_heads(own, heads, ranks, all_alike=True)
    held = [shards.by_head([total], 8, rank, ranks) for rank in range(ranks)]
    if (heads, ranks) in ((8, 1), (8, 2), (2, 16), (32, 8), (1, 3), (12, 4)):
        assert None not in held
    if None in held:
        assert set(held) == {None}
        return
    alone = shards.by_head([heads], 8, 0, 1)
    assert alone is not None
    each = heads // alone.number
    for rank, of_rank in enumerate(held):
        assert (of_rank.first * each, of_rank.number * each) == (rank * heads // ranks, own)
    written = [h.first + i for h in held if h.writes for i in range(h.number)]
    assert written == list(range(alone.number))


def test_layers_with_different_or_unknown_head_counts_are_not_sharded_by_head() -> None:
    assert shards.by_head([8, 4], 8, 0, 1) is None
    assert shards.by_head([8, None], 8, 0, 1) is None
    assert shards.total_heads(4, 16, 1, all_alike=True) is None
    assert shards.total_heads(1, 4, 8, all_alike=False) is None, "this layer may have eight heads"


def moved(store: Store, groups: list[GroupMemory], plan: StepPlan) -> dict[str, Any]:
    first, *more = groups
    half = ConnectorWorker(
        store, first.pages, first.first_shard, OPTIONS, Tally(), more_groups=more
    )  # type: ignore[arg-type]
    half.start_loads(plan)
    half.start_saves(plan)
    assert half.settle(10)
    return half.take_finished()


def test_two_ranks_each_load_their_shard_of_every_group_that_one_rank_has_saved() -> None:
    (name,), store = chain(1), Store()
    blocks = Transfer(1, "r", [Run(name, [name], [5], 1, 0), Run(name, [name], [6], 0, 1024)])
    whole = [Memory({6: b"ABCDEFGH"}, shards=2), Memory({5: b"abcdefgh"}, shards=2)]
    moved(store, [GroupMemory(pages, 0) for pages in whole], StepPlan(FINGERPRINT, [], [blocks]))
    for rank, right in enumerate([[{6: b"ABCD"}, {5: b"abcd"}], [{6: b"EFGH"}, {5: b"efgh"}]]):
        halves = [Memory({}), Memory({})]
        for pages in halves:
            pages.block_bytes = 4
        groups = [GroupMemory(pages, rank) for pages in halves]
        assert moved(store, groups, StepPlan(FINGERPRINT, [blocks], [])) == {"r": []}
        assert [pages.blocks for pages in halves] == right


def in_two_parts(*contents: dict[int, bytes]) -> list[GroupMemory]:
    return [GroupMemory(Memory(contents[0]), 0), GroupMemory(Memory(contents[1]), 1, part_of=0)]


@pytest.mark.parametrize("lost", [None, b"target 2", b"draft  2", b"target 1", b"draft  3"])
def test_a_load_fails_from_the_first_block_that_lacks_any_part(lost: bytes | None) -> None:
    names, store = chain(3), Store()
    blocks = Transfer(1, "r", [Run(name, [name], [n]) for n, name in enumerate(names, 1)])
    saved = [{n: b"%s %d" % (part, n) for n in (1, 2, 3)} for part in (b"target", b"draft ")]
    moved(store, in_two_parts(*saved), StepPlan(FINGERPRINT, [], [blocks]))
    store.values = {key: value for key, value in store.values.items() if value != lost}
    loaded, gap = [{}, {}], int(lost[-1:]) if lost else 4
    failed = moved(store, in_two_parts(*loaded), StepPlan(FINGERPRINT, [blocks], []))
    assert failed == {"r": list(range(gap, 4))}
    assert all(loaded[part][n] == saved[part][n] for part in (0, 1) for n in range(1, gap))


@pytest.mark.parametrize("is_broken", [False, True])
def test_a_block_is_saved_only_with_all_its_parts(is_broken: bool) -> None:
    (name,), (target, draft) = chain(1), in_two_parts({1: b"target 1"}, {1: b"draft  1"})
    draft.pages.broken, draft.pages.on_gpu = is_broken, False
    worker = ConnectorWorker(
        store := Store(), target.pages, 0, OPTIONS, Tally(), more_groups=[draft]
    )
    worker.start_saves(StepPlan(FINGERPRINT, [], [Transfer(7, "r", [Run(name, [name], [1])])]))
    assert worker.settle(10)
    assert b"target 1" in store.values.values()
    assert worker.take_saved().failed == ({7} if is_broken else set())


def test_shard_numbers_are_unique_across_block_parts_and_pipeline_stages() -> None:
    held = [shards.of_part(part, rank, 4 >> part, 8) for part in range(3) for rank in range(4)]
    held += [shards.by_rank(rank, 4) for rank in range(4, 8)]
    written = [each.first for each in held if each.writes]
    assert sorted(written) == sorted({each.first for each in held})


def test_only_parts_change_the_fingerprint_of_whole_blocks() -> None:
    facts = [WorkerFacts([[0]], "layout", parts=parts) for parts in ("", "one", "other")]
    whole, *divided = (fingerprints.across_ranks(FINGERPRINT, [each, each]) for each in facts)
    assert whole == FINGERPRINT
    assert len({each.digest() for each in (whole, *divided)}) == 3


def test_a_hit_that_another_connector_has_answered_first_is_not_reported_as_slower() -> None:
    bench, asking = Bench(WINDOWED), request(26)
    bench.fill(chain(6), 20)
    counter = bench.scheduling._context.accounts._counter = mock.Mock()
    assert bench.scheduling.matched(asking, 0, 0) == 20
    bench.scheduling.allocated(asking, bench.tables(16), 0)
    bench.scheduling.loads_ended(["r"])
    asking.num_computed_tokens = 16
    bench.step(asking, 10)
    _, cached, computed, *_ = counter.count.call_args.args
    assert (cached["other"], computed["unknown"]) == (16, 4)
    assert "slower" not in computed
