"""Sweeps over vLLM's real block pool, without an engine."""

import random
from functools import partial
from itertools import count

import pytest
from vllmside import BLOCK, FULL, PLAIN, Request, request

from p2pkv.adapters.blocks.layer_groups import LayerGroup, LayerGroups, LayerKind
from p2pkv.adapters.blocks.plans import RecencyUpdate, Run
from p2pkv.adapters.cache.cost_model import CostModel
from p2pkv.adapters.exclusive.policy import Policy, StoreState
from p2pkv.adapters.vllm.scheduler.exclusive.margin import Demand
from p2pkv.adapters.vllm.scheduler.exclusive.selection import (
    STEP_BLOCKS_MAX,
    WriteBackSelector,
    runs_of,
)
from p2pkv.adapters.vllm.scheduler.exclusive.write_backs import WriteBacks
from p2pkv.adapters.vllm.scheduler.held_blocks import HeldBlocks
from p2pkv.adapters.vllm.scheduler.saves.in_flight import InFlightSaves
from p2pkv.adapters.vllm.scheduler.tracking import RequestProgress
from p2pkv.protocol.wire import Touching

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # from importing vLLM


class Cache:
    def __init__(self, blocks):
        from vllm.v1.core.block_pool import BlockPool

        self.pool, self.chance = BlockPool(blocks + 1, True, 16), random.Random(0)
        self.late, self.held = WriteBackSelector(self.pool), HeldBlocks(self.pool, 1, 0.25)
        self.contents, self.jobs = {}, count(1)

    def compute(self, count):
        blocks = self.pool.get_new_blocks(count)
        self.late.end_step()
        for block in blocks:
            name = self.contents[block.block_id] = self.chance.randbytes(32)
            self.pool._insert_block_hash(name + bytes(4), block, num_tokens=16)
        return blocks

    def finish(self, blocks, *, may_be_saved=True, companions=()):
        ids = [block.block_id for block in blocks]
        runs = [Run(b"", [self.contents[block] for block in ids], ids)] * may_be_saved
        self.late.add(runs, is_redundant=True, companions=companions)
        self.pool.free_blocks(reversed(blocks))

    def demand(self, **more):
        return Demand(self.held.pool_size, writing=self.held.count, **more)

    def sweep(self, room, **demand):
        """Returns the job and the selection of a new write-back."""
        write_back = self.late.sweep(self.demand(**demand), room, only_redundant=False)
        free = partial(self.late.give_back, write_back)
        self.held.take(job := next(self.jobs), list(write_back.selection), whole=False, free=free)
        return job, write_back.selection

    def queue(self):
        return [block.block_id for block in self.pool.free_block_queue.get_all_free_blocks()]


@pytest.mark.parametrize("overlaps", [False, True])
def test_a_sweep_of_a_large_cache_is_bounded_and_the_next_one_continues_it(overlaps):
    cache, swept = Cache(50_000), []
    for number in range(500):
        cache.finish(cache.compute(100), may_be_saved=number % 5 > 0)
    order = cache.queue()
    while cache.late.is_due(cache.demand(waiting=7000)):
        job, selection = cache.sweep(room=50_000, waiting=7000)
        assert 0 < len(selection) <= STEP_BLOCKS_MAX
        swept += reversed(selection)
        if not overlaps:
            cache.held.done(job)
    assert (len(cache.held.jobs) > 2) == overlaps
    cache.held.release_all()
    assert len(swept) > 2 * STEP_BLOCKS_MAX
    assert swept == [block for at, block in enumerate(order) if at % 500 >= 100][: len(swept)]
    assert cache.queue() == order
    assert not cache.late.would_lose(cache.demand(waiting=7000))


@pytest.mark.parametrize("is_hybrid", [False, True])
def test_a_hybrid_models_conversation_is_written_back_whole_before_its_end_is_evicted(is_hybrid):
    cache, swept = Cache(1000), 0
    for blocks in [cache.compute(size) for size in (600, 400)]:
        cache.finish(blocks, companions=["its window"] * is_hybrid)
    while cache.late.is_due(cache.demand()):
        assert cache.late.would_lose(cache.demand(waiting=1))
        job, selection = cache.sweep(room=200)
        swept += len(selection)
        cache.held.done(job)
    assert swept == (600 if is_hybrid else 30)
    assert not cache.late.would_lose(cache.demand(waiting=1))


