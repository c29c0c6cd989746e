"""A hit in this host's memory waits for no other host and no disk, and queues count as time."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from clusters import Cluster
from support import figure
from vllmside import FINGERPRINT, Memory

from p2pkv.adapters.blocks.plans import Run, StepPlan, Transfer
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.adapters.keys import BlockKeys
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.worker import loads
from p2pkv.adapters.worker.worker import ConnectorWorker
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import TIMEOUT_S, wait_for

BLOCKS = 16
CONFIG = CacheConfig(transfer_timeout_s=10 * TIMEOUT_S, job_age_max_s=10 * TIMEOUT_S)
_prompts = count()


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(0, etcd=etcd) as cluster:
        cluster.add_node("here", host="here", wait=False)
        cluster.add_node("there", host="there", wait=False, published_index=False)
        cluster.wait_settled()
        yield cluster


class Rank:
    """A worker whose batches have one block each, and whose clock only the test moves."""

    def __init__(self, cache: Cache, monkeypatch: pytest.MonkeyPatch) -> None:
        cache.connect(TIMEOUT_S)
        self.cache, self.memory, self.tally, self.now = cache, Memory({}), Tally(), 0.0
        monkeypatch.setattr(loads, "time", SimpleNamespace(perf_counter=lambda: self.now))
        self.worker = ConnectorWorker(cache, self.memory, 0, Options(staging_bytes=1), self.tally)
        self.keys: dict[str, list[bytes]] = {}

    def stored(self, node: str, within_s: float | None = None) -> Transfer:
        """Puts a new prompt on a node, and returns its load."""
        client = self.cache.client
        for job in _prompts:
            blocks = list(range(job * BLOCKS, (job + 1) * BLOCKS))
            hashes = [(b"%8d" % block) * 4 for block in blocks]
            keys = self.keys[str(job)] = BlockKeys(FINGERPRINT, 0, 64).of(hashes)
            if client.locate(keys)[0].member.node == node:
                break
        client.batch_put(dict.fromkeys(keys, bytes(Memory.block_bytes)), write_once=True)
        if node == "here":
            wait_for(lambda: client.batch_get(keys) and all(client._ops.places(keys)), "an index")
        return Transfer(job, str(job), [Run(hashes[0], hashes, blocks)], within_s, length=BLOCKS)

    def start(self, *transfers: Transfer) -> None:
        self.worker.start_loads(StepPlan(FINGERPRINT, list(transfers), []))

    def timings(self) -> list[tuple[float, int]]:
        """Waits for all loads, and returns the seconds and the local blocks of each."""
        assert self.worker.settle(TIMEOUT_S)
        return [(seconds, local) for _, _, seconds, local in self.worker.take_saved().loads]


@pytest.fixture
def rank(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Rank]:
    with Cache(cluster.client(), CONFIG, owned=True, host="here") as cache:
        yield Rank(cache, monkeypatch)


@contextmanager
def stuck_remote_loads(cluster: Cluster, rank: Rank) -> Iterator[None]:
    """Lets remote loads take all the threads and buffers that they can get."""
    remote = [rank.stored("there") for _ in range(CONFIG.threads)]
    cluster["there"].pause()
    try:
        rank.start(*remote)
        wait_for(lambda: rank.worker._load_buffers._waiting, "a remote batch lacks a buffer")
        yield
    finally:
        cluster["there"].resume()


def test_a_local_load_overtakes_blocked_remote_loads(cluster: Cluster, rank: Rank) -> None:
    local = rank.stored("here")
    with stuck_remote_loads(cluster, rank):
        rank.start(local)
        assert wait_for(rank.worker.take_finished, "a load has ended") == {local.request: []}
        assert sorted(rank.memory.blocks) == local.blocks
    assert rank.timings() == [(0, BLOCKS), (0, 0), (0, 0)]


def joined(transfers: list[Transfer]) -> Transfer:
    runs = [run for transfer in transfers for run in transfer.runs]
    return transfers[0]._replace(runs=runs, length=len(runs) * BLOCKS)


@pytest.mark.parametrize("node", ["here", "there"])
def test_queueing_a_long_load_samples_few_keys_and_does_not_wait_for_its_node(
    cluster: Cluster, rank: Rank, monkeypatch: pytest.MonkeyPatch, node: str
) -> None:
    load, jobs = joined([rank.stored(node)] * 400), []
    pool = rank.cache.load_pool.pool_for(is_local=node == "here")
    monkeypatch.setattr(pool, "submit", lambda job: not jobs.append(job))
    look_up = mock.Mock(wraps=rank.cache.host.has_in_memory)
    monkeypatch.setattr(rank.cache.host, "has_in_memory", look_up)
    cluster[node].pause()
    try:
        rank.start(load)
    finally:
        cluster[node].resume()
    assert len(jobs) == 1
    assert [len(call.args[0]) for call in look_up.mock_calls] == [loads.SAMPLED_RUNS]


def test_remote_blocks_that_the_sample_misses_hold_no_local_thread(
    cluster: Cluster, rank: Rank, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loads, "SAMPLED_RUNS", 2)
    nodes, local = ("here", "there", "here"), rank.stored("here")
    mixed = [joined(list(map(rank.stored, nodes))) for _ in range(CONFIG.threads)]
    with stuck_remote_loads(cluster, rank):
        rank.start(*mixed, local)
        assert wait_for(rank.worker.take_finished, "a load has ended") == {local.request: []}
    assert rank.timings().count((0, 2 * BLOCKS)) == len(mixed)
    finished = rank.worker.take_finished()
    assert [finished[load.request] for load in mixed] == [[]] * len(mixed)


def test_a_local_load_has_a_deadline_too(rank: Rank) -> None:
    late, release = rank.stored("here", within_s=100.0), threading.Event()
    for _ in range(CONFIG.threads):
        rank.cache.load_pool.pool_for(is_local=True).submit(Job(release.wait, print))
    rank.start(late)
    rank.now = 101.0
    finished = rank.worker.take_finished()
    release.set()
    assert rank.worker.settle(TIMEOUT_S)
    assert (finished, rank.memory.blocks) == ({late.request: late.blocks}, {})


def test_the_wait_for_the_engines_gpu_work_counts_toward_no_deadline(rank: Rank) -> None:
    burst = [rank.stored("here", within_s=100.0) for _ in range(CONFIG.threads + 1)]
    waiting, release = threading.Event(), threading.Event()
    rank.memory.now = object
    rank.memory.wait_for = lambda marker: (waiting.set(), release.wait(TIMEOUT_S))
    rank.worker.order_loads()
    rank.start(*burst)
    assert waiting.wait(TIMEOUT_S)
    rank.now = 101.0
    assert (rank.worker.take_finished(), rank.memory.blocks) == ({}, {})
    release.set()
    assert rank.timings() == [(0, BLOCKS)] * len(burst)
    assert "load_seconds" not in rank.tally.take()


def test_a_local_submit_load_overtakes_blocked_remote_loads(cluster: Cluster, rank: Rank) -> None:
    keys, done = rank.keys[rank.stored("here").request], SimpleQueue[Any]()
    with stuck_remote_loads(cluster, rank):
        assert rank.cache.submit_load(keys, [bytearray(8) for _ in keys], done.put)
        assert done.get(timeout=TIMEOUT_S) == [8] * BLOCKS
        assert not rank.worker.take_finished()


@pytest.mark.parametrize("is_polled", [True, False])
def test_a_load_whose_deadline_passes_in_the_queue_moves_nothing(
    cluster: Cluster, rank: Rank, is_polled: bool
) -> None:
    late = rank.stored("there", within_s=100.0)
    with stuck_remote_loads(cluster, rank):
        rank.start(late)
        assert not rank.worker.take_finished()
        rank.now = 101.0
        if is_polled:
            assert rank.worker.take_finished() == {late.request: late.blocks}
    assert len(rank.timings()) == CONFIG.threads
    assert rank.worker.take_finished().get(late.request) == (None if is_polled else late.blocks)
    assert rank.memory.blocks.keys().isdisjoint(late.blocks)


def test_the_metric_counts_the_queue_and_the_scheduler_learns_only_the_transfer(
    cluster: Cluster, rank: Rank
) -> None:
    third = rank.stored("there")
    with stuck_remote_loads(cluster, rank):
        rank.start(third)
        rank.now = 7.0
    assert sorted(rank.timings()) == [(0, 0), (7, 0), (7, 0)]
    assert rank.tally.take()["load_seconds"] == 3 * 7


def test_the_duration_of_a_load_cut_short_by_its_deadline_is_extrapolated(
    cluster: Cluster, rank: Rank, monkeypatch: pytest.MonkeyPatch
) -> None:
    third, load = rank.stored("there", within_s=1000.0), rank.cache.load

    def slowly(keys: list[bytes], *arguments: Any, **options: Any) -> list[Any]:
        rank.now += 50 * (keys[0] in rank.keys[third.request])
        return load(keys, *arguments, **options)

    monkeypatch.setattr(rank.cache, "load", slowly)
    with stuck_remote_loads(cluster, rank):
        monkeypatch.setattr(rank.cache.fetch_pool, "submit", lambda job, size: False)
        rank.start(third)
        rank.now = 900.0
    assert (50 * BLOCKS, 0) in rank.timings()
    assert rank.worker.take_finished()[third.request] == third.blocks[2:]


def test_a_load_with_a_missing_value_reports_no_timing(rank: Rank) -> None:
    load = rank.stored("there")
    rank.cache.client.delete(rank.keys[load.request][3])
    rank.start(load)
    assert wait_for(rank.worker.take_finished, "it has ended") == {load.request: load.blocks[3:]}
    assert rank.worker.take_saved() is None


def test_a_hit_on_this_hosts_disk_is_local_only_once_it_is_in_memory(
    etcd: EtcdCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Memory, "block_bytes", 24 << 10)
    small = {"memory_limit_bytes": 4 << 20, "limits": {"message_bytes_max": 1 << 20}}
    with Cluster(0, etcd=etcd, bucket_count=8, disk_writes_per_day=0, **small) as cluster:
        cluster.add_node("here", disk_path=[str(tmp_path)], disk_limit=256 << 20)
        with Cache(cluster.client(), CONFIG, owned=True) as cache:
            rank = Rank(cache, monkeypatch)
            cold = rank.stored("here")

            def is_pushed_out() -> bool:
                wait_for(lambda: not figure(cache.client, "disk_writes_waiting"), "all is written")
                rank.stored("here")
                return not any(cache.host.has_in_memory(rank.keys[cold.request]))

            wait_for(is_pushed_out, "the prompt is only on the disk")
            for local in (None, BLOCKS):
                rank.start(cold)
                assert rank.timings() == [(0, local)]
                assert rank.worker.take_finished() == {cold.request: []}
