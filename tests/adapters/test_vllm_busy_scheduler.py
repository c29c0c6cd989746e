"""The connector's scheduler with a long queue, a full cache and a slow store."""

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

from p2pkv.adapters.blocks.hits import FRESH_NS, FRESH_TOKENS
from p2pkv.adapters.blocks.layer_groups import LayerGroup, LayerGroups, LayerKind
from p2pkv.adapters.blocks.lookups import LOOKUPS_MAX, TOKENS_MAX, Lookups
from p2pkv.adapters.blocks.plans import StepPlan, Transfer
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import CacheConfig
from p2pkv.adapters.cache.cost_model import LOAD_KEPT_NS, CostModel
from p2pkv.adapters.keys import BlockKeys
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.scheduler.held_blocks import HeldBlocks
from p2pkv.adapters.vllm.scheduler.hits.matching import ANNOUNCED_WAIT_S
from p2pkv.adapters.vllm.scheduler.hits.waiting import NEXT_IN_LINE
from p2pkv.adapters.vllm.scheduler.saves.in_flight import LACK_STEPS, InFlightSaves
from p2pkv.adapters.vllm.scheduler.saves.planning import RUN_BLOCKS
from p2pkv.adapters.vllm.unwritten_blocks import UnwrittenBlocks
from p2pkv.adapters.worker.worker import ConnectorWorker
from p2pkv.clock import seconds
from p2pkv.errors import DeadlineExceeded
from p2pkv.testing.waiting import wait_for

NULL = Pool.null_block.block_id


