"""The halves of vLLM's connector with real nodes; vLLM itself is in tests/engines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
import pytest
from clusters import Cluster
from timeouts import with_timeouts
from vllmside import FINGERPRINT, Memory, Pool, chain, request, runs_of, scheduling_of

from p2pkv.adapters.blocks.lookups import Lookups
from p2pkv.adapters.blocks.plans import StepPlan, Transfer
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.fingerprint.announcing import RECORDS
from p2pkv.adapters.keys import BlockKeys
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.worker.worker import ConnectorWorker
from p2pkv.clock import SECOND_NS, monotonic
from p2pkv.errors import ConfigError
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import TIMEOUT_S, wait_for

COUNT = 20
OPTIONS = Options(blocks_per_group=8, staging_bytes=2 * 4 * 3 * Memory.block_bytes)
HASTY = CacheConfig(lookup_timeout_s=0.3, transfer_timeout_s=0.3, open_first_s=0.2, open_last_s=0.5)
CHAIN = chain(COUNT)
KEYS = BlockKeys(FINGERPRINT, 0, 8).of(CHAIN)
TRANSFER = Transfer(1, "r", runs_of(CHAIN, range(COUNT), 0, COUNT, 8))
VALUES = {block: bytes([block]) * Memory.block_bytes for block in range(COUNT)}


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(3, etcd=etcd) as cluster:
        yield cluster


@pytest.fixture
def cache(cluster: Cluster, cache_config: CacheConfig) -> Iterator[Cache]:
    # By sockets: what a stopped node holds could still be read from its memory on this host.
    with Cache(cluster.client(path="tcp"), cache_config, owned=True) as cache:
        cache.connect(30.0)
        cache.client.delete_range("")
        yield cache


@contextmanager
def worker(cache: Cache, blocks: dict[int, bytes]) -> Iterator[tuple[ConnectorWorker, Memory]]:
    memory = Memory(dict(blocks))
    half = ConnectorWorker(cache, memory, 0, OPTIONS, Tally())  # type: ignore[arg-type]
    yield half, memory
    assert half.settle(30.0)


def load(half: ConnectorWorker) -> set[int]:
    """The blocks that failed, once the engine has been told."""
    half.start_loads(StepPlan(FINGERPRINT, [TRANSFER], []))
    return set(wait_for(half.take_finished, "the load has not ended")["r"])


def save(half: ConnectorWorker) -> None:
    half.start_saves(StepPlan(FINGERPRINT, [], [TRANSFER]))
    wait_for(half.take_saved, "the save has not ended")


def matched(cache: Cache, **changes: Any) -> int:
    """Blocks that a scheduler finds."""
    lookups = Lookups(cache, 0.002, Tally())
    scheduling = scheduling_of(lookups, OPTIONS, Pool(1), pace=cache.pace)
    r = request(4 * COUNT + 1, **changes)

    def found() -> list[int]:
        tokens = scheduling.matched(r, 0, monotonic())
        return [] if tokens is None else [tokens // 4]

    return int(wait_for(found, "the lookup has not ended")[0])


def test_saved_blocks_load_unchanged_and_are_not_overwritten(cache: Cache) -> None:
    with worker(cache, VALUES) as (writer, memory):
        save(writer)
        memory.blocks = dict.fromkeys(VALUES, bytes(Memory.block_bytes))
        save(writer)
    assert matched(cache) == COUNT
    with worker(cache, {}) as (reader, memory):
        assert load(reader) == set()
        assert memory.blocks == VALUES


def test_a_worker_loads_and_saves_on_the_threads_of_its_cache(cache: Cache) -> None:
    with worker(cache, VALUES) as (half, _):
        save(half)
        load(half)
    figures = cache.figures()
    assert (figures["stores_done_total"], figures["loads_done_total"]) == (1, 1)


def test_the_scheduler_declines_a_slow_hit_unless_the_request_is_a_handover(cache: Cache) -> None:
    cache.client.batch_put(dict.fromkeys(KEYS, b"v"))
    assert matched(cache) == COUNT
    never_forgotten = monotonic() + 3600 * SECOND_NS
    for _ in range(3):
        cache.pace.computed(COUNT, 1.0)
        cache.pace.loaded(COUNT, COUNT, 100.0, never_forgotten, local=COUNT)
    assert matched(cache) == 0
    assert matched(cache, kv_transfer_params={"p2pkv_blocks": COUNT}) == COUNT


def test_the_log_the_cluster_and_vllm_count_the_same_hits(
    cache: Cache, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    reported: Counter[str] = Counter()
    monkeypatch.setattr(
        cache.client, "report_usage", lambda usage, timeout: reported.update(usage.counts) or True
    )
    cache.usage.count_as(FINGERPRINT)
    for shard in (0, 1):
        cache.client.batch_put(dict.fromkeys(BlockKeys(FINGERPRINT, shard, 8).of(CHAIN[:3]), b"v"))
    tally, r = Tally(), request(4 * 5 + 1)
    lookups = Lookups(cache, 60.0, tally)
    scheduler = scheduling_of(lookups, OPTIONS, Pool(1), ranks=2)
    with caplog.at_level("INFO"):
        for _ in range(2):  # A request is looked up again after a preemption.
            assert scheduler.matched(r, 0, monotonic()) == 4 * 3
            scheduler.allocated(r, [[0]], 0)
    assert cache.usage.close(60.0)
    counts = tally.take()
    assert (counts["hit_blocks"], counts["missed_blocks"]) == (3, 2)
    assert "p2pkv: found 3 of 5 blocks" in caplog.messages
    del reported["overhead_microseconds"]
    assert reported == {"found_tokens": 12, "missed_tokens": 8, "found_keys": 6, "missed_keys": 4}


def test_a_load_fails_a_missing_block_and_all_later_blocks(cache: Cache) -> None:
    with worker(cache, VALUES) as (writer, _):
        save(writer)
    cache.client.delete(KEYS[11])
    assert matched(cache) == 11
    with worker(cache, {}) as (reader, memory):
        assert load(reader) == set(range(11, COUNT))
        assert all(memory.blocks[block] == VALUES[block] for block in range(11))


@pytest.mark.timed
@with_timeouts(HASTY)
def test_lookups_loads_and_saves_time_out_on_paused_nodes_and_then_recover(
    cluster: Cluster, cache: Cache
) -> None:
    with worker(cache, VALUES) as (half, _):
        wait_for(lambda: save(half) or matched(cache) == COUNT, "the blocks are not saved")
        for node in cluster:
            node.pause()
        try:
            assert matched(cache) == 0
            assert load(half) == set(VALUES)
            save(half)
        finally:
            for node in cluster:
                node.resume()
        wait_for(lambda: matched(cache) == COUNT, "blocks are not found again")
        wait_for(lambda: not load(half), "blocks are not loaded again")


# -- who may share


@pytest.fixture
def patient_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.adapters.fingerprint.announcing.TIMEOUT_S", TIMEOUT_S)


@pytest.mark.usefixtures("patient_records")
def test_an_engine_records_its_fingerprint_and_logs_how_others_differ(
    cache: Cache, caplog: pytest.LogCaptureFixture
) -> None:
    other = msgspec.structs.replace(FINGERPRINT, dtype="half")
    stranger = msgspec.structs.replace(FINGERPRINT, model="n")
    for each in (other, stranger, FINGERPRINT, FINGERPRINT):
        caplog.clear()
        with caplog.at_level("WARNING"):
            cache.announce(each)
    (line,) = [record.message for record in caplog.records if record.module == "announcing"]
    assert line == f"p2pkv: blocks of {other.digest()} are not shared: dtype: 'f', not 'half'"
    records = dict(cache.client.scan(RECORDS))
    assert records.keys() == {
        RECORDS.encode() + f.digest().encode() for f in (other, stranger, FINGERPRINT)
    }


@pytest.mark.usefixtures("patient_records")
def test_a_fingerprint_digest_collision_is_refused(cache: Cache) -> None:
    stranger = msgspec.structs.replace(FINGERPRINT, model="n")
    cache.client.put(RECORDS + FINGERPRINT.digest(), msgspec.json.encode(stranger))
    with pytest.raises(ConfigError, match="model: 'm', not 'n'"):
        cache.announce(FINGERPRINT)


@pytest.mark.parametrize("record", [b"", b"{", b"[1]", b'{"model": 7}', b"\xff" * 100])
@pytest.mark.usefixtures("patient_records")
def test_malformed_fingerprint_records_are_ignored(cache: Cache, record: bytes) -> None:
    cache.client.put(RECORDS + "0" * 16, record)
    cache.announce(FINGERPRINT)
    assert cache.client.exists(RECORDS + FINGERPRINT.digest())


@pytest.mark.timed
@with_timeouts(HASTY)
def test_an_engine_starts_without_the_store(cluster: Cluster, cache: Cache) -> None:
    for node in cluster:
        node.pause()
    try:
        cache.announce(FINGERPRINT)
    finally:
        for node in cluster:
            node.resume()
    wait_for(lambda: cache.present([b"none"]) == [False], "the nodes respond again")
