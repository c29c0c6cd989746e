"""Each block that is found and not loaded, or computed and not saved, is counted once."""

import re
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from test_vllm_busy_scheduler import Engine, prompt
from test_vllm_write_backs import HYBRID
from untimed import FOREVER_S
from vllmside import BLOCK, FINGERPRINT, Memory, Pool, Store, chain, runs_of, scheduling_of

from p2pkv.adapters.blocks.disk_hits import prefetch_hit
from p2pkv.adapters.blocks.hits import Found, LookupQuery
from p2pkv.adapters.blocks.lookups import Lookups
from p2pkv.adapters.blocks.plans import StepPlan, Transfer
from p2pkv.adapters.blocks.prompt_accounts import HitAttempt, PromptAccounts
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.keys import BlockKeys
from p2pkv.adapters.reasons import NotLoaded, NotSaved
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.worker.worker import ConnectorWorker
from p2pkv.errors import OutOfMemory

KEYS = BlockKeys(FINGERPRINT, 0, 64).of(chain(4))


def reasons_in(tally):
    return {name.partition(":")[2]: n for name, n in tally.take().items() if ":" in name}


def test_the_manual_explains_every_reason():
    page = (Path(__file__).parents[2] / "docs" / "metrics.md").read_text()
    rows = re.findall(r"^\| (`.+`) \| (loads|saves|both) \|", page, re.MULTILINE)
    for reasons, other in ((NotLoaded, "saves"), (NotSaved, "loads")):
        named = {name for names, of in rows if of != other for name in re.findall(r"\w+", names)}
        assert named == set(reasons)


@pytest.mark.parametrize(
    ("reason", "blocks"),
    [
        ("gone", 3),
        ("wrong_size", 3),
        ("node_failed", 4),
        ("late", 4),
        ("queue_full", 4),
        ("error", 4),
    ],
)
def test_a_failed_load_has_one_reason(reason, blocks):
    store, memory, tally = Store(), Memory({}), Tally()
    store.values = dict.fromkeys(KEYS, bytes(8))
    store.values[KEYS[1]] = {"gone": None, "wrong_size": b"short"}.get(reason, bytes(8))
    store.down, memory.broken = reason == "node_failed", reason == "error"
    if reason == "queue_full":
        store.load_pool.close(0)
    worker = ConnectorWorker(store, memory, 0, Options(staging_bytes=4096), tally)
    runs = runs_of(chain(4), range(4), 0, 4, 64)
    worker.start_loads(
        StepPlan(FINGERPRINT, [Transfer(1, "r", runs, 1e-9 * (reason == "late"))], [])
    )
    assert worker.settle(FOREVER_S)
    assert reasons_in(tally) == {reason: blocks}


@pytest.mark.parametrize("reason", ["nonfinite", "node_failed", "refused", "queue_full", "error"])
def test_a_failed_save_has_one_reason(reason):
    store, memory, tally = Store(), Memory(dict.fromkeys(range(4), bytes(8))), Tally()
    store.down, memory.broken = reason == "node_failed", reason == "error"
    if reason == "queue_full":
        store.store_pool.close(0)
    elif reason == "refused":
        store.store = lambda keys, *_, **__: [OutOfMemory()] * len(keys)
    check = SimpleNamespace(leading=lambda blocks, _: 1 if reason == "nonfinite" else len(blocks))
    worker = ConnectorWorker(store, memory, 0, Options(staging_bytes=4096), tally, check=check)
    save = Transfer(1, "r", runs_of(chain(4), range(4), 0, 4, 64))
    worker.start_saves(StepPlan(FINGERPRINT, [], [save]))
    assert worker.settle(FOREVER_S)
    assert reasons_in(tally) == {reason: 3 if reason == "nonfinite" else 4}


def test_a_hit_below_load_blocks_min_is_counted_once_as_too_short():
    lookups, asking = Lookups(Store(KEYS), 0.0, Tally()), prompt(10)
    scheduler = scheduling_of(lookups, Options(load_blocks_min=5), Pool(20))
    assert [scheduler.matched(asking, 0, 0) for _ in range(3)] == [0] * 3
    scheduler.allocated(asking, [range(11)], 0)
    assert scheduler.take_skipped() == ({"too_short": 4}, {})