class Engine:
    """Gives blocks to requests and frees them as vLLM does, but never uses a block twice."""

    def __init__(self, pool=1000, layers=PLAIN, **roles):
        self.store, self.pool, self.layers, self.now = Store(), Pool(pool), layers, 0
        lookups = Lookups(self.store, 0.0, Tally())
        self.tables, self.unused = {}, iter(range(pool))
        roles["unwritten"] = UnwrittenBlocks(CacheManager(self.pool, layers, self.tables))
        self.scheduler = scheduling_of(lookups, Options(), self.pool, layers, **roles)

    def put(self, hashes):
        self.store.values |= dict.fromkeys(BlockKeys(FINGERPRINT, 0, 64).of(hashes), b"")

    def matched(self, asking, own=0):
        return self.scheduler.matched(asking, own * BLOCK, self.now)

    def admit(self, asking, own=0):
        loaded = self.matched(asking, own)
        self.tables[asking.request_id] = [[] for _ in self.layers.groups]
        asking.num_computed_tokens = own * BLOCK + loaded
        self.scheduler.allocated(asking, self.allocate(asking, asking.num_tokens), loaded)
        return asking

    def allocate(self, asking, tokens):
        for group, table in zip(self.layers.groups, self.tables[asking.request_id], strict=True):
            while len(table) * group.block_tokens < tokens:
                table.append(next(self.unused))
                self.pool.touch([self.pool.blocks[table[-1]]])
            skipped = group.skipped(asking.num_computed_tokens) // group.block_tokens
            self.pool.free_blocks(self.pool.blocks[b] for b in table[:skipped] if b != NULL)
            table[:skipped] = [NULL] * skipped
        return self.tables[asking.request_id]

    def free(self, asking):
        for table in self.tables.pop(asking.request_id):
            self.pool.free_blocks(self.pool.blocks[b] for b in table if b != NULL)

    def step(self, *running, preempted=()):
        for each in preempted:
            self.free(each)
            each.num_computed_tokens, each.num_preemptions = 0, each.num_preemptions + 1
        for each in running:
            self.allocate(each, each.num_tokens)
        scheduled = {r.request_id: r.num_tokens - r.num_computed_tokens for r in running}
        names = [each.request_id for each in preempted]
        plan = self.scheduler.plan(scheduled, self.tables.get, None, names)
        for each in running:
            each.num_computed_tokens, each.num_tokens = each.num_tokens, each.num_tokens + 1
            seed = each.block_hashes[0][0]
            each.block_hashes = chain(each.num_tokens // self.layers.hash_tokens, seed)
        return plan

    def report(self, saves, **how):
        self.scheduler.transfers_ended((), {save.job: 1 for save in saves}, **how)
        return saves

    def generate(self, steps, *running):
        return [save for _ in range(steps) for save in self.report(self.step(*running).saves)]

    def end(self, asking):
        self.scheduler.finishing(asking, self.allocate(asking, 0))
        self.scheduler.finished(asking)
        self.free(asking)


def prompt(blocks, seed=0, name=None, **changes):
    asking = request(blocks * BLOCK + 1, request_id=str(name or seed), **changes)
    asking.block_hashes = chain(blocks, seed)
    return asking


def sizes(saves):
    return [len(save.blocks) for save in saves]


# -- lookups


@pytest.mark.parametrize(("pool", "asked"), [(25, 3), (10_000, LOOKUPS_MAX)])
def test_a_step_looks_up_no_more_requests_than_the_engine_could_admit(pool, asked):
    engine, queue = Engine(pool), [prompt(10, seed) for seed in range(200)]
    engine.store.late = []
    for _ in range(3):
        assert set(map(engine.matched, queue)) == {None}
        assert engine.matched(prompt(10, name="has all"), own=10) == 0
        engine.step()
    assert engine.store.asked == asked + 1


def test_blocks_that_only_the_engine_has_count_as_hits():
    engine = Engine()
    engine.admit(prompt(10), own=7)
    assert engine.store.counted == [True] * 7 + [False] * 3


def test_a_burst_of_arrivals_is_looked_up_over_several_steps():
    engine, asked = Engine(), []
    for seed in range(2 * LOOKUPS_MAX + 5):
        engine.scheduler.queued(prompt(10, seed))
    for _ in range(4):
        engine.step()
        asked.append(engine.store.asked)
    assert asked == [LOOKUPS_MAX, 2 * LOOKUPS_MAX, *[2 * LOOKUPS_MAX + 5] * 2]


def test_requests_that_wait_for_a_load_are_not_looked_up_and_hold_up_nobody():
    engine = Engine()
    engine.put(chain(40))
    engine.admit(prompt(40))
    assert {engine.matched(prompt(40, name=f"twin{n}")) for n in range(200)} == {None}
    assert engine.store.asked == 1
    assert engine.matched(prompt(40, seed=1)) == 0
    assert engine.matched(prompt(2, name="only the system prompt")) == 2 * BLOCK


@pytest.mark.parametrize("was_down", [False, True])
def test_the_head_of_the_queue_keeps_its_place_while_its_lookup_is_refreshed(was_down):
    engine, head = Engine(), prompt(10)
    engine.store.down = was_down
    assert engine.matched(head) == 0
    engine.put(chain(10))
    engine.store.down, engine.store.late = False, []
    engine.now += FRESH_NS
    for _ in range(3):
        assert engine.matched(head) == 0
        engine.step()
    (renewal,) = engine.store.late
    renewal()
    assert engine.matched(head) == 10 * BLOCK
    engine.admit(head)
    assert engine.store.counted == [True] * 10


def test_a_request_waits_only_once_for_the_refresh_of_a_stale_lookup():
    engine, asking = Engine(), prompt(10)
    engine.scheduler.queued(asking)
    engine.step()
    engine.put(chain(10))
    engine.store.late, engine.now = [], 2 * FRESH_NS
    assert engine.matched(asking) is None
    engine.store.late.pop()()
    engine.now += 100 * FRESH_NS
    for _ in range(3):
        assert engine.matched(asking) == 10 * BLOCK
        engine.step()
    assert len(engine.store.late) == 1, "it has one lookup at a time"


@pytest.mark.parametrize(
    ("compute_s", "stored", "tokens"), [(0.01, 0, 0), (0.01, 5, None), (0.1, 0, None)]
)
def test_a_short_prompt_that_has_missed_waits_for_no_second_lookup(compute_s, stored, tokens):
    engine, asking = Engine(), prompt(10)
    for _ in range(3):
        engine.scheduler.pace.computed(10, compute_s)
    engine.put(chain(stored))
    engine.scheduler.queued(asking, lookups=engine.scheduler.arriving(asking, 0, 0))
    engine.store.late, engine.now = [], 2 * FRESH_NS
    assert engine.matched(asking) == tokens


@pytest.mark.parametrize(("late", "asked"), [(None, 200), ([], LOOKUPS_MAX)])
def test_all_arrivals_of_a_step_are_looked_up_while_the_threads_keep_up(late, asked):
    engine = Engine()
    engine.store.late = late
    for seed in range(200):
        engine.scheduler.arriving(prompt(10, seed), 0, 0)
    assert engine.store.asked == asked


@pytest.mark.parametrize(("ahead", "tokens"), [(LOOKUPS_MAX - 1, 10 * BLOCK), (LOOKUPS_MAX, None)])
def test_a_lookup_begins_on_arrival_if_the_queue_is_short(ahead, tokens):
    engine, asking = Engine(), prompt(10, seed=99)
    for seed in range(ahead):
        engine.scheduler.queued(prompt(10, seed))
    engine.put(asking.block_hashes)
    lookups = engine.scheduler.arriving(asking, 0, 0)
    engine.store.late = []
    engine.scheduler.queued(asking, lookups=lookups)
    assert engine.matched(asking) == tokens


@pytest.mark.parametrize("change", ["weights", "tokens", "evicted", "computed"])
def test_a_lookup_started_on_arrival_is_repeated_if_it_is_invalidated(change):
    engine, asking = Engine(), prompt(10)
    engine.put(chain(6))
    engine.scheduler.queued(asking, lookups=(lookups := engine.scheduler.arriving(asking, 8, 0)))
    if change == "weights":  # They changed while the request was on its way to the scheduler.
        in_flight = lookups.in_flight
        engine.scheduler.move_to(replace(FINGERPRINT, model="other"))
        lookups.in_flight = in_flight
    elif change == "tokens":
        asking.block_hashes = chain(10, seed=1)
    engine.store.late = []
    assert engine.matched(asking, own={"evicted": 1, "computed": 7}.get(change, 2)) is None


def test_concurrent_lookups_are_limited_by_their_total_tokens():
    engine = Engine(pool=10 * TOKENS_MAX)
    queue = [prompt(1, seed) for seed in range(5)]
    for each in queue:
        each.block_hashes *= TOKENS_MAX // BLOCK // 2
        each.num_tokens = TOKENS_MAX // 2 + 1
    engine.store.late = []
    assert set(map(engine.matched, queue)) == {None}
    assert engine.store.asked == 2


@pytest.mark.parametrize(("tokens", "asked"), [(FRESH_TOKENS, 2), (2 * FRESH_TOKENS, 1)])
def test_a_long_prompt_is_looked_up_less_often(tokens, asked):
    engine, asking = Engine(), prompt(1)
    asking.block_hashes, asking.num_tokens = asking.block_hashes * (tokens // BLOCK), tokens + 1
    for engine.now in (0, FRESH_NS):
        assert engine.matched(asking) == 0
        engine.step()
    assert engine.store.asked == asked


def test_a_waiting_request_is_not_postponed_again_after_its_lookup_has_finished():
    engine, head = Engine(), prompt(10)
    engine.store.late = []
    assert engine.matched(head) is None
    for _ in range(10):
        while engine.store.late:
            engine.store.late.pop()()
        engine.now += FRESH_NS // 2
        engine.scheduler.time_prefills({}, engine.now)
        engine.step()
    assert engine.matched(head) == 0


def test_lookups_of_the_next_requests_are_refreshed_when_the_queue_advances():
    engine, queue = Engine(), [prompt(10, seed) for seed in range(20)]
    for each in queue:
        engine.scheduler.queued(each)
    engine.generate(3)
    engine.put(chain(10, seed=1))
    engine.now += 10 * FRESH_NS
    engine.admit(queue[0])
    engine.step()
    assert engine.store.asked == len(queue) + 1 + NEXT_IN_LINE
    engine.store.late = []
    assert [engine.matched(queue[at]) for at in (1, NEXT_IN_LINE + 1)] == [10 * BLOCK, None]


@pytest.mark.parametrize(("is_ahead", "tokens"), [(True, 10 * BLOCK), (False, 0)])
def test_a_lookup_that_times_out_is_repeated_only_if_it_has_ended_before_its_turn(is_ahead, tokens):
    engine, asking, outcomes = Engine(), prompt(10), [True, DeadlineExceeded()]
    engine.store.present = lambda keys, **_: [outcomes.pop()] * len(keys)
    engine.scheduler.queued(asking)
    engine.generate(is_ahead)
    assert [engine.matched(asking), engine.matched(asking)] == [tokens] * 2


# -- loading or computing


def test_a_loads_timeout_is_the_compute_time_of_it_and_all_earlier_loads():
    engine = Engine(recomputes=True)
    for seed in range(3):
        engine.scheduler.pace.computed(10, 1.0)
        engine.put(chain(10, seed))
    for seed in range(3):
        engine.admit(prompt(10, seed))
    assert [round(load.within_s) for load in engine.step().loads] == [1, 2, 3]


def test_a_short_loads_timeout_allows_for_a_tcp_retransmission():
    engine = Engine(recomputes=True)
    for _ in range(3):
        engine.scheduler.pace.computed(10, 0.001)
    engine.put(chain(10))
    engine.admit(prompt(10))
    assert engine.step().loads[0].within_s > 0.2


def test_prefills_of_a_few_thousand_tokens_give_a_time_estimate_for_long_hits():
    engine = Engine()
    engine.scheduler.pace.computed(4000 / BLOCK, 30)  # The first may compile kernels.
    assert engine.scheduler.prefills.token_s(100_000) is None
    engine.scheduler.pace.computed(4000 / BLOCK, 0.4)
    assert engine.scheduler.prefills.token_s(100_000) == pytest.approx(1e-4)


@pytest.mark.parametrize("overlap", [0, 1])
def test_the_prefill_estimate_stays_accurate_when_short_and_long_prompts_share_steps(overlap):
    engine, steps = Engine(), []
    queue = [request(9, request_id=str(n)) for n in range(20)]
    for each, tokens in zip(queue, [100_000, 1500, 1500, 1500] * 5, strict=True):
        engine.admit(each).num_tokens = tokens
    while queue:
        scheduled = {}
        for each in queue:
            left = each.num_tokens - each.num_computed_tokens
            if tokens := min(left, 8192 - sum(scheduled.values())):
                scheduled[each.request_id] = tokens
        engine.scheduler.time_prefills(scheduled, engine.now)
        for each in queue:
            each.num_computed_tokens += scheduled.get(each.request_id, 0)
        ending = [each for each in queue if each.num_computed_tokens == each.num_tokens]
        del queue[: len(ending)]
        steps.append((sum(scheduled.values()), ending))
        if len(steps) > overlap:
            tokens, ended = steps.pop(0)
            engine.now += tokens * 70_000
            for each in ended:
                each.num_tokens += 1
    assert engine.scheduler.prefills.token_s(100_000) == pytest.approx(70e-6, rel=0.25)


@pytest.mark.parametrize(("seconds", "pays"), [(3.0, False), (0.5, True)])
def test_one_new_load_decides_whether_a_slow_link_is_still_slow(seconds, pays):
    pace = CostModel()
    for _ in range(3):
        pace.computed(100, 1.0)
        pace.loaded(100, 100, 3.0, 0)
    assert [pace.pays(100, now) for now in (0, LOAD_KEPT_NS)] == [False, True]
    pace.loaded(100, 100, seconds, LOAD_KEPT_NS)
    assert pace.pays(100, LOAD_KEPT_NS) == pays


def test_short_prefills_after_hits_do_not_inflate_the_compute_estimate():
    pace = CostModel()
    for blocks in [*[4] * 20, 500, *[4] * 100]:
        pace.computed(blocks, 0.025 + blocks * 0.001)
    assert pace.budget_s(500) == pytest.approx(0.545)
    for _ in range(3):
        pace.computed(100, 1.0)
    assert pace.measured_s == 0.01, "no step explains that, so the engine has become slower"


@pytest.mark.parametrize("short_prefills", [0, 1, 5])
def test_an_engine_that_has_not_seen_computing_to_be_faster_loads_its_hits(short_prefills):
    engine, asking = Engine(), prompt(100)
    engine.put(chain(100))
    for _ in range(3):
        engine.scheduler.pace.loaded(100, 100, 2.0, 0)
    for _ in range(short_prefills):
        engine.scheduler.pace.computed(2, 0.2)
    assert engine.matched(asking) == 100 * BLOCK
    for _ in range(3):
        engine.scheduler.pace.computed(100, 1.0)
    assert engine.matched(asking) == 0


# -- answers


def test_output_is_saved_in_runs_and_when_the_request_ends():
    engine = Engine()
    asking = engine.admit(prompt(3))
    saves = engine.generate((2 * RUN_BLOCKS + 5) * BLOCK, asking)
    engine.end(asking)
    saves += engine.generate(1)
    assert sizes(saves) == [3, RUN_BLOCKS, RUN_BLOCKS, 5]
    assert [save.begins_early for save in saves] == [False, False, False, True]
    assert [h for save in saves for run in save.runs for h in run.hashes] == asking.block_hashes
    assert not any(engine.pool.held)


@pytest.mark.parametrize("ends", [True, False])
def test_a_turn_that_loads_waits_briefly_for_the_save_of_its_last_answer(ends):
    engine = Engine()
    earlier = engine.admit(prompt(3))
    engine.generate(5 * BLOCK, earlier)
    engine.put(chain(3))
    engine.end(earlier)
    saves, following = engine.step().saves, prompt(10, name="next")
    assert engine.matched(following) is None
    if ends:
        engine.put(chain(8))
        engine.report(saves)
    engine.now += 1 if ends else seconds(ANNOUNCED_WAIT_S)
    engine.step()
    assert engine.matched(following) == (8 if ends else 3) * BLOCK


def test_a_preempted_request_waits_for_the_save_of_its_last_blocks():
    engine = Engine()
    asking = engine.admit(prompt(3))
    engine.generate(1, asking)
    saves = [save for _ in range(RUN_BLOCKS * BLOCK) for save in engine.step(asking).saves]
    assert sizes(saves) == [RUN_BLOCKS]
    engine.step(preempted=[asking])
    engine.put(chain(3))
    assert engine.matched(asking) is None
    engine.put(chain(3 + RUN_BLOCKS))
    engine.report(saves)
    engine.now += 1
    assert engine.matched(asking) == (3 + RUN_BLOCKS) * BLOCK


def test_output_that_will_reach_max_tokens_is_saved_before_the_request_ends():
    engine = Engine()
    asking = engine.admit(prompt(3, max_tokens=5 * BLOCK + 2))
    assert sizes(engine.generate(asking.max_tokens, asking)) == [3, 5]
    engine.end(asking)
    assert engine.generate(1) == []


def test_a_preempted_request_that_still_has_its_blocks_leaves_no_gap():
    engine = Engine()
    asking = engine.admit(prompt(3))
    engine.generate(5 * BLOCK, asking)
    engine.step(preempted=[asking])
    engine.generate(BLOCK, engine.admit(asking, own=8))
    engine.end(asking)
    assert [save.runs[0].hashes for save in engine.generate(1)] == [chain(9)[3:]]


def test_a_request_that_is_aborted_while_it_loads_saves_nothing():
    engine = Engine()
    engine.put(chain(10))
    del engine.store.values[next(iter(engine.store.values))]
    engine.end(engine.admit(prompt(10), own=2))
    assert engine.generate(1) == []


def test_a_preempted_request_does_not_save_the_blocks_of_its_deferred_load():
    engine = Engine()
    asking = engine.admit(prompt(3))
    engine.generate(5 * BLOCK, asking)
    engine.step(preempted=[asking])
    engine.matched(asking)
    asking.num_computed_tokens = 8 * BLOCK
    engine.scheduler.finishing(asking, [range(100, 108)])
    assert engine.generate(1) == []


def windowed(block_tokens, retention=0):
    window = LayerGroup(1, LayerKind.LOCAL, block_tokens, lambda end: max(0, end - 4 * BLOCK + 1))
    engine = Engine(layers=LayerGroups([FULL, window], block_tokens, BLOCK, retention=retention))
    asking = prompt(2)
    asking.block_hashes = chain(asking.num_tokens // block_tokens)
    return engine, engine.admit(asking)


def window_names(saves):
    return [h for save in saves for run in save.runs if run.group == 1 for h in run.hashes]


@pytest.mark.parametrize("block_tokens", [BLOCK, BLOCK // 2])
@pytest.mark.parametrize("beyond", range(BLOCK))
def test_the_last_window_is_saved_wherever_in_a_block_the_output_ends(block_tokens, beyond):
    engine, asking = windowed(block_tokens)
    assert len(engine.generate(10 * BLOCK + beyond, asking)) == 1
    engine.end(asking)
    each = BLOCK // block_tokens
    assert window_names(engine.generate(1)) == chain(12 * each)[8 * each :]
    assert not any(engine.pool.held)


def test_windows_that_are_all_kept_are_saved_before_vllm_frees_them():
    engine, asking = windowed(BLOCK, retention=None)
    saves = engine.generate(30 * BLOCK, asking)
    engine.end(asking)
    assert window_names(saves + engine.generate(1)) == chain(32)
    assert len(saves) <= 11


@pytest.mark.parametrize("event", ["preemption", "reset"])
def test_a_preemption_or_reset_releases_the_held_blocks_of_a_window(event):
    engine, asking = windowed(BLOCK)
    engine.generate(10 * BLOCK, asking)
    assert engine.scheduler.holds_blocks
    assert not engine.scheduler.busy
    if event == "reset":
        engine.scheduler.release_blocks()
        engine.free(asking)
    else:
        engine.step(preempted=[asking])
    assert not any(engine.pool.held)


# -- slow saves


def with_slow_saves(*, lacks_blocks=True, is_behind=True, **roles):
    """Five requests have ended, whose saves hold 15 blocks each. Slow saves may hold 40."""
    engine = Engine(**roles)
    running = [engine.admit(prompt(15, seed)) for seed in range(5)]
    saves = engine.step(*running).saves
    for each in running:
        engine.end(each)
    engine.report([], is_behind=is_behind)
    if lacks_blocks:
        engine.matched(prompt(200, seed=9))
    return engine, saves, engine.step().cancelled


def test_slow_saves_are_cancelled_or_truncated_when_requests_lack_blocks():
    engine, saves, cancelled = with_slow_saves()
    assert cancelled == [save.job for save in saves[2:]]
    engine.report(saves[2:], unsaved=cancelled)
    asking = engine.admit(prompt(100, seed=7))
    assert [save.runs[0].hashes for save in engine.step(asking).saves] == [chain(10, 7)]
    engine.end(asking)
    assert (engine.step().saves, engine.scheduler.take_skipped()[1]) == ([], {"too_slow": 90})


def test_write_backs_neither_use_nor_obey_the_limit_of_slow_saves():
    saving = InFlightSaves(HeldBlocks(Pool(1000), 1, 0.25))
    saving.hold_for_write_back(list(range(200)))
    saving.ended({}, is_behind=True)
    saving.begin_step(lacks_blocks=True)
    assert (saving.room, saving.of_step()) == (40, ([], []))


@pytest.mark.parametrize(
    "case", [{"lacks_blocks": False}, {"is_behind": False}, {"hands_over": True}], ids=str
)
def test_saves_are_not_throttled_with_free_blocks_without_a_backlog_or_on_a_producer(case):
    engine, _, cancelled = with_slow_saves(**case)
    assert cancelled == []
    assert sizes(engine.step(engine.admit(prompt(100, seed=7))).saves) == [100]


@pytest.mark.parametrize(("calm_steps", "expected"), [(0, [70, 140, 40]), (LACK_STEPS, [250])])
def test_save_throttling_ends_once_saves_keep_up_or_the_engine_has_free_blocks(
    calm_steps, expected
):
    engine, saves, cancelled = with_slow_saves()
    engine.report(saves, unsaved=cancelled)
    engine.generate(calm_steps)
    assert sizes(engine.generate(3, engine.admit(prompt(250, seed=7)))) == expected


def test_save_throttling_ends_when_the_engine_becomes_idle():
    engine, saves, cancelled = with_slow_saves()
    engine.scheduler.finished(prompt(200, seed=9))
    engine.report(saves, unsaved=cancelled, is_behind=True)
    assert sizes(engine.step(engine.admit(prompt(250, seed=7))).saves) == [250]


def test_a_failed_save_cancels_the_later_saves_of_its_request():
    engine = Engine()
    asking = engine.admit(prompt(3))
    first, second = (s for _ in range(RUN_BLOCKS * BLOCK) for s in engine.step(asking).saves)
    engine.report([first], unsaved=[first.job])
    assert engine.step(asking).cancelled == [second.job]
    assert engine.generate(2 * RUN_BLOCKS * BLOCK, asking) == []


def test_a_worker_reports_its_backlog_and_ends_cancelled_saves_after_the_batches_in_flight():
    store, memory = Store(), Memory({block: bytes(8) for block in range(4)})
    store.config = CacheConfig(threads=1, load_batches=1, transfer_timeout_s=0.001)
    worker = ConnectorWorker(store, memory, 0, Options(staging_bytes=1), Tally())
    saves = [Transfer(job, "r", runs_of(chain(4, job), range(4), 0, 4, 64)) for job in (1, 2)]
    waiting, wait = [], store._wait
    store._wait = lambda: (waiting.append(True), wait())
    in_flight = worker._save_buffers.count
    assert in_flight < len(memory.blocks)
    with store.slow:
        worker.start_saves(StepPlan(FINGERPRINT, [], saves))
        wait_for(lambda: len(waiting) == in_flight, "each buffer's put waits")
        assert wait_for(worker.take_saved, "a report").is_behind
        worker.start_saves(StepPlan(FINGERPRINT, [], [], cancelled=[1, 2]))
        assert worker.take_saved().counts == {2: 1}
    assert worker.flush(60)
    done = worker.take_saved()
    assert (done.counts, done.failed, len(store.values)) == ({1: 1}, {1}, in_flight)
    assert worker.take_saved() is None


@pytest.mark.parametrize(
    ("seeds", "nan_block", "puts", "failed"),
    [
        ([1, 2, 3], None, [6], set()),
        ([1, 2, 1], None, [4, 2], set()),
        ([1, 2, 3], 3, [2, 1, 2], {1}),
    ],
    ids=["plain", "equal prompts", "a NaN"],
)
def test_the_small_saves_of_a_step_share_a_put(seeds, nan_block, puts, failed):
    store, memory = Store(), Memory({block: bytes([block]) * 8 for block in range(6)})
    store.config = CacheConfig(threads=1, load_batches=1, transfer_timeout_s=FOREVER_S)
    check = SimpleNamespace(leading=lambda blocks, _: [*blocks, nan_block].index(nan_block))
    worker = ConnectorWorker(store, memory, 0, Options(staging_bytes=4096), Tally(), check=check)
    saves = [
        Transfer(job, str(job), runs_of(chain(2, seed), [2 * job, 2 * job + 1], 0, 2, 64))
        for job, seed in enumerate(seeds)
    ]
    for step in (saves[:1], saves):  # The first shows that the store is fast.
        with mock.patch.object(store, "store", wraps=store.store) as put:
            worker.start_saves(StepPlan(FINGERPRINT, [], step))
            assert worker.flush(60)
        done = worker.take_saved()
    assert [len(call.args[0]) for call in put.call_args_list] == puts
    assert (done.counts, done.failed) == ({0: 1, 1: 1, 2: 1}, failed)
    last = BlockKeys(FINGERPRINT, 0, 64).of(chain(2, seeds[2]))
    assert [store.values[key][0] for key in last] == [4, 5]
