"""The store of the benchmarks' arm ``fair``, which needs no engine."""

import json
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent.parent / "benchmarks"))

from lib.contest.busy import rivals
from lib.contest.busy.workloads import BLOCK_TOKENS, TOKEN_BYTES, WORKLOADS
from lib.contest.fair_store import Change, FairStore, open_store


def blocks(letters):
    return [letter.encode() for letter in letters]


def cached(letters):
    return [Change(block, is_cached=True) for block in blocks(letters)]


def evicted(letters):
    return [Change(block, is_cached=False) for block in blocks(letters)]


def found(store, letters="abcdef"):
    return "".join(letter for letter in letters if store.find(blocks(letter)))


def test_cached_blocks_take_no_room_and_the_first_evicted_block_is_lost_first():
    store = FairStore(2)
    store.update("one", cached("abcde") + evicted("ed"))
    assert store.find(blocks("abcde")) == 5
    store.update("one", evicted("c"))
    assert found(store) == "abcd"
    assert store.find(blocks("aeb")) == 1


def test_a_load_into_a_full_cache_swaps_blocks_and_loses_none():
    store = FairStore(2)
    store.update("one", cached("abcd") + evicted("ba"))
    store.update("one", evicted("dc") + cached("ab"))
    assert found(store) == "abcd"


def test_a_touch_protects_a_prompt_and_most_of_all_its_start():
    store = FairStore(3)
    store.update("one", cached("abcdef") + evicted("abc"))
    store.touch(blocks("ab"))
    store.update("one", evicted("de"))
    assert found(store) == "adef"


def test_an_engine_takes_over_anothers_blocks_whose_copies_are_then_redundant():
    store = FairStore(1)
    store.update("one", cached("abc") + evicted("c"))
    assert store.update("two", cached("ab")) == []
    assert store.update("one", []) == blocks("ab")
    assert store.update("one", evicted("ba")) == []
    assert found(store) == "abc"
    store.update("two", evicted("ba"))
    assert found(store) == "a"


def test_a_conversation_that_returns_to_its_copies_makes_the_others_redundant():
    store = FairStore(0)
    store.update("one", cached("a"))
    store.update("two", cached("a"))
    assert store.update("one", cached("a")) == []
    assert store.update("two", []) == blocks("a")


@pytest.mark.processes
@pytest.mark.parametrize(("workload", "is_shared"), [("turns", True), ("turns_queued", False)])
def test_the_engines_of_a_run_share_one_store_with_all_the_memory(workload, is_shared, tmp_path):
    setup = WORKLOADS[workload].setup
    with ExitStack() as stack:
        rival = rivals.start(stack, "fair", setup, tmp_path)
        options = json.loads(json.dumps(rival.connection().options))
        assert options["blocks"] * BLOCK_TOKENS * TOKEN_BYTES == setup.memory_bytes
        open_store(options).update("one", cached("a"))
        assert found(open_store(options)) == "a" * is_shared
