"""SGLang's pages on the host that saved them. Two labelled nodes stand for two hosts."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any
from unittest import mock

import pytest
from clusters import Cluster
from envelopes import envelope, retain
from sglang_pages import HEADS, PAGE, PAGES, hashes, host_pool
from test_sglang import Rank, after, equal, transfer
from untimed import FOREVER_S

from p2pkv.adapters.cache import Reason
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.adapters.sglang import locator
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for

pytestmark = [pytest.mark.usefixtures("importable"), pytest.mark.filterwarnings("default")]

RUN = locator.RUN_TOKENS // PAGE
ALL = [True] * PAGES


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(0, etcd=etcd, replication_factor=1) as cluster:
        for name in "ab":
            cluster.add_node(name, host=name)
        yield cluster


@pytest.fixture
def ranks(cluster: Cluster) -> Iterator[Any]:
    with cluster.client() as kv:
        kv.delete_range("")
    with ExitStack() as stack:
        yield lambda *args, **more: stack.enter_context(closing(Rank(cluster, *args, **more)))


@pytest.fixture
def chain() -> tuple[list[str], list[str]]:
    """A prefix, and pages behind it that lie in two runs."""
    whole = hashes(3 * RUN - 5 + PAGES)
    return whole[:-PAGES], whole[-PAGES:]


def hosts(cluster: Cluster, prefix: str = "kv:") -> list[str]:
    with cluster.client() as kv:
        return [place.member.node for place in kv.locate([k for k, _ in kv.scan_keys(prefix)])]


def save(rank: Rank, ahead: list[str], pages: list[str]) -> list[Any]:
    mine = rank.fill(1)
    assert rank.storage.batch_set_v1(pages, mine, after(ahead)) == ALL
    assert rank.storage._cache.flush(FOREVER_S)
    return rank.contents(mine)


def load(rank: Rank, ahead: list[str], pages: list[str]) -> list[Any]:
    here = rank.pool.alloc(len(pages) * PAGE)
    assert all(rank.storage.batch_get_v1(pages, here, after(ahead)))
    return rank.contents(here)


def test_pages_stay_with_their_first_writer(ranks: Any, cluster: Cluster, chain: Any) -> None:
    saved = save(ranks(host="a"), *chain)
    assert equal(load(ranks(host="b"), *chain), saved) == ALL
    save(other := ranks(host="b"), *chain)
    assert hosts(cluster) == ["a"] * PAGES
    assert other.storage.clear()
    assert hosts(cluster, "kv-directory:") == hosts(cluster) == []


def test_a_load_reuses_its_lookups_locations_regardless_of_its_prefix(
    ranks: Any, chain: Any
) -> None:
    saved, reader, (ahead, pages) = save(ranks(host="a"), *chain), ranks(host="b"), chain
    assert reader.storage.batch_exists(pages[2:], after(ahead + pages[:2])) == PAGES - 2
    assert reader.storage.figures()["hits_total"] == PAGES - 2
    with mock.patch.object(locator.Placer, "find", side_effect=AssertionError):
        assert all(equal(load(reader, ahead, pages[7:]), saved[7:]))


@pytest.mark.parametrize("group", [1, 8, 128])
def test_pages_placed_by_hash_are_found_under_host_placement(
    ranks: Any, chain: Any, group: int
) -> None:
    saved = save(ranks(placement="hash", blocks_per_group=group), *chain)
    assert equal(load(ranks(host="b", blocks_per_group=group), *chain), saved) == ALL


def test_an_engine_with_another_tp_size_loads_its_shards_from_a_remote_host(
    ranks: Any, chain: Any
) -> None:
    split = {"tp_lcm_size": 2, "should_split_heads": True}
    save(ranks(host_pool("page_head"), config=split, host="a"), *chain)
    for rank in range(2):
        config = {"tp_size": 2, "tp_rank": rank, "tp_lcm_size": 2}
        load(ranks(host_pool("page_head", heads=HEADS // 2), config=config, host="b"), *chain)


@pytest.mark.parametrize("overlap", [0, 3])
def test_window_pages_are_placed_on_the_writers_host(
    ranks: Any, cluster: Cluster, chain: Any, overlap: int
) -> None:
    writer, reader, (ahead, pages) = ranks(host="a"), ranks(host="b"), chain
    for rank in (writer, reader):
        rank.storage.register_mem_host_pool_v2(rank.pool, "swa")
    window = [transfer("swa", pages[3:7], writer.pool.alloc(4 * PAGE), "trailing_pages")]
    writer.storage.batch_set_v2(window, after(ahead + pages[: 3 + overlap]))
    save(writer, ahead, pages)
    assert hosts(cluster) == ["a"] * (PAGES + 4)
    assert reader.storage.batch_exists_v2(pages, window, after(ahead)).kv_hit_pages == 7


def test_a_call_reads_only_the_end_of_a_long_prefix(ranks: Any) -> None:
    whole = hashes(100_000 // PAGE)
    rank, paused = ranks(host="a"), threading.Event()
    rank.storage._cache.offer_pool.submit(Job(paused.wait, str), 0)  # The touch is not the call's.
    with mock.patch.object(locator, "page_hash", wraps=locator.page_hash) as page_hash:
        save(rank, whole[:-PAGES], whole[-PAGES:])
    paused.set()
    assert page_hash.call_count <= 2 * RUN + PAGES


def test_why_miss_reports_a_lost_host_placed_page_as_evicted(ranks: Any, cluster: Cluster) -> None:
    save(rank := ranks(host="without a node"), [], hashes())
    with cluster.client() as kv:
        kv.delete_range("kv:")
    assert rank.storage.batch_exists(hashes()) == 0
    assert rank.storage.why_miss(hashes()[3]).reason is Reason.EVICTED


@pytest.mark.parametrize("host", ["a", "without a node"])
def test_a_retain_hint_pins_pages_that_are_saved_later(ranks: Any, host: str) -> None:
    rank, hinted = ranks(host=host), after([])
    hinted.extra_info = {"kv_hints": envelope(retain("session"))}
    assert rank.storage.batch_exists(hashes(), hinted) == 0
    size = sum(page.nbytes for page in save(rank, [], hashes()))
    wait_for(lambda: rank.storage.figures()["retained_bytes_total"] == size, "not retained")


def test_a_disk_over_its_write_budget_admits_or_declines_a_prompt_for_all_ranks(
    etcd: Any, tmp_path: Any
) -> None:
    disk = {"disk_path": str(tmp_path), "disk_limit": 256 << 20, "disk_writes_per_day": 1e-6}
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(1, etcd=etcd, replication_factor=1, **disk))
        configs = ({"tp_size": 2, "tp_rank": rank} for rank in range(2))
        both = [stack.enter_context(closing(Rank(cluster, config=config))) for config in configs]
        filled = [rank.fill(1) for rank in both]

        def save_two_batches(name: str) -> None:
            pages = [f"{name} {page}" for page in range(2 * PAGES)]
            for rank, mine in zip(both, filled, strict=True):
                paused = threading.Event()  # However slow the machine, the batches are one prompt.
                rank.storage._cache.offer_pool.submit(Job(paused.wait, str), 0)
                for at in (0, PAGES):
                    rank.storage.batch_set_v1(pages[at : at + PAGES], mine, after(pages[:at]))
                paused.set()
            assert all(rank.storage._cache.offer_pool.idle(FOREVER_S) for rank in both)

        def written() -> float:
            (node,) = both[0].storage._cache.client.stats().values()
            return node.figures["disk_written_total"]

        with mock.patch.object(locator.RankDiskAdmission, "add"):
            save_two_batches("spends the budget")
        for survey in (rank.storage._cache.survey for rank in both):
            wait_for(lambda survey=survey: survey.ask() or survey.behind)
        before = written()
        save_two_batches("taken")
        wait_for(lambda: written() == before + 2 * 2 * PAGES)
        save_two_batches("declined")
        assert written() == before + 2 * 2 * PAGES


def mla_rank(ranks: Any, rank: int, **options: Any) -> Any:
    made = ranks(config={"is_mla_model": True, "tp_size": 4, "tp_rank": rank}, **options)
    made.storage._ranks_per_host = 4
    return made


def test_ranks_with_the_same_pages_fetch_each_once(ranks: Any, chain: Any) -> None:
    saved = save(mla_rank(ranks, 0, host="a"), *chain)
    readers = [mla_rank(ranks, rank, host="b", relay_wait_s=600) for rank in range(4)]
    client = type(readers[0].storage._cache.client)
    spy = {"autospec": True, "side_effect": client.batch_get_into}
    with (
        mock.patch("p2pkv.adapters.placement.relay.TTL_S", 600),
        mock.patch.object(client, "batch_get_into", **spy) as gets,
        ThreadPoolExecutor(4) as threads,
    ):
        for loaded in threads.map(lambda reader: load(reader, *chain), readers):
            assert equal(loaded, saved) == ALL
    assert sum(key.startswith(b"kv:") for c in gets.call_args_list for key in c.args[1]) == PAGES


def test_a_rank_loads_directly_if_other_ranks_or_relayed_copies_are_missing(
    ranks: Any, chain: Any
) -> None:
    saved = save(mla_rank(ranks, 0, host="a"), *chain)
    assert equal(load(mla_rank(ranks, 1, host="b"), *chain), saved) == ALL
    lost = [b"lost %d" % page for page in range(PAGES)]
    with mock.patch("p2pkv.adapters.placement.relay.RankRelay.sources", return_value=lost):
        assert equal(load(mla_rank(ranks, 2, host="b"), *chain), saved) == ALL


@pytest.mark.parametrize("placement", ["host", "hash"])
def test_a_repeated_miss_counts_once_and_every_hit_counts(
    ranks: Any, chain: Any, placement: str
) -> None:
    rank, (ahead, pages) = ranks(host="a", placement=placement), chain
    assert [rank.storage.batch_exists(pages, after(ahead)) for _ in range(3)] == [0] * 3
    save(rank, ahead, pages)
    assert [rank.storage.batch_exists(pages, after(ahead)) for _ in range(2)] == [PAGES] * 2
    figures = rank.storage.figures()
    assert (figures["misses_total"], figures["hits_total"]) == (PAGES, 2 * PAGES)


def save_batches(rank: Rank, indices: Any, pages: list[str], start: int = 0) -> None:
    """Saves the pages from ``start`` on as one prompt, and waits for its touch."""
    paused, pool = threading.Event(), rank.storage._cache.offer_pool
    pool.submit(Job(paused.wait, str), 0)
    for at in range(start, len(pages), PAGES):
        rank.storage.batch_set_v1(pages[at : at + PAGES], indices, after(pages[:at]))
    paused.set()
    assert pool.idle(FOREVER_S)


@pytest.mark.parametrize(
    ("placement", "remembered"), [("host", 1000), ("host", PAGES), ("hash", 1000)]
)
def test_a_prompt_saved_in_many_batches_is_evicted_tail_first(
    etcd: Any, placement: str, remembered: int
) -> None:
    with (
        Cluster(1, etcd=etcd, replication_factor=1, memory_limit_bytes=4 << 20) as cluster,
        closing(Rank(cluster, placement=placement)) as rank,
        cluster.client() as kv,
        mock.patch.object(locator, "REMEMBERED_MAX", remembered),
    ):
        pages = hashes(6 * PAGES)
        save_batches(rank, rank.fill(1), pages)
        for number in range(170):
            kv.put(f"other{number}", bytes(16 << 10))
        left = {key[-64:].decode() for key, _ in kv.scan_keys("kv:")}
        assert 0 < len(left) < len(pages)
        assert left == set(pages[: len(left)])


def touched_pages(rank: Rank, saves: Callable[[], None]) -> list[int]:
    """Returns how many pages each touch has named."""
    client = rank.storage._cache.client
    with mock.patch.object(client, "touch_prompts", wraps=client.touch_prompts) as touches:
        saves()
    counts = (sum(s.block_count for p in c.args[0] for s in p) for c in touches.call_args_list)
    return list(filter(None, counts))


@pytest.mark.parametrize(("host", "touched"), [("a", 3 * PAGES), ("b", PAGES)])
def test_a_shared_prefix_is_touched_only_on_its_host_and_with_new_pages(
    ranks: Any, host: str, touched: int
) -> None:
    writer, rank, pages = ranks(host="a"), ranks(host=host), hashes(3 * PAGES)
    save_batches(writer, writer.fill(1), pages[:-PAGES])
    assert writer.storage._cache.flush(FOREVER_S)
    mine = rank.fill(1)
    assert touched_pages(rank, lambda: save_batches(rank, mine, pages[:-PAGES])) == []
    assert touched_pages(rank, lambda: save_batches(rank, mine, pages)) == [touched]


def test_the_touched_pages_of_a_slow_prefill_grow_linearly_with_its_length(ranks: Any) -> None:
    rank, pages = ranks(host="a"), hashes(31 * PAGES)
    mine, earlier = rank.fill(1), pages[:-PAGES]

    def prefill() -> None:
        for at in range(0, len(earlier), PAGES):
            save_batches(rank, mine, earlier[: at + PAGES], at)

    def next_turn() -> None:
        assert rank.storage.batch_exists(pages[-PAGES:], after(earlier)) == 0
        save_batches(rank, mine, pages, len(earlier))

    with mock.patch("p2pkv.adapters.sglang.touches.QUIET_S", 0):
        assert len(earlier) < sum(touched_pages(rank, prefill)) <= 5 * len(earlier)
        assert touched_pages(rank, next_turn) == [len(pages)]
