"""Models and ranks that cannot run on a CPU, by SGLang's own host pools and its order of calls."""

from __future__ import annotations

import hashlib
import random
from contextlib import ExitStack, closing

import pytest
from clusters import Cluster
from sglang_pages import PAGE, PAGES, hashes, host_pool, mla_pool
from test_sglang import Rank, after, equal, transfer
from untimed import FOREVER_S

pytestmark = [pytest.mark.usefixtures("importable"), pytest.mark.filterwarnings("default")]

TRAILING = "trailing_pages"


@pytest.fixture
def cluster(etcd):
    with Cluster(1, etcd=etcd, replication_factor=1, memory_limit_bytes=16 << 20) as cluster:
        yield cluster


@pytest.fixture
def ranks(cluster):
    with ExitStack() as stack:
        yield lambda *args, **more: stack.enter_context(closing(Rank(cluster, *args, **more)))


def stored(cluster):
    with cluster.client(timeout=60.0) as kv:
        return [key for key, _ in kv.scan_keys("kv:")]


# -- context parallelism


def context_ranks(ranks, *, with_data_parallelism=False, split=False):
    made = []
    for number in range(4):
        pool = mla_pool("page_first")
        pool._layer_shard_enabled = split
        place = {"tp_rank": 0, "tp_size": 1} if with_data_parallelism else {"tp_rank": number}
        config = {"is_mla_model": True, "tp_size": 4, "attn_cp_rank": number, "attn_cp_size": 4}
        made.append(ranks(pool, config=config | place))
    return made


def load(rank):
    here = rank.pool.alloc(PAGES * PAGE)
    assert rank.storage.batch_exists(hashes(), after([])) == PAGES
    assert all(rank.storage.batch_get_v1(hashes(), here, after([])))
    return rank.contents(here)


@pytest.mark.parametrize("with_data_parallelism", [False, True])
def test_context_ranks_of_an_mla_model_load_the_pages_of_the_first(
    ranks, cluster, with_data_parallelism
):
    first, *others = context_ranks(ranks, with_data_parallelism=with_data_parallelism)
    mine = first.fill(1)
    assert all(first.storage.batch_set_v1(hashes(), mine, after([])))
    for rank in others:
        assert not rank.storage.requires_rank_local_backup
        assert all(equal(load(rank), first.contents(mine)))
    assert len(stored(cluster)) == PAGES


def test_context_ranks_that_divide_the_layers_each_save_and_load_their_own(ranks):
    writers, saved = context_ranks(ranks, split=True), []
    for seed, rank in enumerate(writers):
        assert rank.storage.requires_rank_local_backup
        assert rank.storage.batch_exists(hashes(), after([])) == 0
        mine = rank.fill(seed)
        rank.storage.batch_set_v1(hashes(), mine, after([]))
        saved.append(rank.contents(mine))
    for reader, own in zip(context_ranks(ranks, split=True), saved, strict=True):
        assert all(equal(load(reader), own))


# -- windows and states


class Hybrid:
    """A rank with a state for the last page of each save. The state is as large as 32 pages."""

    def __init__(self, ranks, main="kv", **options):
        from sglang.srt.mem_cache.memory_pool_host import LogicalHostPool

        pool = host_pool(heads=1)
        rank = ranks(pool if main == "kv" else LogicalHostPool(512, PAGE, "page_first"), **options)
        self.storage, self._main, self._slots = rank.storage, main, pool.alloc(PAGES * PAGE)
        self.storage.register_mem_host_pool_v2(host_pool(heads=32), "swa")
        self.storage.register_mem_host_pool_v2(pool, main)

    def _move(self, of_kv, of_others, pages, start):
        state = transfer("swa", pages[-1:], self._slots[:PAGE], TRAILING)
        done = of_others([state], after(pages[:-1]))["swa"]
        slots, ahead = self._slots[: (len(pages) - start) * PAGE], after(pages[:start])
        if self._main == "kv":
            return all(done + of_kv(pages[start:], slots, ahead))
        return all(
            done + of_others([transfer(self._main, pages[start:], slots)], ahead)[self._main]
        )

    def save(self, pages, start=0):
        assert self._move(self.storage.batch_set_v1, self.storage.batch_set_v2, pages, start)

    def load(self, pages):
        wanted = [transfer("swa", pages[-1:], policy=TRAILING)]
        wanted += [transfer(self._main, pages)] if self._main != "kv" else []
        hit = pages[: self.storage.batch_exists_v2(pages, wanted).kv_hit_pages]
        moves = self.storage.batch_get_v1, self.storage.batch_get_v2
        return len(hit) if hit and self._move(*moves, hit, 0) else 0


def chain(name, pages):
    return [hashlib.sha256(f"{name} {at}".encode()).hexdigest() for at in range(pages)]


@pytest.mark.parametrize("placement", ["host", "hash"])
def test_the_states_of_earlier_turns_do_not_evict_active_conversations(ranks, placement):
    rank, loaded, possible = Hybrid(ranks, placement=placement), 0, 0
    for turn in range(PAGES):
        for talk in random.Random(turn).sample(range(16), 16):
            pages = chain(talk, turn + 1)
            hit = rank.load(pages)
            rank.save(pages, start=hit)
            loaded, possible = loaded + hit, possible + turn
    assert loaded >= 0.95 * possible


@pytest.mark.parametrize("main", ["kv", "deepseek_v4_c4"])
@pytest.mark.parametrize("placement", ["host", "hash"])
def test_a_hybrid_models_hit_counts_as_far_as_it_can_be_loaded(ranks, main, placement, caplog):
    from p2pkv.adapters.cache.usage import Reporter

    caplog.set_level("INFO", "p2pkv")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Reporter, "_report", lambda _: None)
        rank, pages = Hybrid(ranks, main, placement=placement), chain("prompt", 20)
        rank.save(pages[:12])
        assert rank.storage._cache.flush(FOREVER_S)
        assert rank.load(pages[:12]) == 12
        assert rank.load(pages) == 12
        assert rank.load(pages[:8]) == 0  # These pages are there, but no state for them is.
        figures, counts = rank.storage.figures(), rank.storage._cache.usage._counts
    assert (figures["hits_total"], figures["misses_total"]) == (24, 16)
    assert (counts["found_tokens"], counts["missed_tokens"]) == (24 * PAGE, 16 * PAGE)
    assert "found 12 of 12 blocks" in caplog.text
    assert "is on record" in caplog.text