def test_a_sweep_does_not_write_back_more_for_a_hit_that_is_far_from_eviction():
    cache = Cache(1000)
    for blocks in [cache.compute(size) for size in (600, 400)]:
        cache.finish(blocks)
    _, selection = cache.sweep(1000, waiting=100, reused={block.block_id for block in blocks})
    assert len(selection) == 120


def write_backs_of(cache, layers=PLAIN):
    saving, policy = InFlightSaves(cache.held), Policy(cache.held.pool_size * BLOCK, BLOCK)
    policy.store, recency = StoreState.FULL, RecencyUpdate(Touching.WRITTEN_BACK, 1, {})
    return WriteBacks(cache.late, policy, saving, layers, CostModel(), recency), saving


def with_status(status, blocks, computed=0):
    from vllm.v1.request import RequestStatus

    tracked = RequestProgress(Request("r", blocks * BLOCK), computed=computed)
    tracked.request.status = RequestStatus[status]
    return tracked


@pytest.mark.parametrize(
    "status", ["RUNNING", "WAITING", "WAITING_FOR_REMOTE_KVS", "WAITING_FOR_STREAMING_REQ"]
)
def test_without_spare_blocks_for_a_write_back_a_request_waits_only_for_a_running_one(status):
    cache = Cache(200)
    write_backs, saving = write_backs_of(cache)
    cache.finish(cache.compute(200))
    write_backs.admitted(with_status(status, 200))
    assert write_backs.must_wait(with_status("WAITING", 40), (), 2) == (status == "RUNNING")
    write_backs.step(0, is_prefill=False)
    assert not saving.planned


@pytest.mark.parametrize(("blocks", "waits"), [(7000, True), (3000, False)])
def test_an_idle_engine_delays_a_long_prompt_only_if_a_write_back_starts(blocks, waits):
    cache = Cache(10_000)
    write_backs, saving = write_backs_of(cache)
    clean, dirty = cache.compute(6000), cache.compute(4000)
    cache.finish(clean, may_be_saved=False)
    cache.finish(dirty)
    assert write_backs.must_wait(with_status("WAITING", blocks), (), 1) == waits
    write_backs.step(0, is_prefill=False)
    assert len(saving.planned) == waits


@pytest.mark.parametrize(("is_alone", "loading"), [(False, 300), (False, 0), (True, 300)])
def test_a_long_prompts_write_back_waits_for_a_load_unless_the_engine_is_idle(is_alone, loading):
    cache = Cache(1000)
    write_backs, saving = write_backs_of(cache)
    cache.finish(cache.compute(1000))
    other = with_status("WAITING_FOR_REMOTE_KVS" if is_alone else "RUNNING", 0)
    write_backs.admitted(other)
    write_backs.load_started(other, loading)

    def step():
        assert write_backs.must_wait(with_status("WAITING", 150), (), 2)
        write_backs.step(0, is_prefill=False)
        return saving.write_back_blocks

    assert step() == (20 if loading and not is_alone else 170)
    write_backs.load_ended(other)
    assert step() == 170


def test_a_cancelled_write_back_is_repeated_for_the_blocks_that_vllm_has_not_evicted():
    cache = Cache(100)
    write_backs, saving = write_backs_of(cache)
    cache.finish(blocks := cache.compute(20))
    others = cache.compute(80)
    assert write_backs.must_wait(with_status("WAITING", 19), (), 1)
    assert saving.write_back_blocks == 20
    write_backs.admitted(with_status("RUNNING", 2, computed=0))
    write_backs.step(0, is_prefill=False)
    _, [cancelled] = saving.of_step()
    cache.held.done(cancelled)
    write_backs.collect_ended()
    cache.compute(2)
    cache.finish(others, may_be_saved=False)
    assert write_backs.must_wait(with_status("WAITING", 19), (), 2)
    write_backs.step(0, is_prefill=False)
    assert saving.planned[0].blocks == [block.block_id for block in blocks[:18]]


