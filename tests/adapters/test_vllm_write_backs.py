"""What exclusive caching saves and when, and the proof in ``exclusive/selection.py``."""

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
    CacheManager,
    Memory,
    Pool,
    Store,
    chain,
    request,
    runs_of,
    scheduling_of,
)

from p2pkv.adapters.blocks.hits import Found
from p2pkv.adapters.blocks.layer_groups import LayerGroup, LayerGroups, LayerKind
from p2pkv.adapters.blocks.lookups import Lookups
from p2pkv.adapters.blocks.plans import RecencyUpdate, StepPlan, Swap, Transfer
from p2pkv.adapters.blocks.recalling import RecallRequester
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.blocks.written_blocks import WrittenBlocks
from p2pkv.adapters.cache.cost_model import CostModel
from p2pkv.adapters.exclusive.policy import Policy, State, StoreState
from p2pkv.adapters.exclusive.recalls import Answer, Missed, Outcome, Recall, Recalls, Writing
from p2pkv.adapters.placement.admission_sender import DiskAdmissionSender
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.scheduler.exclusive.inclusive import CachingParts
from p2pkv.adapters.vllm.scheduler.hits.record import HitRecord
from p2pkv.adapters.vllm.scheduler.tracking import RequestProgress
from p2pkv.adapters.vllm.unwritten_blocks import UnwrittenBlocks
from p2pkv.adapters.worker.worker import ConnectorWorker
from p2pkv.clock import SECOND_NS
from p2pkv.protocol.wire import Touching

WINDOW = LayerGroup(1, LayerKind.LOCAL, BLOCK, lambda end: max(0, end - 2 * BLOCK + 1))
HYBRID = LayerGroups([FULL, WINDOW], BLOCK)
STATES = LayerGroups([FULL, LayerGroup(1, LayerKind.RECURRENT, BLOCK, lambda end: end - 1)], BLOCK)


class FixedPolicy(Policy):
    state = State.EXCLUSIVE


