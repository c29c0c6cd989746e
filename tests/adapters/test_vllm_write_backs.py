"""A write-back stores no wrong block: the steps of the proof in ``write_back_selection.py``."""

from itertools import count
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec.structs import replace
from untimed import FOREVER_S
from vllmside import (
    BLOCK,
    FINGERPRINT,
    FULL,
    PLAIN,
    Memory,
    Pool,
    Store,
    chain,
    request,
    runs_of,
    scheduling_of,
)

from p2pkv.adapters.exclusive.policy import Policy, State, StoreState
from p2pkv.adapters.vllm.layer_groups import LayerGroup, LayerGroups, LayerKind
from p2pkv.adapters.vllm.metadata import Ageing, StepPlan, Transfer
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.scheduler.eviction_order import Caching
from p2pkv.adapters.vllm.scheduler.lookups import Lookups
from p2pkv.adapters.vllm.tally import Tally
from p2pkv.adapters.vllm.worker.worker import ConnectorWorker
from p2pkv.protocol.wire import Touching

WINDOW = LayerGroup(1, LayerKind.LOCAL, BLOCK, lambda end: max(0, end - 2 * BLOCK + 1))
HYBRID = LayerGroups([FULL, WINDOW], BLOCK)


class AlwaysExclusive(Policy):
    state = State.EXCLUSIVE


class Engine:
    """Runs one request. Its blocks are numbered from 0, one group of layers after the other."""

    def __init__(self, layers=PLAIN, ranks=1, blocks=4):
        self.pool, self.layers, self.ranks = Pool(200), layers, ranks
        for number, block in enumerate(self.pool.blocks):
            vars(block).update(block_id=number, block_hash=None, prev_free_block=None)
        self.next_evicted = []
        queue = SimpleNamespace(iter_blocks_after=lambda _: iter(self.next_evicted))
        self.pool.free_block_queue = queue
        toucher = mock.Mock(engine=1, capacity=1, store=StoreState.FULL)
        caching = Caching(toucher, AlwaysExclusive(200 * BLOCK, BLOCK), mock.Mock())
        lookups = Lookups(Store(), 0.0, Tally())
        self.scheduler = scheduling_of(
            lookups, Options(), self.pool, layers, ranks, caching=caching
        )
        self.request, self.unused, self.saves = request(blocks * BLOCK + 1), count(), []
        self.admit()
        self.step(self.request.num_tokens)

    def admit(self):
        self.tables, self.request.num_computed_tokens = [], 0
        self.scheduler.matched(self.request, 0, 0)
        for group in self.layers.groups:
            self.tables.append(table := [])
            for start in range(0, self.request.num_tokens, group.block_tokens):
                self.pool.touch([block := self.pool.blocks[next(self.unused)]])
                block.block_hash, block.block_hash_num_tokens = object(), start + group.block_tokens
                table.append(block.block_id)
        self.scheduler.allocated(self.request, self.tables, 0)

    def step(self, tokens=0):
        plan = self.scheduler.plan({"r": tokens} if tokens else {}, lambda _: self.tables, None, [])
        self.request.num_computed_tokens += tokens
        self.saves += plan.saves
        return plan

    def report(self, fails=False):
        jobs, self.saves = {save.job: self.ranks for save in self.saves}, []
        self.scheduler.arrived((), jobs, jobs if fails else ())

    def finish(self):
        self.scheduler.save_last_window(self.request, self.tables)
        self.scheduler.finished(self.request)
        self.pool.free_blocks(self.pool.blocks[block] for table in self.tables for block in table)

    def reuse(self, block):
        self.pool.blocks[block].block_hash = object()

    def flushed(self):
        return sorted(block for plan in self.scheduler.flush() for block in plan.saves[0].blocks)


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("finishes_first", [False, True])
def test_a_request_is_written_back_unless_its_save_fails(finishes_first, fails):
    engine = Engine()
    if finishes_first:
        engine.finish()
    engine.report(fails)
    if not finishes_first:
        engine.finish()
    assert engine.flushed() == ([] if fails else [0, 1, 2, 3])