def with_windows(groups=6, window=20, step=10):
    def skipped(end):
        return max(0, end - window * BLOCK + 1)

    local = LayerGroup(0, LayerKind.LOCAL, BLOCK, skipped, blocks_max=window + step)
    return LayerGroups([FULL, *(local._replace(number=1 + n) for n in range(groups))], BLOCK)


@pytest.mark.parametrize(
    ("own", "hit", "waits"), [(0, 0, True), (0, 95, True), (95, 95, False), (20, 20, True)]
)
def test_a_request_waits_if_its_windows_would_evict_dirty_blocks(own, hit, waits):
    """Its 100 blocks with full attention fit into the 250 clean ones."""
    cache = Cache(1000)
    write_backs, _ = write_backs_of(cache, with_windows())
    clean, dirty = cache.compute(250), cache.compute(750)
    cache.finish(clean, may_be_saved=False)
    cache.finish(dirty)
    tracked = with_status("WAITING", 100)
    tracked.own_tokens, tracked.hit_tokens = own * BLOCK, hit * BLOCK
    assert write_backs.must_wait(tracked, (), 1) == waits


def test_write_backs_leave_a_loading_request_the_window_blocks_of_its_new_tokens():
    write_backs, _ = write_backs_of(Cache(1000), with_windows())
    tracked = with_status("WAITING_FOR_REMOTE_KVS", 100)
    tracked.hit_tokens = tracked.request.num_computed_tokens = 60 * BLOCK
    write_backs.admitted(tracked)
    assert write_backs._need.prefills == 40 + 6 * 30


def test_new_requests_wait_until_a_write_back_can_start_while_many_short_ones_run():
    cache = Cache(200)
    write_backs, saving = write_backs_of(cache)
    running = {with_status("RUNNING", 4, computed=4): cache.compute(4) for _ in range(50)}
    for tracked in running:
        write_backs.admitted(tracked)
    while not saving.planned:
        tracked, blocks = running.popitem()
        write_backs.released(tracked)
        cache.finish(blocks)
        assert write_backs.must_wait(RequestProgress(request(4 * BLOCK)), (), 200)
        write_backs.step(0, is_prefill=False)
    assert len(running) > 40


def test_a_flush_leaves_out_the_older_copy_of_a_block():
    """Its write-back would make the newest conversation the first to be evicted."""
    cache, prompts = Cache(20), []
    for seed in (1, 2, 1):
        cache.chance.seed(seed)
        cache.finish(blocks := cache.compute(4))
        prompts.append([block.block_id for block in blocks])
    assert list(cache.late.newest_first()) == prompts[2] + prompts[1]


@pytest.mark.parametrize("seed", range(3))
def test_sweeps_amid_hits_and_evictions_use_the_correct_hashes_and_leak_no_block(seed):
    cache, chance, in_flight, written = Cache(200), random.Random(seed), [], 0
    for _ in range(3000):
        event = chance.random()
        if event < 0.4:
            cache.finish(cache.compute(chance.randint(1, 40)), may_be_saved=event < 0.3)
        elif event < 0.6:
            hit = [b for b in chance.sample(cache.pool.blocks[1:], 10) if b.block_hash]
            cache.pool.touch(hit)
            cache.late.note_taken([block.block_id for block in hit])
            cache.finish(hit)
        elif event < 0.61:
            cache.late.forget()
        elif in_flight and event < 0.85:
            job, selection = in_flight.pop(chance.randrange(len(in_flight)))
            for run in runs_of(selection):
                assert [cache.contents[block] for block in run.blocks] == run.hashes
            written += len(selection)
            cache.held.done(job)
            held = {block for _, selection in in_flight for block in selection}
            assert sorted([*cache.queue(), *held]) == list(range(1, 201))
        elif len(in_flight) < 4:
            in_flight.append(cache.sweep(room=chance.randint(1, 30), waiting=60))
    assert written > 1000
