"""A worker on the mock of a GPU saves a prompt in batches, several of which are in flight."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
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
from p2pkv.adapters.blocks.plans import RecencyUpdate, StepPlan
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.client_access import ClientAccess
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol.wire import Touching
from p2pkv.testing.waiting import wait_for

MEMORY, ROWS = 64 << 20, BLOCKS // BATCHES
VALUE_BYTES = BLOCK_BYTES // SHARDS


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


def copied_values(rank: Rank) -> int:
    """Returns how many values the GPU has copied to the host since the last call."""
    sizes = [int(line.split()[1]) for line in rank.gpu.log if line.startswith("to_host")]
    rank.gpu.log.clear()
    return sum(sizes) // VALUE_BYTES


def allocations(kv: Client) -> float:
    return sum(stats.figures["allocations"] for stats in kv.stats().values())


def fill(kv: Client, memory: int) -> tuple[list[str], bytes]:
    """Turns the node's memory over, and returns the keys and their common value."""
    keys, value = [f"filler{n}" for n in range(2 * memory // VALUE_BYTES)], os.urandom(VALUE_BYTES)
    for first in range(0, len(keys), 64):
        kv.batch_put(dict.fromkeys(keys[first : first + 64], value))
    return keys, value


def test_a_save_skips_the_values_that_exist(cluster: Cluster, cache: Cache) -> None:
    with a_rank(cache) as rank:
        rank.save()
        assert copied_values(rank) == BLOCKS * SHARDS
        cache.client.batch_delete([rank.keys[1][2], rank.keys[0][-1]])
        rank.save()
        assert copied_values(rank) == 2
        rank.check_load()
        assert rank.tally.take()["saved_blocks"] == 2 * BLOCKS
    with cluster.client(checksums="always") as verifying:
        assert all(verifying.batch_get(rank.keys[0]))


def test_the_batches_of_a_save_are_in_flight_together(cache: Cache) -> None:
    together, store = threading.Barrier(BATCHES), cache.store

    def store_together(*arguments: Any, **options: Any) -> Any:
        together.wait(60)
        return store(*arguments, **options)

    with a_rank(cache) as rank, mock.patch.object(cache, "store", store_together):
        rank.save()
        rank.check_load()


def test_a_write_back_saves_only_missing_blocks_and_respects_its_deadline(cache: Cache) -> None:
    with a_rank(cache) as rank:
        rank.save()
        copied_values(rank)
        cache.client.batch_delete([key for keys in rank.keys for key in keys[2:]])
        recency = RecencyUpdate(engine=1, how=Touching.USED, shards={0: range(SHARDS)}, before=None)
        plan = StepPlan(FINGERPRINT, [], [rank._transfers(SAVED)[0]._replace(recency=recency)])
        assert not rank.worker.write_back_now(plan, 0)
        assert rank.worker.write_back_now(plan, 60)
        assert copied_values(rank) == (BLOCKS - 2) * SHARDS
        rank.check_load()


def test_a_save_reaches_both_of_two_copies(etcd: EtcdCluster) -> None:
    settings = {"memory_limit_bytes": MEMORY, "prefault": True, "bucket_count": 1}
    with Cluster(2, etcd=etcd, replication_factor=2, **settings) as cluster:
        cluster.wait_copied()
        with cache_of(cluster) as cache, a_rank(cache) as rank:
            rank.save()
            rank.check_load()

            def least_held() -> float:
                return min(stats.figures["value_bytes"] for stats in cache.client.stats().values())

            wait_for(lambda: least_held() >= BLOCKS * BLOCK_BYTES, "the backup has applied all")


def test_a_save_copies_only_the_blocks_before_the_first_nan(cache: Cache) -> None:
    with a_rank(cache) as rank:
        rank.spoil(ROWS + 1)
        rank.save()
        assert copied_values(rank) == (ROWS + 1) * SHARDS


def test_a_cancelled_save_keeps_its_start_and_begins_no_further_batch(cache: Cache) -> None:
    with a_rank(cache, staging_bytes=8 * BLOCK_BYTES) as rank:  # A batch has one block.
        cancel = StepPlan(FINGERPRINT, [], [])._replace(cancelled=[1])
        store = cache.store

        def store_and_cancel(keys: Any, *arguments: Any, **options: Any) -> Any:
            if keys[0] == rank.keys[0][4]:
                rank.worker.start_saves(cancel)
            return store(keys, *arguments, **options)

        with mock.patch.object(cache, "store", store_and_cancel):
            rank.save()
        assert rank.worker.take_saved().failed == {1}
        assert (allocations(cache.client), rank.gpu.library.copying) == (0, {})
        exist = cache.client.batch_exists(rank.keys[0])
        assert (all(exist[:2]), exist[4], any(exist[7:])) == (True, True, False)


@pytest.mark.timed
def test_a_kernel_that_outlasts_the_timeout_fails_no_save(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    timeout_s = 1.5
    with cache_of(cluster) as cache, a_rank(cache) as rank:
        monkeypatch.setattr(cache, "patience", lambda size: timeout_s)
        # The first copy is that of the index, which precedes the kernel.
        rank.gpu.library.before_copies = lambda: time.sleep(timeout_s)
        rank.save()
        assert not rank.worker.take_saved().failed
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


def test_a_failed_kernel_fails_the_save_and_leaves_nothing_behind(cache: Cache) -> None:
    with a_rank(cache) as rank:
        effects = [mock.DEFAULT, RuntimeError, mock.DEFAULT]
        with mock.patch.object(rank.pages, "gather", wraps=rank.pages.gather, side_effect=effects):
            rank.save()
        assert (allocations(cache.client), rank.gpu.library.copying) == (0, {})
        assert rank.worker.take_saved().failed == {1}
        rank.save()
        rank.check_load()


def test_a_tenant_with_room_for_one_batch_loses_no_put(cluster: Cluster) -> None:
    share = 1.5 * ROWS * BLOCK_BYTES / MEMORY
    file = cluster.add_tenant("tiny", trusted=True, memory_max=share)
    with cache_of(cluster, key_file=str(file)) as cache, a_rank(cache) as rank:
        for _ in range(10):
            cache.client.batch_delete([key for keys in rank.keys for key in keys])
            rank.save()
            assert not rank.worker.take_saved().failed


def test_a_tenant_saves_beside_anothers_guarantee(cluster: Cluster, etcd: EtcdCluster) -> None:
    key = cluster["n0"].config.key_file
    with Cluster(1, etcd=etcd, memory_limit_bytes=MEMORY, prefault=True, key_file=key) as own:
        own.add_tenant("large", memory_min=0.99)
        file = own.add_tenant("guest", trusted=True)
        with cache_of(own, key_file=str(file)) as cache, a_rank(cache) as rank:
            rank.save()
            rank.check_load()


def test_eight_ranks_save_on_a_small_full_node(etcd: EtcdCluster) -> None:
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
        assert allocations(kv) == 0
        for rank in ranks:
            rank.check_load()


@pytest.mark.timed
def test_a_dma_after_the_allocations_deadline_overwrites_no_value(etcd: EtcdCluster) -> None:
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

        def gather_late(device: int, runs: Any, stream: int) -> None:
            with first:
                if not fillers:
                    stall()
            gather(device, runs, stream)

        first, gather = threading.Lock(), rank.gpu.gather
        with mock.patch.object(rank.gpu, "gather", gather_late):
            rank.save()
        keys, value = fillers
        are_intact = set(kv.batch_get(keys)) == {None, value}
        assert are_intact
        rank.check_load()