@pytest.mark.parametrize(
    ("reason", "blocks"),
    [("not_wanted", 9), ("not_shareable", 12), ("own_node_away", 12), ("after_gap", 2), (None, 0)],
)
def test_blocks_that_get_no_save_are_counted_when_their_request_ends(reason, blocks):
    engine = Engine()
    limit = {"max_offload_tokens": 3 * BLOCK} if reason == "not_wanted" else None
    mixed = [True] if reason == "not_shareable" else None
    asking = engine.admit(prompt(10, kv_transfer_params=limit, prompt_is_token_ids=mixed))
    engine.scheduler._tracked["0"].saves.waits_for_own_node = reason == "own_node_away"
    saves = engine.step(asking).saves
    engine.report(saves, unsaved=[save.job for save in saves if reason == "after_gap"])
    engine.generate(2 * BLOCK, asking)
    engine.end(asking)
    assert engine.scheduler.take_skipped() == ({}, {reason: blocks} if reason else {})


def test_blocks_in_the_gpu_are_not_called_new_where_a_prompt_leaves_an_earlier_one():
    accounts = PromptAccounts(HYBRID, counter := mock.Mock(), mock.Mock())
    accounts.history.add(chain(12), 0, 12)
    blocks = mock.Mock(errors=dict, foreign_tokens=lambda _: 0)
    found = Found(mock.Mock(), blocks, 0, tokens=2 * BLOCK, complete=True)
    tokens = {"prompt": 8 * BLOCK + 1, "own": 2 * BLOCK, "cached": 2 * BLOCK}
    branch = chain(5) + chain(3, seed=1)
    accounts.started("r", branch, HitAttempt(found), 0, **tokens, in_gpu=lambda _: 5 * BLOCK)
    assert counter.count.call_args.args[2] == {
        "no_checkpoint": 3 * BLOCK,
        "never_seen": 3 * BLOCK + 1,
    }


def test_blocks_that_stay_on_disk_for_lack_of_a_checkpoint_are_not_called_evicted():
    accounts = PromptAccounts(HYBRID, counter := mock.Mock(), mock.Mock())
    accounts.history.add(chain(16), 0, 16)
    there = [[True] * 16, [False] * 16]
    blocks = mock.Mock(errors=dict, foreign_tokens=lambda _: 0)
    blocks.in_memory.return_value = [[False] * 16] * 2
    keys = SimpleNamespace(layers=HYBRID)
    query = LookupQuery("r", keys, chain(16), 16 * BLOCK, 0, None, None, 0, 0, False)
    found = Found(query, blocks, 0, complete=True)
    found.measure(prefetch_hit(mock.Mock(), found, there))
    tokens = {"prompt": 16 * BLOCK + 1, "own": 0, "cached": 0}
    accounts.started("r", chain(16), HitAttempt(found), 0, **tokens, in_gpu=lambda start: start)
    assert counter.count.call_args.args[2] == {"no_checkpoint": 16 * BLOCK, "last_block": 1}


@pytest.mark.parametrize(("has_disk", "reason"), [(False, "no_checkpoint"), (True, "not_searched")])
def test_a_checkpoint_is_not_called_missing_if_a_disk_was_not_searched(has_disk, reason):
    accounts = PromptAccounts(HYBRID, counter := mock.Mock(), mock.Mock(has_disk=has_disk))
    blocks, query = mock.Mock(errors=dict, foreign_tokens=lambda _: 0), mock.Mock()
    query.tokens_max = 4 * BLOCK
    found = Found(query, blocks, 0, full_prefix=4 * BLOCK, is_local=True, complete=True)
    tokens = {"prompt": 4 * BLOCK + 1, "own": 0, "cached": 0}
    accounts.started("r", chain(4), HitAttempt(found), 0, **tokens, in_gpu=lambda start: start)
    assert counter.count.call_args.args[2] == {reason: 4 * BLOCK, "last_block": 1}
