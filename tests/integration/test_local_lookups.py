"""Lookups that read the local node's shared index. A host is a label here."""

from __future__ import annotations

import mmap
import os
import struct
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
from clusters import Cluster
from cold_values import MIB, blocks_in_memory, leave_on_disk, nodes_with_disks
from keyside import NEW, key_file
from untimed import FOREVER_S
from vllmside import FINGERPRINT, Request

from p2pkv import clock
from p2pkv.adapters.blocks.layer_groups import LayerGroup, LayerGroups, LayerKind
from p2pkv.adapters.blocks.lookups import LOOKUPS_MAX, Lookups
from p2pkv.adapters.blocks.sequence_keys import SequenceKeys
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.exclusive.policy import StoreState
from p2pkv.adapters.keys import ENTRY_PREFIX, BlockKeys
from p2pkv.adapters.nodes.node_choice import NodeChoice
from p2pkv.adapters.placement.placer import Placer
from p2pkv.adapters.placement.remote_search import EMPTY_SEARCHES, SHORT_TOKENS
from p2pkv.adapters.sglang.counters import SGLangCounters
from p2pkv.adapters.sglang.locator import PageLocator
from p2pkv.adapters.sglang.lookups import PageLookups
from p2pkv.adapters.sglang.options import BATCH_PAGES
from p2pkv.adapters.sglang.pools import KeyedPool, PoolView
from p2pkv.adapters.vllm.identity.block_names import BlockNames
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.scheduler.hits.matching import BLOCKS_PARAM, Matcher
from p2pkv.adapters.vllm.scheduler.hits.record import HitRecord
from p2pkv.adapters.vllm.scheduler.tracking import RequestProgress, SchedulerContext
from p2pkv.testing.waiting import wait_for

BLOCK, RUN, WINDOW = 16, 4, 5
FULL = LayerGroup(0, LayerKind.FULL, BLOCK)
MODELS = {
    "plain": [FULL],
    "windows": [FULL, LayerGroup(1, LayerKind.LOCAL, BLOCK, lambda n: max(0, n - WINDOW * BLOCK))],
    "recurrent": [FULL, LayerGroup(1, LayerKind.RECURRENT, BLOCK, lambda n: n - 1)],
}
TIMEOUTS = dict.fromkeys(("lookup_timeout_s", "transfer_timeout_s", "probe_timeout_s"), 30.0)


def prompt(blocks):
    return [os.urandom(32) for _ in range(blocks)]


class Engine:
    """The lookups of vLLM's connector, with eight shards."""

    def __init__(self, cache, model, run):
        self.cache, self.tally = cache, Tally()
        self.layers = LayerGroups(MODELS[model], BLOCK)
        self.keys = SequenceKeys(FINGERPRINT, self.layers, [range(8)] * 2, run)
        self.placer = Placer(cache, by_host=True, repairs=True)
        self.lookups = Lookups(cache, 0.0, self.tally, self.placer)
        parts = Options.read({}), self.layers, BlockNames(BLOCK), cache.pace, self.lookups
        self.matcher = Matcher(SchedulerContext(*parts, None, self.keys), None, None, None)

    def begin(self, names, own=0, hinted=0, **fields):
        """Returns the lookup of a request that has just arrived."""
        tokens = len(names) * BLOCK + 1
        tracked = HitRecord(
            RequestProgress(Request(os.urandom(8).hex(), tokens, block_hashes=names, **fields))
        )
        tracked.hinted_tokens = hinted * BLOCK
        self.matcher.look_ahead(tracked, clock.monotonic(), own * BLOCK, is_due=True)
        return tracked.lookups.in_flight

    def find(self, names, own=0, **fields):
        found = self.begin(names, own, **fields)
        self.settle()
        self.lookups.end_step()
        return found

    def hit(self, names, own=0, **fields):
        """Returns the blocks of the hit, and whether the lookup has ended at the index."""
        found = self.find(names, own, **fields)
        assert found.complete
        return found.tokens // BLOCK, found.is_local

    def save(self, names):
        """Saves what a hit at the prompt's end lacks, and returns the keys of that hit."""
        found, tokens = self.find(names), len(names) * BLOCK
        for group, there in zip(self.layers.groups, found.there, strict=True):
            new = [at for at in self.layers.needed(group, 0, tokens).names if not there[at]]
            found.blocks.place(group, names, dict.fromkeys(new, 0))
            keys = found.blocks.keys(group, names, new)
            self.cache.client.batch_put(dict.fromkeys(keys, bytes(4096)), write_once=True)
        self.settle()
        return found.blocks.keys_of_hit(names, tokens)

    def settle(self):
        for pool in (self.cache._lookups, self.cache._prefetches, self.cache.store_pool):
            assert pool.idle(FOREVER_S)

    def learn_that_searches_are_empty(self):
        for _ in range(EMPTY_SEARCHES):
            assert self.hit(prompt(1)) == (0, False)


