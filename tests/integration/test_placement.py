"""Engines on several hosts, with real nodes. A host is a label here."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from contextlib import ExitStack, closing
from pathlib import Path
from unittest import mock

import pytest
from clusters import Cluster
from keyside import NEW, key_file
from untimed import FOREVER_S
from xxhash import xxh3_128_digest

from p2pkv.adapters.blocks.plans import Run, StepPlan, Transfer
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.keys import ENTRY_PREFIX, BlockKeys
from p2pkv.adapters.placement import placer, relay, search_plan
from p2pkv.adapters.placement.chains import BlockLocations, Chain
from p2pkv.adapters.placement.directory import DirectoryEntry
from p2pkv.adapters.worker.worker import ConnectorWorker, GroupMemory
from p2pkv.client import Client
from p2pkv.clock import SECOND_NS
from p2pkv.errors import DeadlineExceeded, OutOfMemory
from p2pkv.protocol.buffers import address_of
from p2pkv.testing.waiting import wait_for

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
sys.path.insert(0, str(BENCHMARKS))
from modelless import BLOCK_TOKENS, FINGERPRINT, PATIENT, ArrayPages, ModellessEngine, Request  # noqa: E402

RUN, BLOCK_BYTES = 4, 32 << 10


def prompt(blocks, name="p", after=()):
    return [*after, *(xxh3_128_digest(f"{name}/{i}".encode()) for i in range(blocks))]


def on_hosts(cluster, of_host=lambda host: {}):
    for host in "abc":
        cluster.add_node(host, host=host, wait=False, **of_host(host))
    cluster.wait_settled()
    cluster.wait_copied()
    return cluster


@pytest.fixture(scope="module")
def shared(etcd):
    with Cluster(0, etcd=etcd) as cluster:
        yield on_hosts(cluster)


@pytest.fixture
def cluster(shared):
    with shared.client() as kv:
        kv.delete_range("")
    return shared


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def engine(stack):
    def start(cluster, host, shards=2, **options):
        made = ModellessEngine(
            ArrayPages(65, BLOCK_BYTES, shards),
            cluster=cluster.name,
            host=host,
            seeds=[cluster.endpoint(node) for node in "abc"],
            blocks_per_group=RUN,
            **options,
        )
        return stack.enter_context(closing(made))

    return start


def loads(engine, names):
    """Returns the node of each block that the engine can load, as a text."""
    served = engine.serve(names, saves=False)
    assert not served.wrong
    return "".join(engine.nodes(served.loaded))


def entries(engine):
    return [key for key, _ in engine.cache.client.scan_keys(ENTRY_PREFIX)]


def test_blocks_are_stored_on_the_writers_host_and_found_with_few_directory_reads(cluster, engine):
    a, b = engine(cluster, "a"), engine(cluster, "b")
    a.serve(prompt(50))
    assert set(a.nodes([key for key, _ in a.cache.client.scan_keys("kv:")])) == {"a"}
    for reader, names, hit, most in (
        (a, prompt(64), 50, 3),
        (b, prompt(64), 50, 6),
        (b, prompt(64, "new"), 0, 3),
    ):
        with mock.patch.object(reader.cache, "peek", wraps=reader.cache.peek) as peek:
            assert loads(reader, names) == "a" * hit
        tags = {key.partition(b"}")[0] for call in peek.call_args_list for key in call.args[0]}
        assert len(tags) <= most


def test_a_conversation_whose_every_turn_had_another_host_is_found_whole(cluster, engine):
    engines = {host: engine(cluster, host) for host in "abc"}
    for turn in range(21):
        assert len(engines["abc"[turn % 3]].serve(prompt(3 * turn + 3)).loaded) == 3 * turn
    reader = engine(cluster, "elsewhere")
    with mock.patch.object(reader.cache, "peek", wraps=reader.cache.peek) as peek:
        assert loads(reader, prompt(63)) == "aaabbbccc" * 7
    assert peek.call_count <= 5


def test_a_lookup_with_a_short_hit_queries_only_a_few_runs_ahead(cluster, engine):
    a = engine(cluster, "a", path="tcp")
    a.serve(prompt(RUN))
    with mock.patch.object(a.cache, "present", wraps=a.cache.present) as present:
        assert loads(a, prompt(64)) == "a" * RUN
    asked = b" ".join(key for call in present.call_args_list for key in call.args[0])
    assert [prompt(64)[run * RUN].hex().encode() in asked for run in (8, 15)] == [True, False]


def test_the_second_runs_entry_finds_a_prompt_after_the_first_runs_entries_are_lost(
    cluster, engine
):
    a = engine(cluster, "a")
    a.serve(prompt(RUN))
    first = entries(a)
    a.serve(prompt(18))
    a.cache.client.batch_delete(first)
    assert loads(engine(cluster, "b"), prompt(18)) == "a" * 18


def test_the_next_runs_entry_makes_up_for_lost_ones_after_a_short_local_prefix(cluster, engine):
    """The lookup also reads the entries of its local blocks, to protect them from eviction."""
    writer, local = engine(cluster, "a"), 2
    writer.serve(prompt(RUN))
    first = entries(writer)
    writer.serve(prompt(18))
    writer.cache.client.batch_delete(first)
    on_b = engine(cluster, "b")
    chain = Chain([BlockKeys(FINGERPRINT, shard, RUN) for shard in (0, 1)], prompt(18), RUN)
    homes = placer.Placer(on_b.cache, by_host=True)
    homes.place(chain, known := BlockLocations(), range(local))
    on_b.cache.client.batch_put(dict.fromkeys(homes.keys(chain, known, range(local)), b""))
    assert on_b.cache.flush(FOREVER_S)
    search = search_plan.Search(chain, range(18), BlockLocations(), own=0)
    placer.Placer(engine(cluster, "b").cache, by_host=True).find([search])
    assert sorted(search.into.found) == [*range(18)]


def test_the_entry_of_a_local_run_makes_up_for_the_lost_ones_of_the_run_before(cluster, engine):
    a, b = engine(cluster, "a"), engine(cluster, "b")
    a.serve(prompt(RUN))
    first = entries(a)
    b.serve(prompt(2 * RUN))
    assert loads(b, prompt(2 * RUN)) == "a" * RUN + "b" * RUN  # It has checked its entries now.
    a.cache.client.batch_delete(first)
    assert loads(b, prompt(2 * RUN)) == "a" * RUN + "b" * RUN


def test_a_newer_entry_with_outdated_homes_does_not_hide_a_prefix(cluster, engine):
    a, b = engine(cluster, "a"), engine(cluster, "b")
    chain = Chain([BlockKeys(FINGERPRINT, 0, RUN)], prompt(2 * RUN), RUN)
    long_request = BlockLocations()

    def save(writer, known, blocks):
        homes = placer.Placer(writer.cache, by_host=True)
        homes.place(chain, known, blocks)
        writer.cache.client.batch_put(dict.fromkeys(homes.keys(chain, known, blocks), b""))
        assert writer.cache.flush(FOREVER_S)

    save(a, long_request, range(RUN))
    a.cache.client.delete_range("")
    save(b, BlockLocations(), range(RUN))
    save(a, long_request, range(RUN, 2 * RUN))
    search = search_plan.Search(chain, range(2 * RUN), BlockLocations())
    placer.Placer(engine(cluster, "c").cache, by_host=True).find([search])
    assert sorted(search.into.found) == [*range(2 * RUN)]


@pytest.mark.parametrize("host", ["a", "b"])
@pytest.mark.parametrize("window", [range(48, 50), range(5, 40), [0, 1, 39]])
def test_the_last_window_before_the_end_of_a_hit_is_found(cluster, engine, host, window):
    full, sliding = (Chain([BlockKeys(FINGERPRINT, n, RUN)], prompt(60), RUN) for n in (0, 1024))
    cache = engine(cluster, "a").cache
    writer = placer.Placer(cache, by_host=True)
    for chain, blocks in ((full, range(50)), (sliding, window)):
        writer.place(chain, known := BlockLocations(), blocks)
        cache.client.batch_put(dict.fromkeys(writer.keys(chain, known, blocks), b""))
    assert cache.flush(FOREVER_S)
    searches = [
        search_plan.Search(chain, range(60), BlockLocations(), has_gaps=chain is sliding)
        for chain in (full, sliding)
    ]
    reader, found = placer.Placer(engine(cluster, host).cache, by_host=True), searches[1].into.found
    reader.find(searches, has_hit=lambda: window[0] in found)
    assert [sorted(search.into.found) for search in searches] == [[*range(50)], [*window]]


@pytest.mark.parametrize("window", [range(48, 50), range(30, 50)])
def test_a_remote_window_is_found_after_its_entries_are_evicted(cluster, engine, window):
    full, sliding = (Chain([BlockKeys(FINGERPRINT, n, RUN)], prompt(60), RUN) for n in (0, 1024))
    cache = (a := engine(cluster, "a")).cache
    writer = placer.Placer(cache, by_host=True)
    for chain, blocks in ((sliding, window), (full, range(50))):
        cache.client.batch_delete(entries(a))
        writer.place(chain, known := BlockLocations(), blocks, has_gaps=chain is sliding)
        cache.client.batch_put(dict.fromkeys(writer.keys(chain, known, blocks), b""))
        assert cache.flush(FOREVER_S)
    searches = [
        search_plan.Search(chain, range(60), BlockLocations(), has_gaps=chain is sliding)
        for chain in (full, sliding)
    ]
    reader, found = placer.Placer(engine(cluster, "b").cache, by_host=True), searches[1].into.found
    reader.find(searches, has_hit=lambda: window[0] in found)
    assert sorted(found) == [*window]


@pytest.mark.parametrize("host", ["a", "b"])
def test_a_window_of_tiny_blocks_is_searched_only_near_the_end_of_the_hit(cluster, engine, host):
    """DeepSeek V4 has such windows, with 64 blocks for each block of full attention."""
    full = Chain([BlockKeys(FINGERPRINT, 0, RUN)], prompt(64), RUN)
    sliding = Chain([BlockKeys(FINGERPRINT, 1024, 64 * RUN)], prompt(64 * 64), 64 * RUN)
    window, cache = range(60 * 64 - 2, 60 * 64), engine(cluster, "a").cache
    writer = placer.Placer(cache, by_host=True)
    for chain, blocks in ((full, range(60)), (sliding, window)):
        writer.place(chain, known := BlockLocations(), blocks)
        cache.client.batch_put(dict.fromkeys(writer.keys(chain, known, blocks), b""))
    assert cache.flush(FOREVER_S)
    searches = [
        search_plan.Search(c, range(len(c.names)), BlockLocations(), has_gaps=c is sliding)
        for c in (full, sliding)
    ]
    cache, found = engine(cluster, host, path="tcp").cache, searches[1].into.found
    with mock.patch.object(cache, "present", wraps=cache.present) as present:
        placer.Placer(cache, by_host=True).find(searches, has_hit=lambda: window[0] in found)
    assert sorted(found) == [*window]
    queried = {key[-32:] for call in present.call_args_list for key in call.args[0]}
    early, late = ({n.hex().encode() for n in sliding.names[at : at + 2048]} for at in (0, 2048))
    full_names = {name.hex().encode() for name in full.names}
    assert queried & late
    assert not queried & (early - full_names)


def test_a_local_window_leaves_time_to_find_a_later_one_on_another_host(cluster, engine):
    full, sliding = (Chain([BlockKeys(FINGERPRINT, n, RUN)], prompt(50), RUN) for n in (0, 1024))
    caches = {host: engine(cluster, host).cache for host in "ab"}
    for host, chain, blocks in ("a", full, range(50)), ("a", sliding, [49]), ("b", sliding, [47]):
        writer = placer.Placer(cache := caches[host], by_host=True)
        writer.place(chain, known := BlockLocations(), blocks)
        cache.client.batch_put(dict.fromkeys(writer.keys(chain, known, blocks), b""))
        assert cache.flush(FOREVER_S)
    searches = [
        search_plan.Search(chain, range(50), BlockLocations(), has_gaps=chain is sliding)
        for chain in (full, sliding)
    ]
    found = searches[1].into.found
    with mock.patch("p2pkv.adapters.placement.lookup.MARGIN_S", 0):
        writer.find(searches, has_hit=lambda: bool(found), compute_s=50 * FOREVER_S)
    assert sorted(found) == [47, 49]


def test_a_short_hit_does_not_need_the_node_of_its_entries(cluster, engine):
    a, b = engine(cluster, "a"), engine(cluster, "b")
    a.serve(prompt(RUN))
    peek = b.cache.peek
    for late in "abc":

        def without_node(keys, timeout, late=late):
            pairs = zip(peek(keys), b.nodes(keys), strict=True)
            return [DeadlineExceeded() if node == late else value for value, node in pairs]

        with mock.patch.object(b.cache, "peek", without_node):
            assert loads(b, prompt(RUN)) == "a" * RUN


@pytest.fixture
def paused(cluster):
    names = []

    def pause(some):
        names.extend(some)
        for name in some:
            cluster[name].pause()

    yield pause
    for name in names:
        cluster[name].resume()


@pytest.mark.timed
def test_a_local_hit_waits_for_other_hosts_no_longer_than_computing_the_rest_takes(
    cluster, engine, paused
):
    """A lookup that waited for its deadline would outlast the test."""
    a = engine(cluster, "a", cache={"lookup_timeout_s": 10 * FOREVER_S, "failures_max": 1})
    prompts = [prompt(40, name) for name in "0123"]
    for names in prompts:
        a.serve(names)
        a.cache.pace.computed(100, 0.1)
    a.cache.survey_soon, a.cache.pace.loaded = lambda: None, lambda *_: None
    paused("bc")
    for names in prompts:
        request, plan = a.admit(prompt(9, "more", names))
        a.finish(request)
        assert len(plan.loads[0].blocks) == 40
    assert not a.cache.failing_nodes, "so short a wait says nothing of a node"
    assert a.cache.figures()["misses_unavailable_total"] == 0


@pytest.mark.timed
def test_a_lookup_waits_for_unresponsive_nodes_only_once(cluster, engine, paused):
    engine(cluster, "a").serve(prompt(40))
    b = engine(cluster, "b", path="tcp", cache={"lookup_timeout_s": 0.5, "failures_max": 99})
    loads(b, prompt(40))
    paused("abc")
    with mock.patch.object(b.cache.calls, "read", wraps=b.cache.calls.read) as read:
        assert loads(b, prompt(40)) == ""
    assert read.call_count == 1
    assert b.cache.figures()["misses_unavailable_total"] > 0


@pytest.mark.timed
def test_a_remote_hit_is_found_although_the_node_of_its_first_entry_is_unresponsive(
    cluster, engine, paused
):
    a = engine(cluster, "a")
    b = engine(cluster, "b", path="tcp", cache={"lookup_timeout_s": 3, "failures_max": 99})

    def first_entry(names):
        return Chain([BlockKeys(FINGERPRINT, 0, RUN)], names, RUN).entry_keys(range(1))

    prompts = (prompt(RUN, str(number)) for number in range(100))
    names = next(each for each in prompts if a.nodes(first_entry(each)) == ["c"])
    a.serve(names)
    assert loads(b, names) == "a" * RUN
    paused("c")
    assert loads(b, names) == "a" * RUN


def test_a_node_that_fails_status_polls_is_unavailable_until_a_probe_succeeds(
    cluster, engine, paused
):
    a = engine(cluster, "a", cache={"probe_timeout_s": 0.2})
    paused("b")
    is_away = lambda: [peer.node for peer in a.cache.calls.health.unavailable] == ["b"]  # noqa: E731
    wait_for(lambda: a.cache.survey.ask() or is_away(), "it is away")
    cluster["b"].resume()
    wait_for(lambda: not a.cache.failing_nodes, "a probe finds it")


@pytest.mark.parametrize("fault", ["refused", "dropped"])
def test_entries_that_are_not_written_are_counted_and_logged(cluster, engine, caplog, fault):
    cache, lost = engine(cluster, "a").cache, []
    if fault == "refused":
        cache.client.batch_put = mock.Mock(side_effect=OutOfMemory("the node is full"))
    else:
        cache.store_pool.close(0)
    writer = placer.Placer(cache, by_host=True, lost_entries=lost.append)
    chain = Chain([BlockKeys(FINGERPRINT, 0, RUN)], prompt(2 * RUN), RUN)
    writer.place(chain, BlockLocations(), range(2 * RUN))
    assert cache.flush(FOREVER_S)
    assert (lost, "directory entry" in caplog.text) == ([3], True)


def test_slow_deletes_of_entries_neither_delay_nor_suspend_saves(cluster, engine):
    a, b, threads = engine(cluster, "a"), engine(cluster, "b"), set()

    def time_out(*_, **__):
        threads.add(threading.current_thread().name)
        raise DeadlineExceeded("the drive is slow")

    a.serve(prompt(40))
    a.cache.client.delete_range("kv:")
    with (
        mock.patch.object(b.cache.client, "batch_delete", time_out),
        mock.patch.object(b.cache.calls.prober, "failed") as failed,
    ):
        b.serve(prompt(40))
    assert (threads, failed.called) == ({"p2pkv-deletes-0"}, False)


def test_an_evicted_conversation_that_is_computed_elsewhere_gets_new_entries(cluster, engine):
    a, b = engine(cluster, "a"), engine(cluster, "b")
    a.serve(prompt(40))
    old = dict(a.cache.client.scan(ENTRY_PREFIX))
    a.cache.client.delete_range("kv:")
    b.serve(prompt(40))
    assert not old.items() & set(a.cache.client.scan(ENTRY_PREFIX))


@pytest.mark.parametrize("length", [2 * RUN, 2 * RUN + 1])
def test_the_node_of_a_system_prompt_is_not_queried_for_every_request(cluster, engine, length):
    a, b, system = engine(cluster, "a"), engine(cluster, "b"), prompt(length, "system")
    shared = set(a.serve(system).saved)
    for name in "123":
        b.serve(prompt(9, name, system), own=length)
    with mock.patch.object(b.cache, "present", wraps=b.cache.present) as present:
        assert len(b.serve(prompt(9, "new", system), own=length).saved) == 9
        assert len(b.serve(prompt(12, "new", system), own=length).loaded) == 9
    assert all(shared.isdisjoint(call.args[0]) for call in present.call_args_list)


@pytest.mark.parametrize("is_saved", [True, False])
def test_a_next_turn_on_another_host_briefly_waits_for_the_output_to_be_saved(
    cluster, engine, is_saved
):
    a, b, turn, tables = engine(cluster, "a"), engine(cluster, "b"), prompt(15), [range(16)]
    answering, _ = a.admit(turn[:5])
    a._save(answering)
    answering.block_hashes, answering.num_tokens = turn, 15 * BLOCK_TOKENS + 1
    assert a._save(answering) == []
    following = Request("next", prompt(17), *[17 * BLOCK_TOKENS + 1] * 2)
    assert b._scheduler.matched(following, 0, 0) is None
    assert loads(b, prompt(3, "another answer", turn[:5])) == "a" * 5
    if is_saved:
        answering.num_computed_tokens = answering.num_tokens
        a._scheduler.finishing(answering, tables)
        a.finish(answering)
        assert len(a._save(answering)) == 10
    assert b._scheduler.matched(following, 0, SECOND_NS) == (15 if is_saved else 5) * BLOCK_TOKENS


def test_prompts_may_diverge_and_change_hosts_within_a_run(cluster, engine):
    a, b, c = (engine(cluster, host) for host in "abc")
    one, other = prompt(4, "one", prompt(5)), prompt(2, "other", prompt(5))
    a.serve(prompt(6))
    b.serve(one)
    c.serve(other)
    a.serve(prompt(1, "more", other))
    for reader in (a, b, c):
        assert loads(reader, prompt(6)) == "aaaaaa"
        assert loads(reader, one) == "aaaaabbbb"
        assert loads(reader, prompt(1, "more", other)) == "aaaaacca"


def test_two_hosts_may_concurrently_save_prompts_with_a_common_prefix(cluster, engine):
    a, b, c = (engine(cluster, host) for host in "abc")
    one, other = prompt(2, "one", prompt(1)), prompt(2, "other", prompt(1))
    (first, _), (second, _) = a.admit(one), b.admit(other)
    a._save(first), b._save(second)
    assert (loads(c, one), loads(c, other)) == ("aaa", "bbb")


def test_hashed_blocks_are_found_and_continued(cluster, engine):
    hashed, a = engine(cluster, "c", placement="hash"), engine(cluster, "a")
    assert hashed.serve(prompt(42)).saved == BlockKeys(FINGERPRINT, 0, RUN).of(prompt(42))
    assert not entries(hashed)
    assert a.nodes(a.serve(prompt(45)).saved) == ["a"] * 3
    assert loads(engine(cluster, "b"), prompt(45)) == loads(hashed, prompt(45)) + "aaa"


def test_no_single_entry_is_needed_and_the_writers_host_restores_the_first(cluster, engine):
    a, b = engine(cluster, "a"), engine(cluster, "b")
    a.serve(prompt(18))
    kv = a.cache.client
    for key, value in list(kv.scan(ENTRY_PREFIX)):
        kv.delete(key)
        assert loads(b, prompt(18)) == "a" * 18
        kv.put(key, value)
    assert kv.delete_range(ENTRY_PREFIX) == 7, "the first has a spare"
    assert [loads(one, prompt(18)) for one in (b, a, b)] == ["", "a" * 18, "a" * 18]


@pytest.mark.parametrize(
    "value",
    [b"", b"\xff" * 15, b"\1" * 100_000, DirectoryEntry(1 << 63, [(99, 9999)]).encode()],
    ids=["empty", "other format", "huge", "wrong and from the future"],
)
def test_a_bad_entry_is_a_miss_until_the_blocks_are_saved_again(cluster, engine, value):
    a, b, c = (engine(cluster, host) for host in "abc")
    a.serve(prompt(7))
    keys = entries(a)
    a.cache.client.batch_delete(keys)
    a.cache.client.batch_put(dict.fromkeys(keys, value), write_once=True)
    assert not b.serve(prompt(10)).loaded
    assert loads(c, prompt(10)) == "b" * 10


def test_blocks_after_an_evicted_prefix_are_not_saved_again(cluster, engine):
    a, b = engine(cluster, "a"), engine(cluster, "b")
    a.cache.client.batch_delete(a.serve(prompt(60)).saved[:20])
    assert len(b.serve(prompt(60)).saved) == 20
    assert loads(engine(cluster, "c"), prompt(60)) == "b" * 20 + "a" * 40


def test_a_hole_is_filled_on_the_host_that_computes_it(cluster, engine):
    a, b, c = (engine(cluster, host) for host in "abc")
    a.cache.client.batch_delete(a.serve(prompt(10)).saved[3:5])
    assert len(b.serve(prompt(10)).saved) == 2
    assert loads(c, prompt(10)) == "aaabbaaaaa"


def buckets(engine, keys):
    return [place.bucket for place in engine.cache.client.locate(keys)]


@pytest.mark.parametrize("host", ["a", "elsewhere"])
def test_each_conversation_uses_one_bucket_and_a_shared_system_prompt_still_spreads_them(
    cluster, engine, host
):
    one, system, used = engine(cluster, host), prompt(6, "system"), set()
    one.serve(system)
    for name in "0123456789":
        saved = [key for n in (13, 14, 30) for key in one.serve(prompt(n, name, system)).saved]
        (bucket,) = set(buckets(one, saved[2:]))  # The first two complete a shared run.
        used.add(bucket)
    assert len(used) > 1


def test_the_writers_host_finds_a_conversation_behind_a_shared_prefix_without_entries(
    cluster, engine
):
    a, system = engine(cluster, "a"), prompt(8, "system")
    for name in "01234":
        a.serve(prompt(30, name, system))
    a.cache.client.delete_range(ENTRY_PREFIX)
    assert loads(engine(cluster, "a"), prompt(30, "4", system)) == "a" * 38


def test_a_hit_continues_after_an_evicted_prefix_which_is_then_saved_again(cluster, engine):
    a, b, c = (engine(cluster, host) for host in "abc")
    system = prompt(16, "system")
    evicted, conversation = a.serve(system).saved, prompt(12, "turns", system)
    b.serve(conversation)
    a.cache.client.batch_delete(evicted)
    a.cache.client.delete_range(ENTRY_PREFIX)
    served = b.serve(conversation, own=16)
    assert (len(served.loaded), len(served.saved)) == (12, 16)
    assert loads(c, conversation) == "b" * 28


def test_an_engine_uses_all_nodes_of_its_host_or_one_of_another(cluster, engine):
    with_all, without = engine(cluster, ""), engine(cluster, "elsewhere")
    assert len(set(without.nodes(without.serve(prompt(3)).saved))) == 1
    assert set(with_all.nodes(with_all.serve(prompt(64)).saved)) == set("abc")
    assert len(loads(without, prompt(64))) == 64


def test_usage_reports_include_how_many_loaded_bytes_were_local(cluster, engine):
    a, b = engine(cluster, "a"), engine(cluster, "b")
    a.serve(prompt(3))
    with mock.patch.object(b.cache.client, "report_usage", return_value=False) as report:
        b.serve(prompt(4), own=3)
        assert loads(b, prompt(4)) == "aaab"
        assert b.cache.usage.close(FOREVER_S)
    counts = report.call_args.args[0].counts
    assert (counts["loaded_bytes"], counts["local_bytes"]) == (4 * BLOCK_BYTES, BLOCK_BYTES)
    assert counts["saved_tokens"] == FINGERPRINT.block_tokens


# -- ranks that hold the same bytes


def load_on_ranks(cluster, engine, running, **options):
    """Loads a remote hit on some of eight ranks. Returns how often its node has served it."""
    engine(cluster, "a", 1).serve(prompt(64))
    ranks = [engine(cluster, "b", 1, path="tcp", **options) for _ in running]
    _, plan = ranks[0].admit(prompt(64))

    def hits():
        (stats,) = ranks[0].cache.client.stats(nodes="a").values()
        return stats.figures["hits_total"]

    before = hits()
    workers = [
        ConnectorWorker(one.cache, one.pages, 0, one.options, Tally(), rank=rank, replicas=8)
        for rank, one in zip(running, ranks, strict=True)
    ]
    for worker in workers:
        worker.start_loads(plan._replace(hosts="b" * 8))
    for worker, one in zip(workers, ranks, strict=True):
        assert list(wait_for(worker.take_finished, "the load ends").values()) == [[]]
        assert (one.pages.rows[:64] == one.pages.content(prompt(64))).all()
    return (hits() - before) / 64


def test_eight_ranks_fetch_a_remote_hit_once(cluster, engine, monkeypatch):
    monkeypatch.setattr(relay, "TTL_S", FOREVER_S)
    assert load_on_ranks(cluster, engine, range(8), relay_wait_s=FOREVER_S) == 1


def test_ranks_fetch_a_shared_part_once_and_each_its_own_part(cluster, engine, monkeypatch):
    monkeypatch.setattr(relay, "TTL_S", FOREVER_S)
    names = prompt(RUN)
    transfer = Transfer(1, "r", [Run(names[0], names, list(range(RUN)))])
    own = [prompt(RUN, f"rank {rank}") for rank in range(2)]

    def start(rank, host):
        one, draft = (
            engine(cluster, host, 1, path="tcp", relay_wait_s=FOREVER_S),
            ArrayPages(RUN, BLOCK_BYTES),
        )
        parts = {"writer": not rank, "more_groups": [GroupMemory(draft, 1 + rank, part_of=0)]}
        made = ConnectorWorker(
            one.cache, one.pages, 0, one.options, Tally(), rank=rank, replicas=2, **parts
        )
        return made, one.pages, draft

    for rank in range(2):
        worker, target, draft = start(rank, "a")
        target.compute(range(RUN), names), draft.compute(range(RUN), own[rank])
        worker.start_saves(StepPlan(FINGERPRINT, [], [transfer]))
        assert not wait_for(worker.take_saved, "the save ends").failed
    observer, shared = engine(cluster, "a"), BlockKeys(FINGERPRINT, 0, RUN).of(names)
    assert len(list(observer.cache.client.scan_keys("kv:"))) == 3 * RUN
    host = min({*"abc"} - {*observer.nodes(shared)})
    ranks, fetched, get = [start(rank, host) for rank in range(2)], [], Client.batch_get_into

    def counted(client, keys, *arguments, **options):
        fetched.extend(key for key in keys if key.startswith(b"kv:"))
        return get(client, keys, *arguments, **options)

    monkeypatch.setattr(Client, "batch_get_into", counted)
    for worker, _, _ in ranks:
        worker.start_loads(StepPlan(FINGERPRINT, [transfer], [], [host] * 2))
    for (worker, target, draft), of_draft in zip(ranks, own, strict=True):
        assert wait_for(worker.take_finished, "the load ends") == {"r": []}
        assert target.count_wrong(slice(RUN), names) == draft.count_wrong(slice(RUN), of_draft) == 0
    assert len(fetched) == len(set(fetched)) == 3 * RUN


def test_ranks_fetch_the_parts_of_stopped_ranks_themselves(cluster, engine):
    assert 1 < load_on_ranks(cluster, engine, [0, 5]) <= 3


def test_a_missing_relay_copy_is_read_from_the_original_node(cluster, engine, monkeypatch):
    gone = lambda self, keys, *_: [b"gone" + key for key in keys]  # noqa: E731
    monkeypatch.setattr(relay.RankRelay, "await_parts", gone)
    assert load_on_ranks(cluster, engine, [0]) == 1 + 1 / 8, "the rank has also fetched its part"


def relaying(cluster, engine, **options):
    """Returns two ranks on one host, and the plan for a hit that lies on two other hosts."""
    engine(cluster, "a", 1).serve(prompt(32))
    engine(cluster, "c", 1).serve(prompt(64), 32)
    ranks = [engine(cluster, "b", 1, relay_wait_s=FOREVER_S, **options) for _ in range(2)]
    return ranks, ranks[0].admit(prompt(64))[1]._replace(hosts="bb")


def failed_blocks(ranks, plan):
    workers = [
        ConnectorWorker(one.cache, one.pages, 0, one.options, Tally(), rank=rank, replicas=2)
        for rank, one in enumerate(ranks)
    ]
    for worker in workers:
        worker.start_loads(plan)
    return [list(*wait_for(each.take_finished, "the load ends").values()) for each in workers]


def test_a_relay_fetches_from_all_nodes_into_registered_memory_while_it_loads(
    cluster, engine, monkeypatch
):
    monkeypatch.setattr(relay, "TTL_S", FOREVER_S)
    monkeypatch.setattr("p2pkv.adapters.worker.loads.PART_BYTES", 2 * BLOCK_BYTES)
    ranks, plan = relaying(cluster, engine)
    rank, client, at_once = ranks[0], ranks[0].cache.client, ranks[0].cache.config.load_batches
    get, scatter, fetched = client.batch_get_into, rank.pages.scatter, []
    together = threading.Barrier(at_once, timeout=30)

    def get_together(keys, targets, **options):
        if not keys[0].startswith(relay.PREFIX):
            client._memory.view(address_of(targets[0]), BLOCK_BYTES)  # It must be registered.
            fetched.append(rank.nodes(keys)[0])
            together.wait()
        return get(keys, targets, **options)

    def scatter_late(*arguments):
        wait_for(lambda: len(fetched) > at_once, "the next windows are fetched")
        scatter(*arguments)

    monkeypatch.setattr(client, "batch_get_into", get_together)
    monkeypatch.setattr(rank.pages, "scatter", scatter_late)
    assert failed_blocks(ranks, plan) == [[], []]
    assert (len(fetched), set(fetched[:at_once])) == (16, {"a", "c"})
    assert all((one.pages.rows[:64] == one.pages.content(prompt(64))).all() for one in ranks)
    assert not [each for each in threading.enumerate() if each.name.startswith("p2pkv-relay")]


def test_a_relay_waits_no_longer_than_its_load_may_take(cluster, engine):
    ranks, plan = relaying(cluster, engine)
    (load,) = plan.loads
    failed_blocks(ranks[:1], plan._replace(loads=[load._replace(within_s=0.05)]))


# -- with other features


@pytest.mark.long
def test_blocks_outlive_a_death_with_two_copies_and_a_drain(etcd, stack, engine):
    cluster = on_hosts(stack.enter_context(Cluster(0, etcd=etcd, replication_factor=2)))
    a, b = engine(cluster, "a"), engine(cluster, "b")
    a.serve(prompt(30))
    cluster["a"].kill()
    cluster["a"].expire()
    assert len(loads(b, prompt(30))) == 30
    cluster.wait(lambda: not cluster.owned("a"), "the backups take over")
    assert len(a.serve(prompt(40)).saved) == 10
    cluster["b"].terminate()
    cluster.wait(lambda: loads(b, prompt(40)) == "c" * 40, "the last node has all blocks")


def test_other_hosts_hit_during_a_restart_and_conversations_return_to_the_local_node(
    etcd, stack, engine, monkeypatch
):
    cluster = on_hosts(stack.enter_context(Cluster(0, etcd=etcd, on_stop="keep")))
    system = prompt(8, "system")
    of_a, of_b = prompt(24, "a", system), prompt(24, "b", system)
    another = prompt(24, "another", system)
    engine(cluster, "a").serve(of_a)
    engine(cluster, "a").serve(another)
    engine(cluster, "b").serve(of_b)
    soon = {"lookup_timeout_s": 1.0, "probe_timeout_s": 1.0, "failures_max": 1}
    a, b, c = (engine(cluster, host, cache=PATIENT | soon) for host in "abc")
    cluster["a"].terminate()

    def serves(one, names, own, loaded):
        return lambda: len(one.serve(names, own).loaded) == loaded

    cluster.wait(serves(b, of_b, 8, 24), "the hit goes on from the engine's own blocks")
    cluster.wait(
        lambda: b.serve(of_b, 8) and loads(b, of_b) == "b" * 32, "the system prompt is saved again"
    )
    cluster.wait(lambda: len(loads(c, of_b)) == 32, "other hosts find it")
    of_a = prompt(4, "a2", of_a)
    monkeypatch.setattr(placer, "REPLACING_EVERY_NS", FOREVER_S * SECOND_NS)
    monkeypatch.setattr(placer, "REPLACING_NS", 0)
    cluster.wait(serves(a, of_a, 8, 28), "one conversation is saved on another host")
    assert not a.serve(prompt(4, "a2", another), 8).saved, "the others wait for their node"
    new = prompt(32, "new", system)
    assert len(a.serve(new, 8).saved) == 32

    cluster["a"].start()
    cluster.wait_settled()
    cluster.wait(lambda: loads(a, of_a)[:32] == "a" * 32, "the kept blocks are loaded at home")
    assert loads(engine(cluster, "a"), of_a)[:32] == "a" * 32, "also by an engine that is new"
    served = a.serve(new, 8)
    assert set(a.nodes(served.loaded)) & set("bc")
    assert a.nodes(served.saved) == ["a"] * 32, "a conversation that began meanwhile comes home too"
    assert loads(a, new) == "a" * 40
    assert not a.serve(new, 8).saved
    monkeypatch.setattr(search_plan, "ENTRY_SETTLED_NS", 0)
    loads(a, of_a)
    other = engine(cluster, "elsewhere")
    blocks = [key for key, _ in other.cache.client.scan_keys("kv:")]
    other.cache.client.batch_delete([k for k in blocks if other.nodes([k]) != ["a"]])
    cluster.wait(lambda: loads(other, of_a) == "a" * 32, "the entries lead there again")


def test_a_tenants_engine_saves_in_its_zone_while_its_node_drains(etcd, stack, engine, tmp_path):
    key = key_file(tmp_path / "key", NEW)
    cluster = Cluster(0, etcd=etcd, key_file=key, move_bytes_per_s=64 << 10)
    zones = {"a": "near", "b": "far", "c": "near"}
    on_hosts(stack.enter_context(cluster), lambda host: {"zone": zones[host]})
    a = engine(cluster, "a", key_file=str(cluster.add_tenant("team")))
    for number in range(8):  # These make the drain last.
        a.serve(prompt(64, str(number)))
    with cluster.client() as kv:
        kv.drain("a")
    cluster.wait(lambda: a.cache.survey.ask() or len(a.cache.survey.choice.sizes) == 2, "it drains")
    saved = [key for number in range(8) for key in a.serve(prompt(4, f"new {number}")).saved]
    assert set(a.nodes(saved)) == {"c"}
    assert cluster.owned("a")


@pytest.mark.long_unless("1")
@pytest.mark.parametrize("copies", [1, 2])
def test_disks_with_a_spent_budget_take_a_tenants_prompt_whole_or_not_at_all(
    etcd, stack, engine, tmp_path, copies
):
    key = key_file(tmp_path / "key", NEW)
    cluster = Cluster(0, etcd=etcd, key_file=key, replication_factor=copies)
    disk = {"disk_limit": 256 << 20, "disk_writes_per_day": 1e-6}
    on_hosts(stack.enter_context(cluster), lambda host: disk | {"disk_path": str(tmp_path / host)})
    tenant, kv = str(cluster.add_tenant("team")), stack.enter_context(cluster.client())
    a, b, c = engines = [engine(cluster, host, key_file=tenant) for host in "abc"]

    def written():
        assert all(each.cache.offer_pool.idle(FOREVER_S) for each in engines)
        return sum(node.figures["disk_written_total"] for node in kv.stats().values())

    with mock.patch.object(placer.DiskAdmissionSender, "submit"):
        for each, name in zip(engines, "abc", strict=True):
            each.serve(prompt(10, name))
    for survey in (a.cache.survey, b.cache.survey):
        wait_for(lambda survey=survey: survey.ask() or len(survey.behind) == 3)
    before = written()
    with mock.patch.object(placer.DiskAdmissionSender, "submit"):
        if copies == 1:
            a.serve(prompt(RUN // 2))
        c.serve(prompt(10, "declined"))
    # With one copy, the prompt's start lies on another host. Backups get it with a later offer.
    wait_for(lambda: b.serve(prompt(30)) and written() == before + copies * 2 * 30)
    b.serve(prompt(20, "declined"))
    assert written() == before + copies * 2 * 30


@pytest.mark.long
def test_a_tenants_full_node_overflows_and_its_disk_keeps_blocks_and_entries(
    etcd, stack, engine, tmp_path
):
    key = key_file(tmp_path / "key", NEW)
    cluster = Cluster(0, etcd=etcd, key_file=key, memory_limit_bytes=8 << 20, on_stop="keep")
    disk = {"disk_limit": 256 << 20}
    on_hosts(stack.enter_context(cluster), lambda host: disk | {"disk_path": str(tmp_path / host)})
    tenant = str(cluster.add_tenant("team"))
    a, b = (engine(cluster, host, key_file=tenant) for host in "ab")
    nodes, a.cache.survey_soon = [], lambda: None
    for number in range(80):
        a.cache.survey.ask()
        nodes += a.nodes(a.serve(prompt(16, str(number))).saved)
    assert set(nodes[:200]) == {"a"}
    assert min(map(nodes.count, "abc")) > len(nodes) / 5
    again, nodes = engine(cluster, "a", key_file=tenant), []
    for number in range(12):  # These are less than its node holds.
        again.cache.survey.ask()
        nodes += again.nodes(again.serve(prompt(16, f"later {number}")).saved)
    assert nodes.count("a") < 0.75 * len(nodes), "a new engine goes on using the other nodes"
    cluster["a"].terminate()
    cluster["a"].start()
    cluster.wait(lambda: len(loads(b, prompt(16, "0"))) == 16, "the first prompt is loaded")


def test_the_copies_of_a_relay_are_not_written_to_disk(etcd, tmp_path):
    disk = {"disk_limit": 256 << 20, "disk_path": str(tmp_path)}
    with Cluster(1, etcd=etcd, **disk) as cluster, cluster.client() as kv:
        kv.put("copy", b"v", write_once=True, batch=True, ttl=relay.TTL_S)
        kv.put("block", b"vv", write_once=True, batch=True, ttl=FOREVER_S)
        on_disk = lambda: kv.stats().popitem()[1].figures["disk_value_bytes"]  # noqa: E731
        assert cluster.wait(on_disk, "the block is written") == 2


@pytest.mark.long
def test_the_fleet_benchmark_compares_placement_policies(tmp_path):
    turns = [(turn, session) for turn in range(1, 9) for session in range(40)]
    rows = [
        {"timestamp": at, "input_length": 4096 * turn, "hash_ids": [*range(s * 99, s * 99 + 64)]}
        for at, (turn, s) in enumerate(turns)
    ]
    (trace := tmp_path / "trace.jsonl").write_text("\n".join(map(json.dumps, rows)))
    arguments = "--trace", trace, "--routers", "any", "--memory", "300", "--json"
    out = subprocess.check_output([sys.executable, BENCHMARKS / "fleet.py", *arguments])
    arms = {row["arm"]: row for row in json.loads(out.splitlines()[-1])["rows"]}
    assert arms["host"]["found_share"] == arms["hash"]["found_share"] > arms["alone"]["found_share"]
    assert arms["hash-2"]["after_kill_share"] == 1 > arms["host"]["after_kill_share"]


def test_the_engine_of_a_node_32_times_smaller_keeps_its_blocks_local(etcd, engine):
    with Cluster(0, etcd=etcd, bucket_count=256) as cluster:
        on_hosts(cluster, lambda host: {"memory_limit_bytes": (8 if host == "a" else 256) << 20})
        assert cluster.owned("a") <= 4
        with closing(a := engine(cluster, "a")):
            for name in "pq":
                a.serve(prompt(30, name))
                assert loads(a, prompt(31, name)) == "a" * 30