@pytest.mark.parametrize("event", ["its save fails", "the cache is reset", "its id is reused"])
def test_blocks_that_are_pinned_for_a_write_back_are_released_if(event):
    engine = Engine()
    engine.pool.touch(others := engine.pool.blocks[10:])  # A full cache makes it pin them.
    engine.finish()
    assert engine.pool.held[:4] == [2] * 4, "the save and the write-back hold them"
    engine.pool.free_blocks(others)
    if event == "the cache is reset":
        engine.scheduler.forget_cached()
    elif event == "its id is reused":
        engine.admit()
        engine.step(engine.request.num_tokens)
        engine.finish()
    engine.report(fails=event == "its save fails")
    assert not engine.step().saves
    assert not any(engine.pool.held)
    assert not engine.scheduler.busy


@pytest.mark.parametrize(("layers", "expected"), [(PLAIN, [0, 1, 2]), (HYBRID, [0, 1, 2, 7])])
def test_blocks_that_vllm_no_longer_counts_as_computed_are_not_written_back(layers, expected):
    engine = Engine(layers)
    engine.request.num_computed_tokens = 3 * BLOCK
    engine.finish()
    assert engine.flushed() == expected


@pytest.mark.parametrize("when", range(3), ids=["running", "saving", "saved"])
def test_a_window_block_that_vllm_has_reused_is_not_written_back(when):
    engine = Engine(HYBRID)
    events = [engine.finish, engine.report]
    events.insert(when, lambda: engine.reuse(7))
    for event in events:
        event()
    assert engine.flushed() == [0, 1, 2, 3, 8]


def test_a_window_from_before_a_readmission_is_not_written_back():
    engine = Engine(HYBRID)
    engine.report()
    engine.admit()
    engine.step(4 * BLOCK)
    engine.finish()
    assert engine.flushed() == [10, 11, 12, 13]


def test_a_block_that_is_cached_under_a_partial_hash_is_not_written_back():
    full = LayerGroup(0, LayerKind.FULL, 2 * BLOCK)
    state = LayerGroup(1, LayerKind.RECURRENT, 2 * BLOCK, lambda end: max(0, end - 1))
    engine = Engine(LayerGroups([full, state], BLOCK, BLOCK))
    engine.pool.blocks[1].block_hash_num_tokens -= BLOCK
    engine.finish()
    assert engine.flushed() == [0]


def test_a_sweep_holds_its_blocks_until_all_ranks_have_reported():
    engine = Engine(ranks=2)
    engine.report()
    engine.finish()
    engine.next_evicted = engine.pool.blocks[:4]
    [write_back] = engine.step().saves
    for _ in range(2):
        assert engine.pool.held[:4] == [1] * 4
        engine.scheduler.arrived((), {write_back.job: 1})
    assert not any(engine.pool.held)


@pytest.mark.parametrize("stage", ["saving", "saved", "write-back planned"])
def test_nothing_is_written_back_under_a_later_fingerprint(stage):
    engine = Engine(HYBRID)
    if stage == "write-back planned":
        engine.reuse(7)  # A request that has lost its window is written back immediately.
    engine.finish()
    engine.step()
    if stage != "saving":
        engine.report()
    engine.scheduler.move_to(replace(FINGERPRINT, model="other"))
    engine.report()
    assert not engine.step().saves
    assert not engine.flushed()
    assert not any(engine.pool.held)


@pytest.mark.parametrize("is_flush", [False, True])
def test_a_worker_reads_a_block_only_after_the_queued_steps(is_flush):
    store, memory = Store(), Memory({0: b"previous"})
    memory.now, memory.wait_for = lambda: {0: b"computed"}, memory.blocks.update
    with mock.patch("p2pkv.adapters.vllm.worker.saves.SaveToucher") as toucher:
        worker = ConnectorWorker(store, memory, 0, Options(staging_bytes=4096), Tally())
    runs, ageing = runs_of(chain(1), [0], 0, 1, 64), Ageing(Touching.SAVED_LATE, 1, {})
    toucher().lacking.return_value, toucher().long_blocks.return_value = runs, 100
    plan = StepPlan(FINGERPRINT, [], [Transfer(1, "", runs, is_computed=True, ageing=ageing)])
    if is_flush:
        worker.write_back_now(plan, FOREVER_S)
    else:
        worker.start_early_saves(plan)
    assert worker.flush(FOREVER_S)
    assert list(store.values.values()) == [b"computed"]