@contextmanager
def held_jobs(cache):
    """Collects the jobs of lookups instead of running them, and fails at any read by message."""
    jobs = []
    with (
        mock.patch.object(cache.calls, "read", side_effect=AssertionError("a message")),
        mock.patch.object(cache._lookups, "submit", lambda job, *_: not jobs.append(job)),
        mock.patch.object(cache._prefetches, "submit", lambda job, *_: not jobs.append(job)),
    ):
        yield jobs


@pytest.fixture(scope="module")
def cluster(etcd, tmp_path_factory):
    folder = tmp_path_factory.mktemp("hosts")
    with Cluster(0, etcd=etcd, key_file=key_file(folder / "key", NEW), on_stop="keep") as cluster:
        cluster.add_node("a", host="a", wait=False)
        cluster.add_node("b", host="b", disk_path=str(folder / "disk"), disk_limit=256 * MIB)
        cluster.wait_settled()
        yield cluster


@pytest.fixture
def engine(cluster):
    with ExitStack() as stack:

        def start(host="a", model="plain", *, rate=1, run=RUN, of=cluster, **client):
            config = CacheConfig(compute_bytes_per_s=rate, **TIMEOUTS)
            cache = Cache(of.client(**client), config, owned=True, host=host, write_once=True)
            stack.enter_context(cache).connect(30)
            return Engine(cache, model, run)

        yield start


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("host", ["a", "b"], ids=["memory", "disk"])
def test_a_local_hit_needs_no_message_and_no_thread(engine, model, host):
    one, names = engine(host, model, run=64), prompt(43)
    one.learn_that_searches_are_empty()
    one.save(names[:40])
    one.tally.take()
    with held_jobs(one.cache) as jobs:
        found = one.begin(names)
    assert (found.complete, found.tokens, jobs) == (True, 40 * BLOCK, [])
    one.lookups.accept(found)
    counts = one.tally.take()
    assert counts.pop("lookup_seconds") > 0
    blocks = {"hit_blocks": 40, "missed_blocks": 3, "unsearched_blocks": 3}
    assert counts == {"lookups": 1, "lookups_local": 1, **blocks}


@pytest.mark.parametrize("model", MODELS)
def test_a_long_conversation_stays_inline_and_is_found_from_another_host(engine, model):
    a, names = engine("a", model), prompt(90)
    a.learn_that_searches_are_empty()
    for end in range(3, 91, 3):
        needed = a.save(names[:end])
    assert a.tally.take()["lookups_local"] == 29
    stored = {key for key, _ in a.cache.client.scan_keys("kv:")}
    a.cache.client.batch_delete(stored.difference(needed))  # Earlier windows are evicted first.
    assert engine("a", model).hit(names) == (90, True)
    assert engine("b", model).hit(names) == (90, False)


def test_a_block_needs_the_shards_of_all_ranks(engine):
    a, names = engine(), prompt(20)
    a.learn_that_searches_are_empty()
    a.cache.client.delete(a.save(names)[8 * 17 + 7])
    assert a.hit(names) == (17, True)


@pytest.mark.parametrize("trusted", [True, False])
def test_only_a_trusted_tenant_reads_the_index_and_finds_only_its_own(cluster, engine, trusted):
    file = cluster.add_tenant("trusted" if trusted else "plain", trusted=trusted)
    tenant, names = engine(key_file=str(file)), prompt(20)
    tenant.learn_that_searches_are_empty()
    engine().save(names)
    tenant.save(names[:9])
    assert tenant.hit(names) == (9, trusted)