class Engine:
    """Runs one request. Its blocks are numbered from 0, one group of layers after the other."""

    recalls = None

    def __init__(self, layers=PLAIN, ranks=1, blocks=4, *, before=lambda engine: None, **options):
        self.pool, self.layers, self.ranks = Pool(200), layers, ranks
        for number, block in enumerate(self.pool.blocks):
            vars(block).update(block_id=number, block_hash=None, prev_free_block=None)
        self.next_evicted, self.store = [], Store()
        self.pool.free_block_queue = mock.Mock(num_free_blocks=0)
        self.pool.free_block_queue.iter_blocks_after = lambda _: iter(self.next_evicted)
        self.pool.get_cached_block = lambda name, groups: self.cached.get((name, *groups))
        self.toucher = mock.Mock(engine=1, capacity=1, store=StoreState.FULL, has_disk=False)
        self.cached = {}
        self.policy = FixedPolicy(200 * BLOCK, BLOCK)
        self.all_tables = {}
        self.unwritten = UnwrittenBlocks(CacheManager(self.pool, layers, self.all_tables))
        self.scheduler = scheduling_of(
            Lookups(self.store, 0.0, Tally()),
            Options(**options),
            self.pool,
            layers,
            ranks,
            caching=CachingParts(self.toucher, self.policy, mock.Mock(), self.recalls),
            unwritten=self.unwritten,
        )
        self.request, self.unused, self.saves = request(blocks * BLOCK + 1), count(), []
        before(self)
        self.admit()
        self.step(self.request.num_tokens)

    def admit(self, own=0):
        """The request gets new blocks, except for the first ``own`` that it had before."""
        kept = [table[:own] for table in self.tables] if own else [[] for _ in self.layers.groups]
        self.tables, self.request.num_computed_tokens = kept, own * BLOCK
        self.all_tables[self.request.request_id] = self.tables
        self.scheduler.matched(self.request, own * BLOCK, 0)
        for group, table in zip(self.layers.groups, self.tables, strict=True):
            self.pool.touch(self.pool.blocks[block] for block in table)
            for start in range(own * BLOCK, self.request.num_tokens, group.block_tokens):
                self.pool.touch([block := self.pool.blocks[next(self.unused)]])
                block.block_hash, block.block_hash_num_tokens = object(), start + group.block_tokens
                table.append(block.block_id)
                for name in self.request.block_hashes[start // BLOCK :][:1]:
                    self.cached.setdefault((name, group.number), [block])
        self.scheduler.allocated(self.request, self.tables, 0)

    def step(self, tokens=0, states=()):
        scheduled = {self.request.request_id: tokens} if tokens else {}
        offered = {self.request.request_id: states} if states else None
        plan = self.scheduler.plan(
            scheduled, lambda _: self.tables, offered, [], serves_recalls=True
        )
        self.request.num_computed_tokens += tokens
        self.saves += plan.saves
        return plan

    def report(self, fails=False):
        jobs, self.saves = {save.job: self.ranks for save in self.saves}, []
        self.scheduler.transfers_ended((), jobs, jobs if fails else ())

    def finish(self, states=()):
        self.scheduler.finishing(self.request, self.tables, states)
        self.scheduler.finished(self.request)
        self.pool.free_blocks(self.pool.blocks[block] for table in self.tables for block in table)

    def write_back(self, blocks):
        """Makes these blocks the next to be evicted, and completes their write-back."""
        self.next_evicted = [self.pool.blocks[block] for block in blocks]
        [save] = self.step().saves
        assert save.is_write_back
        self.next_evicted = []
        self.report()
        return save

    def reuse(self, block):
        self.pool.blocks[block].block_hash = object()

    @property
    def saved(self):
        return sorted(block for save in self.saves for block in save.blocks)

    def flushed(self):
        return sorted(block for plan in self.scheduler.flush() for block in plan.saves[0].blocks)


def inclusive(engine):
    engine.policy.state = State.NO_MISSES


def for_others(engine):
    engine.scheduler.queued(engine.request, is_for_others=True)


@pytest.mark.parametrize("layers", [PLAIN, STATES], ids=["full", "recurrent"])
def test_new_blocks_are_saved_only_by_their_write_back(layers):
    engine = Engine(layers)
    engine.finish()
    engine.step()
    assert not engine.saves
    assert engine.write_back([3, 2, 1, 0]).runs[0].hashes == chain(4)
    assert not any(engine.scheduler.take_skipped())
    assert not engine.flushed()


def test_only_a_blocks_first_write_back_counts_as_a_miss():
    engine = Engine()
    engine.finish()
    assert engine.write_back([3, 2]).recency.unsaved == {2, 3}
    engine.request = request(5 * BLOCK + 1)
    engine.admit(own=4)
    engine.step(BLOCK + 1)
    engine.finish()
    assert engine.write_back([5, 3, 2, 1, 0]).recency.unsaved == {0, 1, 5}


@pytest.mark.parametrize("before", [inclusive, for_others])
def test_new_blocks_are_saved_immediately_if_they_are_not_redundant(before):
    assert Engine(before=before).saved == [0, 1, 2, 3]


def test_a_window_is_saved_immediately_and_so_is_the_output_that_only_the_store_can_serve():
    engine = Engine(HYBRID, before=lambda engine: setattr(engine.request, "num_prompt_tokens", 9))
    engine.finish()
    engine.step()
    assert [block for block in engine.saved if block < 5] == [2, 3]
    assert {7, 8} <= set(engine.saved)
    assert {0, 1} <= set(engine.flushed())


@pytest.mark.parametrize(("is_running", "saved"), [(True, [0, 1]), (False, [])])
def test_a_prefix_is_saved_when_a_second_request_runs_with_it(is_running, saved):
    engine = Engine()
    if not is_running:
        engine.finish()
    engine.request = request(4 * BLOCK + 1, request_id="second")
    engine.admit(own=2)
    engine.step(2 * BLOCK + 1)
    assert engine.saved == saved


def start(engine, name, tokens, own):
    engine.request = request(tokens, request_id=name)
    engine.admit(own)
    engine.step(tokens - own * BLOCK)


@pytest.mark.parametrize("tokens", [4 * BLOCK + 1, 6 * BLOCK], ids=["no lookup", "lookup"])
@pytest.mark.parametrize("was_alone", [False, True])
def test_a_prefix_in_constant_use_is_saved_once(tokens, was_alone):
    engine = Engine()
    if was_alone:
        engine.finish()
        start(engine, "first", tokens, own=4)
    assert not engine.saved
    start(engine, "second", tokens, own=4)
    assert engine.saved == [0, 1, 2, 3]
    keys = engine.scheduler._context.keys.of(FULL, chain(4), 0, 4)
    engine.store.values.update(dict.fromkeys(keys, b""))
    engine.report()
    engine.finish()
    start(engine, "third", tokens, own=4)
    assert not engine.saved


def test_shared_blocks_are_saved_even_after_a_block_that_vllm_has_twice():
    engine = Engine(blocks=8)
    engine.tables[0][4] = duplicate = next(engine.unused)
    start(engine, "second", 8 * BLOCK + 1, own=8)
    assert engine.saved == [0, 1, 2, 3, 5, 6, 7, duplicate]


def with_disk(engine):
    engine.toucher.has_disk = True


def test_beside_a_disk_new_blocks_are_saved_immediately_but_as_redundant():
    engine = Engine(before=with_disk)
    assert engine.saved == [0, 1, 2, 3]
    assert engine.saves[0].recency.how is Touching.REDUNDANT
    engine.report()
    engine.finish()
    assert engine.write_back([3, 2, 1, 0]).blocks == [0, 1, 2, 3]


def test_beside_a_disk_with_a_backlog_saves_are_deferred(offers):
    assert not Engine(before=with_disk).saved


@pytest.mark.parametrize("layers", [PLAIN, STATES], ids=["full", "recurrent"])
def test_a_preempted_request_is_written_back_although_no_block_is_free(layers):
    engine = Engine(layers)
    engine.pool.touch(block for block in engine.pool.blocks if not block.ref_cnt)
    engine.scheduler.preempting(engine.request, engine.tables)
    engine.pool.free_blocks(engine.pool.blocks[b] for table in engine.tables for b in table)
    other, engine.request = engine.request, request(BLOCK + 1, request_id="running")
    engine.admit()
    engine.pool.touch(block for block in engine.pool.blocks if not block.ref_cnt)
    plan = engine.scheduler.plan({}, lambda _: None, None, [other.request_id])
    assert [save.blocks for save in plan.saves] == [[0, 1, 2, 3]]
    assert [*plan.cancelled, *engine.step().cancelled] == []


def test_a_preemption_for_a_reset_holds_no_block():
    engine = Engine()
    engine.scheduler.forget_cached()
    engine.scheduler.preempting(engine.request, engine.tables)
    assert not engine.scheduler.busy


@pytest.mark.parametrize("store", [StoreState.FULL, StoreState.UNAVAILABLE])
@pytest.mark.parametrize("fails", [False, True])
def test_blocks_whose_checkpoint_only_the_store_has_are_written_back_for_a_waiting_request(
    fails, store
):
    engine, turn = Engine(STATES), request(6 * BLOCK, request_id="next")
    engine.policy.store = engine.toucher.store = store
    engine.request.num_computed_tokens = 0
    engine.step(engine.request.num_tokens, [(1, 8, 4 * BLOCK)])
    engine.step()
    engine.report()
    engine.finish()
    keys, values = engine.scheduler._context.keys, engine.store.values
    values.update(dict.fromkeys(keys.of(STATES.groups[1], chain(4), 3, 4), b""))
    for _ in range(2):
        assert engine.scheduler.matched(turn, 0, 0) is None
        engine.step()
    assert engine.saved == [0, 1, 2, 3]
    values.update(dict.fromkeys([] if fails else keys.of(FULL, chain(4), 0, 4), b""))
    engine.report(fails)
    assert engine.scheduler.matched(turn, 0, 0) == (0 if fails else 4 * BLOCK)


def test_a_request_waits_for_no_write_back_of_blocks_that_end_at_no_checkpoint():
    engine = Engine(STATES)
    engine.finish()
    assert engine.scheduler.matched(request(6 * BLOCK, request_id="next"), 0, 0) == 0


@pytest.mark.parametrize(("save_generated", "saved"), [(True, [8]), (False, [])])
def test_the_state_at_an_outputs_end_is_saved(save_generated, saved):
    def short_prompt(engine):
        engine.request.num_prompt_tokens = BLOCK + 1

    engine = Engine(STATES, before=short_prompt, save_generated=save_generated)
    engine.finish([(1, 8, 4 * BLOCK)])
    engine.step()
    assert engine.saved == saved


def test_deferred_blocks_are_written_back_after_exclusive_caching_has_ended():
    engine = Engine()
    inclusive(engine)
    engine.finish()
    assert engine.write_back([3, 2, 1, 0]).blocks == [0, 1, 2, 3]


def test_deferred_blocks_are_announced_to_routers_when_their_request_finishes():
    engine = Engine(events_medium="CPU")
    assert not engine.scheduler.take_stored()
    engine.finish()
    [stored] = engine.scheduler.take_stored()
    assert (stored.start, len(stored.keys)) == (0, 4)


def test_deferred_blocks_get_directory_entries_when_their_request_finishes():
    engine = Engine()
    placer = engine.scheduler._context.lookups._placer
    placer.by_host, placer._homes, placer._entries = True, mock.Mock(), mock.Mock()
    placer._homes.choose.return_value, engine.store.survey_soon = 1, lambda: None
    engine.finish()
    [(entries,), _] = placer._entries.submit.call_args
    assert set(entries.keys) == {0, 3}


def test_an_aborted_load_no_longer_shrinks_the_margin_of_write_backs():
    engine = Engine()
    write_backs = engine.scheduler.caching.write_backs
    write_backs.load_started("r", 50)
    assert write_backs.demand.loading == 50
    engine.finish()
    assert write_backs.demand.loading == 0


@pytest.fixture
def offers():
    """The prompts that are offered to disks with a write backlog."""
    with (
        mock.patch.object(DiskAdmissionSender, "are_wanted", True),
        mock.patch("p2pkv.adapters.blocks.request_blocks.RequestBlocks.offer") as offer,
    ):
        yield lambda: [len(call.args[0]) for call in offer.call_args_list]


def test_a_prompt_is_offered_to_the_disks_after_its_write_back(offers):
    engine = Engine(blocks=6)
    engine.finish()
    engine.step()
    assert not offers()
    engine.write_back(range(5, -1, -1))
    assert offers() == [6]


def test_the_next_turn_replaces_a_conversations_offer(offers):
    engine = Engine(blocks=6)
    engine.finish()
    engine.request = request(12 * BLOCK + 1)
    engine.admit(own=5)
    engine.step(7 * BLOCK + 1)
    engine.finish()
    engine.write_back([5])  # Only the first turn has this block.
    assert not offers()
    engine.write_back(engine.tables[0][11::-1])
    assert offers() == [12]


def test_the_offers_of_many_questions_about_one_document_are_bounded(offers):
    engine = Engine(blocks=40)
    for _ in range(25):
        engine.finish()
        engine.request = request(39 * BLOCK + 20)
        engine.admit(own=39)
        engine.step(20)
    sizes = [size for size, _ in engine.scheduler._saves.disk_admission._deferred.values()]
    assert 700 < sum(sizes) <= 4 * 200


def test_a_waiting_request_finds_the_blocks_that_were_written_back_after_its_lookup():
    engine, turn = Engine(), request(4 * BLOCK + 1, request_id="next")
    engine.finish()
    assert engine.scheduler.matched(turn, 0, 0) == 0
    keys = engine.scheduler._context.keys.of(FULL, chain(4), 0, 4)
    engine.store.values.update(dict.fromkeys(keys, b""))
    engine.write_back([3, 2, 1, 0])
    assert engine.scheduler.matched(turn, 0, 0) == 4 * BLOCK


def test_the_write_back_of_another_conversation_repeats_no_lookup():
    engine, turn = Engine(), request(4 * BLOCK + 1, request_id="other")
    turn.block_hashes = chain(4, seed=1)
    engine.finish()
    engine.scheduler.matched(turn, 0, 0)
    asked = engine.store.asked
    engine.write_back([3, 2, 1, 0])
    engine.scheduler.matched(turn, 0, 0)
    assert engine.store.asked == asked


def test_a_lookup_is_repeated_if_the_write_backs_since_then_are_forgotten():
    written = WrittenBlocks(4)
    for seed in range(5):
        written.add(chain(2, seed))
    other = chain(2, seed=9)
    assert [written.has_any(other, since) for since in (2, 3, 5)] == [True, False, False]
    assert [written.has_any(chain(2, 3), since) for since in (3, 4)] == [True, False]


def test_a_write_back_is_not_charged_for_the_step_before_it_is_sent():
    engine = Engine()
    engine.step()
    engine.scheduler.preempting(engine.request, engine.tables)
    with mock.patch.object(engine.policy, "write_back_failed") as failed:
        for second, is_slow in enumerate([False, False, True], 1):
            engine.scheduler.time_prefills({}, second * SECOND_NS)
            engine.step()
            assert failed.called == is_slow


@pytest.mark.parametrize("finishes_first", [False, True])
def test_a_failed_save_of_a_window_does_not_lose_the_deferred_blocks(finishes_first):
    engine = Engine(HYBRID)
    if finishes_first:
        engine.finish()
    engine.report(fails=True)
    if not finishes_first:
        engine.finish()
    assert engine.flushed() == [0, 1, 2, 3, 7, 8]


@pytest.mark.parametrize("event", ["it fails", "the cache is reset", "its id is reused"])
def test_blocks_that_are_pinned_for_a_write_back_are_released_if(event):
    engine = Engine()
    engine.scheduler.preempting(engine.request, engine.tables)
    engine.finish()
    assert engine.pool.held[:4] == [1] * 4
    engine.step()
    if event == "the cache is reset":
        engine.scheduler.forget_cached()
    elif event == "its id is reused":
        engine.admit()
        engine.step(engine.request.num_tokens)
        engine.finish()
    engine.report(fails=event == "it fails")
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
        engine.scheduler.transfers_ended((), {write_back.job: 1})
    assert not any(engine.pool.held)


@pytest.mark.parametrize("stage", ["saving", "saved", "write-back planned"])
def test_nothing_is_written_back_under_a_later_fingerprint(stage):
    engine = Engine(HYBRID)
    if stage != "write-back planned":
        engine.finish()
        engine.step()
    if stage != "saving":
        engine.report()
    if stage == "write-back planned":
        engine.scheduler.preempting(engine.request, engine.tables)
        engine.finish()
        assert any(engine.pool.held)
    engine.scheduler.move_to(replace(FINGERPRINT, model="other"))
    engine.report()
    assert not engine.step().saves
    assert not engine.flushed()
    assert not any(engine.pool.held)


@pytest.mark.parametrize("is_flush", [False, True])
def test_a_worker_reads_a_block_only_after_the_queued_steps(is_flush):
    store, memory = Store(), Memory({0: b"previous"})
    memory.now, memory.wait_for = lambda: {0: b"computed"}, memory.blocks.update
    with mock.patch("p2pkv.adapters.worker.saves.SaveToucher") as toucher:
        worker = ConnectorWorker(store, memory, 0, Options(staging_bytes=4096), Tally())
    runs, recency = runs_of(chain(1), [0], 0, 1, 64), RecencyUpdate(Touching.WRITTEN_BACK, 1, {})
    toucher().lacking.return_value, toucher().long_blocks.return_value = runs, 100
    plan = StepPlan(FINGERPRINT, [], [Transfer(1, "", runs, begins_early=True, recency=recency)])
    if is_flush:
        worker.write_back_now(plan, FOREVER_S)
    else:
        worker.start_early_saves(plan)
    assert worker.flush(FOREVER_S)
    assert list(store.values.values()) == [b"computed"]


@pytest.mark.parametrize("is_flush", [False, True])
def test_a_nan_neither_fails_a_write_back_nor_drops_its_other_conversations(is_flush):
    store, tally = Store(), Tally()
    memory = Memory({block: b"%8d" % block for block in range(4)})
    check = SimpleNamespace(leading=lambda blocks, _: [*blocks, 1].index(1))
    with mock.patch("p2pkv.adapters.worker.saves.SaveToucher") as toucher:
        worker = ConnectorWorker(store, memory, 0, Options(staging_bytes=4096), tally, check=check)
    runs = runs_of(chain(2), [0, 1], 0, 2, 64) + runs_of(chain(2, seed=1), [2, 3], 0, 2, 64)
    toucher().lacking.return_value, toucher().long_blocks.return_value = runs, 100
    save = Transfer(
        1, "", runs, begins_early=True, recency=RecencyUpdate(Touching.WRITTEN_BACK, 1, {})
    )
    if is_flush:
        assert worker.write_back_now(StepPlan(FINGERPRINT, [], [save]), FOREVER_S)
    else:
        worker.start_early_saves(StepPlan(FINGERPRINT, [], [save]))
        assert worker.flush(FOREVER_S)
        assert not worker.take_saved().failed
    assert sorted(map(int, store.values.values())) == [0, 2, 3]
    assert tally.take()["nonfinite_blocks"] == 1


def swapping_worker():
    """Returns a store, a memory and their worker, and a swap of five blocks in three slices."""
    store, memory = Store(), Memory({block: b"former %d" % block for block in range(5)})
    with mock.patch("p2pkv.adapters.worker.saves.SaveToucher") as toucher:
        worker = ConnectorWorker(store, memory, 0, Options(staging_bytes=4096), Tally())
    loaded, former = (runs_of(chain(5, seed), list(range(5)), 0, 5, 64) for seed in (0, 1))
    keys = worker._keys_for(StepPlan(FINGERPRINT, [Transfer(0, "", loaded)], []))
    store.values = dict.fromkeys(keys.of(loaded[0], worker._groups[0]), b"newcomer")
    toucher().lacking.return_value, toucher().long_blocks.return_value = former, 100
    write_back = Transfer(2, "", former, recency=RecencyUpdate(Touching.WRITTEN_BACK, 1, {}))
    load = Transfer(1, "r", loaded, swap=Swap(write_back, 2, is_redundant=True))
    return store, memory, worker, toucher(), StepPlan(FINGERPRINT, [load], [])


def test_a_swap_saves_each_slice_before_it_loads_it_and_then_gives_its_values_up():
    store, memory, worker, toucher, plan = swapping_worker()
    marked = []
    toucher.mark_redundant = lambda keys, runs, _: marked.append(
        (runs[0].blocks, len(store.values))
    )
    worker.start_loads(plan)
    assert worker.settle(FOREVER_S)
    assert list(store.values.values())[5:] == [b"former %d" % block for block in range(5)]
    assert set(memory.blocks.values()) == {b"newcomer"}
    assert marked == [([0], 6), ([1, 2], 8), ([3, 4], 10)]
    assert worker.take_finished() == {"r": []}
    done = worker.take_saved()
    assert (done.counts, done.failed) == ({2: 1}, set())


def test_a_swap_that_cannot_be_queued_reports_both_its_load_and_its_write_back_as_failed():
    store, _, worker, _, plan = swapping_worker()
    store.load_pool.close(FOREVER_S)
    worker.start_loads(plan)
    assert worker.take_finished() == {"r": [0, 1, 2, 3, 4]}
    done = worker.take_saved()
    assert (done.counts, done.failed) == ({2: 1}, {2})


# -- recalls


class HolderEngine(Engine):
    def __init__(self, *arguments, **options):
        self.sent = []
        self.recalls = Recalls(1, lambda _, message: self.sent.append(message), None)
        super().__init__(*arguments, **options)

    @property
    def answers(self):
        return [message.outcome for message in self.sent if isinstance(message, Answer)]

    def recall(self, start=0, digest=None, names=None, within_ns=SECOND_NS):
        names = names or self.request.block_hashes[start:]
        digest = digest or self.scheduler._context.keys.digest
        self.recalls.received(Recall(2, 1, digest, start * BLOCK, names, within_ns), None, 0)


@pytest.mark.parametrize("is_running", [False, True])
def test_a_recall_is_answered_once_its_blocks_are_written_back(is_running):
    engine = HolderEngine()
    if not is_running:
        engine.finish()
    engine.recall(start=1)
    engine.step(int(is_running))
    engine.step()
    assert (engine.saved, engine.sent) == ([1, 2, 3], [Writing(1, 1, 4 * BLOCK)])
    engine.report()
    engine.step()
    assert (engine.saved, engine.answers) == ([], [Outcome.WRITTEN])


def test_a_recall_waits_for_the_swap_that_is_writing_its_blocks():
    engine = HolderEngine()
    engine.finish()
    engine.scheduler.caching._swaps._leaving["other"] = frozenset(engine.request.block_hashes[2:])
    engine.reuse(2)
    engine.reuse(3)
    engine.recall(start=2)
    engine.step()
    assert not engine.answers
    engine.scheduler.loads_ended(["other"])
    engine.step()
    assert len(engine.answers) == 1


@pytest.mark.parametrize(("before", "counted"), [(lambda engine: None, [64]), (inclusive, [])])
def test_a_failed_recall_counts_against_the_holder_only_if_it_has_withheld_blocks(before, counted):
    engine = HolderEngine(before=before)
    engine.finish()
    engine.policy.recalls_failed = (tokens := []).append
    engine.recalls.received(Missed(2, 64), None, 0)
    engine.step()
    assert tokens == counted


def test_a_request_goes_on_as_soon_as_a_lookup_finds_all_announced_blocks():
    sent, counted, tracked = [], [], HitRecord(RequestProgress(request(8 * BLOCK + 1)))
    recalls = Recalls(
        1, lambda _, message: sent.append(message), lambda how, _: counted.append(how)
    )
    requester = RecallRequester(recalls, PLAIN, CostModel())

    def waits(now_ms, blocks):
        """Follows ``Matcher.matched``. A lookup would find this many ``blocks``."""
        now, record = now_ms * SECOND_NS // 1000, tracked.lookups
        if requester.is_waiting(tracked, now):
            return "without a lookup"
        query = mock.Mock(hashes=chain(8), tokens_max=8 * BLOCK)
        record.last = record.last or Found(
            query,
            mock.Mock(),
            now,
            tokens=blocks * BLOCK,
            full_prefix=blocks * BLOCK,
            complete=True,
            holder=2 * (blocks < 6),
        )
        return requester.asks(tracked, record.last, 0, now)

    assert (waits(0, 0), waits(100, 0)) == (True, "without a lookup")
    recalls.received(Writing(2, sent[0].number, 6 * BLOCK), None, 0)
    assert (waits(200, 0), waits(210, 3), waits(211, 6)) == (
        "without a lookup",
        True,
        "without a lookup",
    )
    assert (waits(220, 6), counted, len(sent)) == (False, [Outcome.WRITTEN], 1)


def test_a_recall_of_a_hybrid_model_also_writes_the_windows_back():
    engine = HolderEngine(HYBRID)
    engine.report()
    engine.finish()
    engine.report()
    engine.recall()
    engine.step()
    assert engine.saved == [*engine.tables[0][:4], *engine.tables[1][2:4]]


@pytest.mark.parametrize("how", ["digest", "hashes", "reused", "reset"])
def test_a_recall_writes_only_blocks_that_the_engine_still_has_under_those_keys(how):
    engine = HolderEngine()
    engine.finish()
    engine.recall(digest="other" * (how == "digest"), names=[b"other"] * (how == "hashes"))
    if how == "reused":
        engine.reuse(0)
    elif how == "reset":
        engine.scheduler.forget_cached()
    engine.step()
    assert (engine.saved, engine.answers) == ([], [Outcome.NOT_HELD])


def test_recalls_pin_no_blocks_that_running_requests_need_and_end_at_their_deadline():
    engine = HolderEngine()
    engine.finish()
    engine.pool.get_num_free_blocks = lambda: 0
    for _ in range(3):
        engine.recall()
    engine.step()
    assert (engine.saved, engine.answers) == ([], [])
    engine.scheduler.time_prefills({}, SECOND_NS)
    engine.step()
    assert (engine.saved, engine.answers) == ([], [Outcome.TIMED_OUT] * 3)


def test_a_flood_of_recalls_writes_each_block_once_at_a_time():
    engine = HolderEngine()
    engine.finish()
    for _ in range(50):
        engine.recall()
    engine.step()
    assert engine.saved == [0, 1, 2, 3]


def test_a_recall_reads_no_block_before_the_step_that_computes_it():
    """vLLM lets a new request hit the blocks that its sibling computes in the same step."""
    engine = HolderEngine(before=inclusive)
    engine.finish()
    engine.report()
    first = engine.request = request(8 * BLOCK + 1, request_id="first")
    engine.admit(own=4)
    engine.request = request(9 * BLOCK + 1, request_id="sibling")
    engine.admit(own=8)
    engine.recall()
    scheduled = {"first": first.num_tokens - 4 * BLOCK, "sibling": BLOCK + 1}
    plan = engine.scheduler.plan(scheduled, engine.all_tables.get, serves_recalls=True)
    [write_back] = [save for save in plan.saves if save.is_write_back]
    assert write_back.blocks == engine.tables[0][:8]
    assert not any(save.begins_early for save in plan.saves)


def test_a_recall_of_computed_blocks_does_not_wait_for_their_requests_next_step():
    engine = HolderEngine()
    engine.recall()
    [write_back] = engine.step(1).saves
    assert (write_back.blocks, write_back.begins_early) == ([0, 1, 2, 3], True)


@pytest.mark.parametrize("layers", [PLAIN, HYBRID], ids=["full", "window"])
def test_a_preempted_request_keeps_only_the_hashes_of_its_computed_blocks(layers):
    engine = Engine(layers)
    engine.request.num_computed_tokens = 2 * BLOCK + 1
    partly_filled = engine.pool.blocks[engine.tables[0][2]]
    partly_filled.block_hash_num_tokens = 2 * BLOCK + 1
    engine.unwritten.withdraw(engine.request)
    hashed = [[b for b in table if engine.pool.blocks[b].block_hash] for table in engine.tables]
    assert hashed == [engine.tables[0][:3], *(table[:2] for table in engine.tables[1:])]


def test_a_request_that_is_aborted_before_it_has_run_saves_no_recurrent_state():
    engine = Engine(STATES, before=inclusive)
    engine.finish()
    engine.step()
    engine.report()
    engine.request = request(4 * BLOCK + 1)
    engine.admit(own=4)
    engine.scheduler._tracked["r"].saves.saved = 4  # A load covers these blocks.
    engine.finish([(1, engine.tables[1][3], 4 * BLOCK)])
    assert not engine.step().saves
