"""A worker on the mock of a GPU saves several batches with one allocation and one commit."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

pytest.importorskip("torch")

from clusters import Cluster
from fakecuda.torch_shim import _VIEWS, FakeTorchGpu
from gpuside import BATCHES, BLOCK_BYTES, BLOCKS, LOADED, SAVED, SHARDS, Rank, a_rank, await_index
from keyside import NEW, key_file
from vllmside import FINGERPRINT

from p2pkv import Client
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.vllm.metadata import Ageing, StepPlan
from p2pkv.adapters.vllm.worker import whole_saves
from p2pkv.calls.drivers.blocking_driver import BlockingChannel
from p2pkv.calls.drivers.data_connection import DataConnection
from p2pkv.client_access import ClientAccess
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol.requests import Request
from p2pkv.protocol.wire import Kind, Touching

MEMORY, ROWS = 64 << 20, BLOCKS // BATCHES
VALUE_BYTES = BLOCK_BYTES // SHARDS
Sent = list[tuple[str, int]]
BATCH = [("ALLOC", ROWS), ("COMMIT", ROWS)]


def cache_of(cluster: Cluster, **fields: Any) -> Cache:
    cache = Cache(cluster.client(**fields), CacheConfig(transfer_timeout_s=60.0), owned=True)
    cache.connect(60)
    cluster.wait(
        lambda: cache.get([b"any"]) and ClientAccess(cache.client).has_mapped(b"any"), "mapped"
    )
    return cache


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    key = str(key_file(tmp_path_factory.mktemp("keys") / "key", NEW))
    with Cluster(1, etcd=etcd, memory_limit_bytes=MEMORY, prefault=True, key_file=key) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def cache(cluster: Cluster) -> Iterator[Cache]:
    with cache_of(cluster, checksums="remote") as cache:
        await_index(cache)
        yield cache


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> Sent:
    """Lists the requests about allocations, each with its number of blocks."""
    sent, transmit = [], DataConnection._transmit

    def recording(connection: DataConnection, message: Request, at_once: bool) -> None:
        if message.kind in (Kind.ALLOC, Kind.COMMIT, Kind.ABORT):
            values = message.body.keys if message.kind == Kind.ALLOC else message.body.ids
            sent.append((message.kind.name, len(values) // SHARDS))
        transmit(connection, message, at_once)

    monkeypatch.setattr(DataConnection, "_transmit", recording)
    return sent


def allocations(kv: Client) -> float:
    return sum(stats.figures["allocations"] for stats in kv.stats().values())


def fill(kv: Client, memory: int) -> tuple[list[str], bytes]:
    """Turns the node's memory over, and returns the keys and their common value."""
    keys, value = [f"filler{n}" for n in range(2 * memory // VALUE_BYTES)], os.urandom(VALUE_BYTES)
    for first in range(0, len(keys), 64):
        kv.batch_put(dict.fromkeys(keys[first : first + 64], value))
    return keys, value


def test_a_save_is_one_allocation_and_skips_the_values_that_exist(
    cluster: Cluster, cache: Cache, sent: Sent
) -> None:
    with a_rank(cache) as rank:
        rank.save()
        assert sent == [("ALLOC", BLOCKS), ("COMMIT", BLOCKS)]
        cache.client.batch_delete([rank.keys[1][2], rank.keys[0][-1]])
        rank.save()
        assert sent[2:] == [("ALLOC", BLOCKS), ("COMMIT", 1)]
        rank.check_load()
        assert rank.tally.take()["saved_blocks"] == 2 * BLOCKS
    with cluster.client(checksums="always") as verifying:
        assert all(verifying.batch_get(rank.keys[0]))


def test_a_write_back_saves_only_missing_blocks_and_respects_its_deadline(
    cache: Cache, sent: Sent
) -> None:
    with a_rank(cache) as rank:
        rank.save()
        cache.client.batch_delete([key for keys in rank.keys for key in keys[2:]])
        ageing = Ageing(engine=1, how=Touching.USED, shards={0: range(SHARDS)}, before=None)
        plan = StepPlan(FINGERPRINT, [], [rank._transfers(SAVED)[0]._replace(ageing=ageing)])
        assert not rank.worker.write_back_now(plan, 0)
        assert rank.worker.write_back_now(plan, 60)
        assert sent[2:] == [("ALLOC", BLOCKS - 2), ("COMMIT", BLOCKS - 2)]
        rank.check_load()


def test_with_two_copies_slices_begin_once_the_rate_is_known(etcd: EtcdCluster, sent: Sent) -> None:
    settings = {"memory_limit_bytes": MEMORY, "prefault": True, "bucket_count": 1}
    with Cluster(2, etcd=etcd, replication_factor=2, **settings) as cluster:
        cluster.wait_copied()
        with cache_of(cluster) as cache, a_rank(cache) as rank:
            rank.save()
            cache.client.batch_delete([key for keys in rank.keys for key in keys])
            rank.save()
            assert sent == [*BATCH * BATCHES, ("ALLOC", BLOCKS), ("COMMIT", BLOCKS)]
            rank.check_load()
            # Blocks that exist already cross no link, so they tell a new worker nothing of it.
            rank.worker.release_memory(60)
            rank.worker = Rank(cache, rank.shim).worker
            rank.save()
            cache.client.batch_delete([key for keys in rank.keys for key in keys])
            sent.clear()
            rank.save()
            assert sent == BATCH * BATCHES


def test_a_save_allocates_only_the_blocks_before_the_first_nan(cache: Cache, sent: Sent) -> None:
    with a_rank(cache) as rank:
        rank.spoil(ROWS + 1)
        rank.save()
        assert sent == [("ALLOC", ROWS + 1), ("COMMIT", ROWS + 1)]


def test_a_cancelled_save_keeps_its_start_and_frees_the_rest(cache: Cache, sent: Sent) -> None:
    with a_rank(cache) as rank:
        cancel = StepPlan(FINGERPRINT, [], [])._replace(cancelled=[1])
        rank.gpu.library.before_copies = lambda: rank.worker.start_saves(cancel)
        rank.save()
        assert sent == [("ALLOC", BLOCKS), ("ABORT", ROWS), ("COMMIT", 2 * ROWS)]
        assert rank.worker.take_saved().failed == {1}
        assert (allocations(cache.client), rank.gpu.library.copying) == (0, {})
        assert rank.load() == LOADED[2 * ROWS :]
        assert rank.holds(LOADED[: 2 * ROWS]).equal(rank.computed[:, : 2 * ROWS])


def test_a_slow_slice_commits_in_time_and_leaves_the_rest_to_batches(
    cache: Cache, sent: Sent, monkeypatch: pytest.MonkeyPatch
) -> None:
    times = [0.0]
    monkeypatch.setattr(whole_saves, "time", SimpleNamespace(perf_counter=lambda: times[-1]))
    with a_rank(cache) as rank:
        rank.gpu.library.before_copies = lambda: times.append(45.0)
        rank.save()
        assert sent == [("ALLOC", BLOCKS), ("ABORT", ROWS), ("COMMIT", 2 * ROWS), *BATCH]
        rank.check_load()


@pytest.mark.timed
@pytest.mark.parametrize("is_stalled", [False, True])
def test_a_kernel_that_outlasts_the_timeout_fails_a_slice_only_if_the_node_stalls_too(
    cluster: Cluster, sent: Sent, monkeypatch: pytest.MonkeyPatch, is_stalled: bool
) -> None:
    timeout_s, node, look = 1.5, cluster["n0"], BlockingChannel.look

    def wait_for_gpu() -> None:
        node.pause()  # Otherwise the response to the COMMIT could win a race against the timeout.
        time.sleep(timeout_s)

    def look_and_resume(*arguments: Any) -> None:
        look(*arguments)
        if not is_stalled and sent and sent[-1][0] == "COMMIT":
            node.resume()

    with cache_of(cluster) as cache, a_rank(cache) as rank:
        monkeypatch.setattr(cache, "patience", lambda size: timeout_s)
        monkeypatch.setattr(BlockingChannel, "look", look_and_resume)
        failures = mock.Mock(wraps=cache.calls.prober.failed)
        monkeypatch.setattr(cache.calls.prober, "failed", failures)
        rank.gpu.library.before_copies = wait_for_gpu
        try:
            rank.save()
        finally:
            node.resume()
        assert (bool(rank.worker.take_saved().failed), failures.called) == (is_stalled, is_stalled)
        if is_stalled:  # It is not waited for again, batch by batch.
            assert [kind for kind, _ in sent].count("ALLOC") == 1
        else:
            rank.check_load()


def test_no_kernel_is_launched_for_the_first_time_after_startup(cache: Cache) -> None:
    launched, dispatch = set[str](), FakeTorchGpu.dispatch

    def recording(shim: FakeTorchGpu, call: Any, *arguments: Any, **options: Any) -> Any:
        launched.add(call.__name__)
        return dispatch(shim, call, *arguments, **options)

    with (
        mock.patch.object(FakeTorchGpu, "dispatch", recording),
        a_rank(cache, checks=True) as rank,
    ):
        at_startup = launched | _VIEWS
        rank.spoil(BLOCKS - 1)
        rank.save()
        assert rank.load() == LOADED[-1:]
        rank.pages.clear(LOADED, rank.worker._load_buffers.on_gpu[0].stream)
        assert {"index_put_", "amax"} <= launched <= at_startup


def test_a_failed_kernel_frees_the_slice(cluster: Cluster, cache: Cache, sent: Sent) -> None:
    with a_rank(cache) as rank:
        gather = mock.Mock(wraps=rank.pages.gather, side_effect=[mock.DEFAULT, RuntimeError])
        with mock.patch.object(rank.pages, "gather", gather):
            rank.save()
        assert (sent, rank.gpu.library.copying) == ([("ALLOC", BLOCKS)], {})
        assert rank.worker.take_saved().failed == {1}
        cluster.wait(lambda: not allocations(cache.client), "the slice is freed")
        assert not any(cache.client.batch_exists(rank.keys[0]))
        rank.save()
        rank.check_load()


def test_a_tenants_share_bounds_a_slice(cluster: Cluster, sent: Sent) -> None:
    file = cluster.add_tenant("small", trusted=True, memory_max=0.6)
    with cache_of(cluster, key_file=str(file)) as cache, a_rank(cache) as rank:
        rank.save()
        assert sent == [("ALLOC", 2 * ROWS), ("COMMIT", 2 * ROWS), *BATCH]
        rank.check_load()


def test_a_slice_that_fits_only_in_part_is_stored_in_several_steps(
    cluster: Cluster, sent: Sent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(whole_saves, "SLICE_PARTS", 0.1)
    share = 1.5 * ROWS * BLOCK_BYTES / MEMORY
    file = cluster.add_tenant("tiny", trusted=True, memory_max=share)
    with cache_of(cluster, key_file=str(file)) as cache, a_rank(cache) as rank:
        rank.save()
        assert (sent[0], sent[2][0]) == (("ALLOC", BLOCKS), "ALLOC")
        assert not rank.worker.take_saved().failed
        assert cache.get(rank.keys[1][-1:]) == [rank.computed[:, -1, 1].numpy().tobytes()]


def test_a_tenant_that_may_not_hold_a_slice_falls_back_to_batches(
    cluster: Cluster, etcd: EtcdCluster, sent: Sent
) -> None:
    key = cluster["n0"].config.key_file
    with Cluster(1, etcd=etcd, memory_limit_bytes=MEMORY, prefault=True, key_file=key) as own:
        own.add_tenant("large", memory_min=0.99)
        file = own.add_tenant("guest", trusted=True)
        with cache_of(own, key_file=str(file)) as cache, a_rank(cache) as rank:
            rank.save()
            assert sent == [("ALLOC", BLOCKS), *BATCH * BATCHES]
            rank.check_load()


def test_eight_ranks_save_on_a_small_full_node(etcd: EtcdCluster, sent: Sent) -> None:
    with ExitStack() as stack:
        enter = stack.enter_context
        cluster = enter(Cluster(1, etcd=etcd, memory_limit_bytes=MEMORY // 2, prefault=True))
        fill(kv := enter(cluster.client(path="tcp")), MEMORY // 2)
        caches = [enter(cache_of(cluster)) for _ in range(8)]
        ranks = [enter(a_rank(caches[0]))]
        for cache in caches[1:]:
            ranks.append(Rank(cache, ranks[0].shim))
            stack.callback(ranks[-1].worker.release_memory, 60)
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(Rank.save, ranks))
        assert sorted(sent) == sorted([("ALLOC", 2 * ROWS), ("COMMIT", 2 * ROWS), *BATCH] * 8)
        assert allocations(kv) == 0
        for rank in ranks:
            rank.check_load()


@pytest.mark.timed
def test_a_dma_after_the_allocations_deadline_overwrites_no_value(
    etcd: EtcdCluster, sent: Sent
) -> None:
    with (
        Cluster(
            1, etcd=etcd, memory_limit_bytes=MEMORY, prefault=True, alloc_deadline_s=1.0
        ) as cluster,
        cluster.client(path="tcp") as kv,
        cache_of(cluster) as cache,
        a_rank(cache) as rank,
    ):
        fillers = []

        def stall() -> None:
            cluster.wait(lambda: not allocations(kv), "the allocations expire")
            fillers.extend(fill(kv, MEMORY))

        rank.gpu.library.before_copies = stall
        rank.save()
        assert sent[:4] == [("ALLOC", BLOCKS), ("COMMIT", BLOCKS), *BATCH]
        keys, value = fillers
        are_intact = set(kv.batch_get(keys)) == {None, value}
        assert are_intact
        rank.check_load()