@pytest.mark.long_unless("*-windows", "long-*")
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("case", ["long", "handover", "hint", "rate", "tcp", "new"])
def test_lookups_that_cannot_end_at_the_local_index_find_the_remote_tail(engine, model, case):
    a = engine("a", model, **{"rate": {"rate": 0}, "tcp": {"path": "tcp"}}.get(case, {}))
    names = prompt(10 + SHORT_TOKENS // BLOCK + (case == "long"))
    if case != "new":
        a.learn_that_searches_are_empty()
    a.save(names[:10])
    engine("b", model).save(names)
    params = {BLOCKS_PARAM: len(names)} if case == "handover" else None
    hinted = len(names) if case == "hint" else 0
    assert a.hit(names, hinted=hinted, kv_transfer_params=params) == (len(names), False)


def test_searches_resume_once_a_sampled_one_has_found_a_tail(engine):
    a, b, prompts = engine("a"), engine("b"), [prompt(2) for _ in range(2 * EMPTY_SEARCHES)]
    for names in prompts:
        b.save(names)
    a.learn_that_searches_are_empty()
    hits = [a.hit(names)[0] for names in prompts]
    assert hits == [0] * (EMPTY_SEARCHES - 1) + [2] * (EMPTY_SEARCHES + 1)


@pytest.mark.parametrize("model", MODELS)
def test_a_tail_that_the_engine_has_saved_on_another_host_is_always_searched(engine, model):
    a, (other,), names = engine("a", model), engine("b").cache.host.nodes, prompt(RUN + 2)
    a.save(names[:RUN])
    with mock.patch.object(NodeChoice, "node_for", return_value=other):
        a.save(names)
    assert any(a.hit(prompt(1)) == (0, True) for _ in range(2 * EMPTY_SEARCHES))
    assert a.hit(names) == (RUN + 2, False)


@pytest.mark.parametrize("model", MODELS)
def test_conversations_from_another_host_hit_although_most_searches_find_nothing(engine, model):
    a, b = engine("a", model), engine("b", model)
    for names in prompt(2), prompt(2):
        b.save(names)
        assert a.hit(names) == (2, False)
        for _ in range(EMPTY_SEARCHES + 1):
            a.find(prompt(1))


@pytest.mark.parametrize("model", MODELS)
def test_a_system_prompt_on_another_host_is_neither_queried_nor_copied(engine, model):
    a, system = engine("a", model), prompt(42)
    remote = engine("b", model).save(system)[: 42 * 8]
    a.learn_that_searches_are_empty()
    for _ in range(3):
        names = system + prompt(9)
        assert a.save(names)[: len(remote)] == remote
    assert a.hit(names + prompt(1), own=42) == (51, True)
    assert a.hit(names) == (51, False), "blocks that must be loaded are queried"


def test_inline_lookups_restore_directory_entries(engine):
    a, b, names = engine("a"), engine("b"), prompt(40)
    a.save(names)
    a.cache.client.delete_range(ENTRY_PREFIX)
    assert b.hit(names) == (0, False)
    assert a.hit(names) == (40, True)
    assert b.hit(names) == (40, False)


def test_a_stopped_remote_node_delays_only_the_directory_refresh(cluster, engine):
    a, prompts = engine("a"), [prompt(8) for _ in range(24)]
    for names in prompts:
        a.save(names)
    a.cache.client.delete_range(ENTRY_PREFIX)
    cluster["b"].pause()
    try:
        for names in prompts:
            found = a.begin(names)
            a.lookups.end_step()
            assert (found.is_local, found.tokens) == (True, 8 * BLOCK)
        assert not a.cache._prefetches.idle(0.2), "a refresh waits for the stopped node"
    finally:
        cluster["b"].resume()
    a.settle()
    b = engine("b")
    assert {b.hit(names) for names in prompts} == {(8, False)}


def test_exclusive_caching_learns_of_a_conversation_from_another_local_engine(engine):
    a, other, own, moved = engine(), engine(), prompt(4), prompt(4)
    a.placer.toucher.cache_bytes, a.placer.toucher.store = MIB, StoreState.FULL
    a.placer.toucher.engine, other.placer.toucher.engine = 1, 2
    a.save(own)
    other.save(moved)
    assert a.hit(own) == (4, True)
    assert a.find(moved).blocks.foreign_tokens(0) == 4 * BLOCK


@pytest.mark.parametrize(("tokens", "inline"), [(100_000, 1), (1_000_000, 0), (16, LOOKUPS_MAX)])
def test_a_step_does_a_bounded_part_of_a_burst_inline(engine, tokens, inline):
    a, names = engine(run=64), prompt(tokens // BLOCK)
    a.find(names[:1])
    for _ in range(2):
        with held_jobs(a.cache):
            burst = [a.begin(names) for _ in range(inline + 3)]
        assert sum(found.local_tokens is not None for found in burst) == inline
        a.lookups.end_step()


@contextmanager
def in_mid_update(node, cache):
    """Stops a node, and makes each hash chain of its index look as if it were being changed."""
    (welcome,) = (cache.client.router.welcomes.of[member] for member in cache.host.nodes)
    offset, size, _ = welcome.index
    with open(welcome.arena[0], "r+b") as file:
        index = mmap.mmap(file.fileno(), size, offset=offset)
    _, entries, _, _, chains_at = struct.unpack_from("5Q", index, 16)
    sequence_numbers = np.frombuffer(index, np.uint32, 2 * entries, chains_at)[::2]
    node.pause()
    before = sequence_numbers.copy()
    sequence_numbers |= 1
    try:
        yield
    finally:
        sequence_numbers[:] = before
        node.resume()


def test_a_node_that_is_stopped_updating_or_restarting_blocks_no_step(cluster, engine):
    a, names = engine(), prompt(10)
    a.save(names)

    def inline_hit():
        with held_jobs(a.cache) as jobs:
            found = a.begin(names)
        a.lookups.end_step()
        assert found.is_local or jobs
        return found.tokens // BLOCK

    cluster["a"].pause()
    try:
        assert inline_hit() == 10
    finally:
        cluster["a"].resume()
    with in_mid_update(cluster["a"], a.cache):
        assert inline_hit() == 0
    assert inline_hit() == 10
    cluster["a"].terminate()
    assert inline_hit() == 0
    cluster["a"].start()
    cluster.wait_settled()
    wait_for(lambda: a.find(names) and inline_hit() == 10)


@pytest.mark.parametrize("model", ["plain", "windows"])
def test_a_hit_on_the_local_disk_is_prefetched(etcd, tmp_path, engine, model):
    with nodes_with_disks(etcd, tmp_path, 1) as cluster:
        a, names = engine("", model, of=cluster), prompt(34)
        a.learn_that_searches_are_empty()
        keys = a.save(names)
        a.cache.client.batch_get(keys)
        leave_on_disk(cluster)
        assert a.hit(names) == (34, False)
        wait_for(lambda: blocks_in_memory(cluster, a.cache) == set(keys))
        assert a.hit(names) == (34, True)
        a.cache.close()


class SGLangRank:
    def __init__(self, cache):
        self.cache = cache
        self.counters = SGLangCounters(0, 0, is_exported=False)
        self._locator = PageLocator(cache, None, self.counters)
        self._lookups = PageLookups(cache, self._locator, None, self.counters, lambda: True)
        self._pool = KeyedPool(None, [BlockKeys(FINGERPRINT, rank) for rank in range(2)], None)

    def save(self, names):
        keys, _ = self._locator.keys_to_save(self._pool.span([n.hex() for n in names], ()))
        self.cache.client.batch_put(dict.fromkeys(keys, b"page"), write_once=True)
        assert self.cache.flush(FOREVER_S)

    def hit(self, names):
        view = PoolView({"kv": self._pool}, SimpleNamespace(loads=True))
        return self._lookups.find(view, [name.hex() for name in names], (), (), None).usable


def test_sglang_shares_the_fast_path_unless_more_pages_may_follow(engine):
    a, b = (SGLangRank(engine(host).cache) for host in "ab")
    names = prompt(BATCH_PAGES)
    for _ in range(EMPTY_SEARCHES):
        assert a.hit(prompt(1)) == 0
    a.save(names[:100])
    b.save(names)
    with held_jobs(a.cache) as jobs:
        assert a.hit(names[:103]) == 100
    assert (jobs, a.counters.figures()["unsearched_pages_total"]) == ([], 3)
    assert a.hit(names) == BATCH_PAGES


def test_a_checkpoint_is_searched_from_the_start_of_a_prompt_shorter_than_a_run(engine, caplog):
    """Before a recurrent model's first token, vLLM reports -1 skipped tokens."""
    one = engine(model="recurrent")
    tracked = HitRecord(RequestProgress(Request("r", 2 * BLOCK + 1, block_hashes=prompt(2))))
    tracked.lookups.gpu_tokens = 2 * BLOCK
    one.matcher.look_ahead(tracked, clock.monotonic(), is_due=True)
    found = tracked.lookups.in_flight
    one.settle()
    assert (found.complete, found.checkpoint) == (True, 0)
    assert "job failed" not in caplog.text
