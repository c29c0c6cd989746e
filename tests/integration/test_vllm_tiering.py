"""The tier below vLLM's host memory, with real nodes. Its class for vLLM is in tests/engines."""

from __future__ import annotations

from collections.abc import Iterator
from unittest import mock

import pytest
from clusters import Cluster
from timeouts import with_timeouts
from vllmside import FINGERPRINT

from p2pkv import clock
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.keys import BlockKeys
from p2pkv.adapters.vllm.tier import lookups
from p2pkv.adapters.vllm.tier.tiering import EndedJob, Tiering
from p2pkv.errors import DeadlineExceeded, InvalidArgument
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for

ROWS, ROW_BYTES = 16, 4096
CHUNKS = [bytes([i]) * 36 for i in range(8)]
HASTY = CacheConfig(lookup_timeout_s=0.3, transfer_timeout_s=0.3, open_first_s=0.2, open_last_s=0.5)


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(2, etcd=etcd) as cluster:
        yield cluster


@pytest.fixture
def cache(cluster: Cluster, cache_config: CacheConfig) -> Iterator[Cache]:
    # By sockets: what a stopped node holds could still be read from its memory on this host.
    with Cache(cluster.client(path="tcp"), cache_config, owned=True) as cache:
        cache.connect(30.0)
        cache.client.delete_range("")
        yield cache


def tier(cache: Cache, fill: int = 0) -> tuple[Tiering, bytearray]:
    """A tier, and its memory, in which each row has a number of its own on top of ``fill``."""
    memory = bytearray(b"".join(bytes([fill + row]) * ROW_BYTES for row in range(ROWS)))
    view = memoryview(memory).cast("B", (ROWS, ROW_BYTES))
    return Tiering(cache, view, BlockKeys(FINGERPRINT, 0, 1)), memory


def row(memory: bytearray, index: int) -> bytes:
    return bytes(memory[index * ROW_BYTES : (index + 1) * ROW_BYTES])


def ended(tiering: Tiering) -> EndedJob:
    (job,) = wait_for(tiering.take_ended, "the job has not ended")
    return EndedJob(*job)


def lookup(tiering: Tiering, chunks: list[bytes], request: str = "r") -> list[bool | None]:
    """As vLLM does: in a step, and again in later steps until there is an answer."""
    for chunk in chunks:
        tiering.lookups.lookup(chunk, request)
    tiering.lookups.step_ended()

    def answers() -> list[bool | None]:
        found = [tiering.lookups.lookup(chunk, request) for chunk in chunks]
        return [] if None in found else found

    return list(wait_for(answers, "no answer"))


def test_chunks_come_back_from_the_rows_they_were_stored_from(cache: Cache) -> None:
    first, _ = tier(cache)
    first.store(1, CHUNKS, [3, 1, 4, 5, 9, 2, 6, 8])
    job = ended(first)
    assert (job.job, job.good, job.whole, job.size) == (1, CHUNKS, True, 8 * ROW_BYTES)
    second, memory = tier(cache, fill=100)
    assert lookup(second, CHUNKS) == [True] * 8
    second.load(2, CHUNKS[:3], [10, 11, 0])
    assert ended(second).whole
    assert [row(memory, r)[0] for r in (10, 11, 0)] == [3, 1, 4]
    assert row(memory, 12)[0] == 112


def test_lookups_are_pending_until_their_step_ends(cache: Cache) -> None:
    tiering, _ = tier(cache)
    tiering.store(1, CHUNKS[:2], [0, 1])
    ended(tiering)
    assert [tiering.lookups.lookup(chunk, "r") for chunk in CHUNKS] == [None] * 8
    assert lookup(tiering, CHUNKS) == [True, True] + [False] * 6


def test_a_request_does_not_inherit_the_miss_of_another(cache: Cache) -> None:
    tiering, _ = tier(cache)
    assert lookup(tiering, CHUNKS[:1], "a") == [False]
    tiering.store(1, CHUNKS[:1], [0])
    ended(tiering)
    assert lookup(tiering, CHUNKS[:1], "b") == [True]


@pytest.mark.parametrize("fails", [False, True])
def test_a_waiting_request_is_looked_up_again_and_keeps_its_place(
    cache: Cache, monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    monkeypatch.setattr(lookups, "REPEAT_NS", 0)
    (tiering, _), (other, _) = tier(cache), tier(cache)
    exists = DeadlineExceeded("late") if fails else cache.client.batch_exists
    with mock.patch.object(cache.client, "batch_exists", side_effect=exists):
        assert lookup(tiering, CHUNKS) == [False] * 8
    other.store(1, CHUNKS, range(8))
    ended(other)

    def is_found() -> bool:
        tiering.lookups.step_ended()
        answers = [tiering.lookups.lookup(chunk, "r") for chunk in CHUNKS]
        assert None not in answers
        return all(answers)

    wait_for(is_found, "the request finds its chunks")
    assert cache.figures()["hits_total"] + cache.figures()["misses_total"] == 8


def test_a_miss_of_one_request_does_not_stop_counting_the_hits_of_another(cache: Cache) -> None:
    tiering, _ = tier(cache)
    tiering.store(1, CHUNKS[1:], range(7))
    ended(tiering)
    tiering.lookups.lookup(CHUNKS[0], "a")
    assert lookup(tiering, CHUNKS[1:], "b") + lookup(tiering, CHUNKS[:1], "a") == [1] * 7 + [0]
    assert (cache.figures()["hits_total"], cache.figures()["misses_total"]) == (7, 1)


def test_a_queued_load_is_declined_once_earlier_ones_have_been_slow(cache: Cache) -> None:
    tiering, _ = tier(cache)
    tiering.store(1, CHUNKS, range(8))
    ended(tiering)
    assert lookup(tiering, CHUNKS) == [True] * 8
    never_forgotten = clock.monotonic() + 3600 * clock.SECOND_NS
    for local in (0, 8) * 3:
        cache.pace.computed(8, 1.0)
        cache.pace.loaded(8, 8 * ROW_BYTES, 100.0, never_forgotten, local)
    tiering.load(2, CHUNKS, range(8))
    assert ended(tiering).good == []


def test_a_load_fails_only_missing_or_wrongly_sized_chunks(cache: Cache) -> None:
    tiering, _ = tier(cache)
    tiering.store(1, CHUNKS[:4], [0, 1, 2, 3])
    ended(tiering)
    keys = [BlockKeys(FINGERPRINT, 0, 1).of_group(c, [c])[0] for c in CHUNKS]
    assert lookup(tiering, CHUNKS[:4]) == [True] * 4
    cache.client.delete(keys[1])
    cache.client.delete(keys[2])
    cache.client.put(keys[2], b"short")
    tiering.load(2, CHUNKS[:4], [8, 9, 10, 11])
    job = ended(tiering)
    assert (job.good, job.whole) == ([CHUNKS[0], CHUNKS[3]], False)
    tiering.lookups.missed(set(CHUNKS[1:3]))
    assert lookup(tiering, CHUNKS[:4]) == [True, False, False, True]


@pytest.mark.timed
@with_timeouts(HASTY)
def test_jobs_finish_as_failed_when_no_node_responds(cluster: Cluster, cache: Cache) -> None:
    tiering, memory = tier(cache)
    before = bytes(memory)
    for node in cluster:
        node.pause()
    try:
        assert lookup(tiering, CHUNKS) == [False] * 8
        tiering.store(1, CHUNKS, list(range(8)))
        assert ended(tiering).good == []
        tiering.load(2, CHUNKS, list(range(8)))
        tiering.drain()
        assert ended(tiering).good == []
        assert not tiering.busy
        assert memory == before
    finally:
        for node in cluster:
            node.resume()
    wait_for(lambda: cache.present([b"none"]) == [False], "the nodes respond again")


@pytest.mark.parametrize(
    "memory", [memoryview(b"ab" * 8).cast("B", (2, 8)), memoryview(bytearray(16))]
)
def test_memory_that_cannot_be_used_is_refused(cache: Cache, memory: memoryview) -> None:
    with pytest.raises(InvalidArgument, match="memory"):
        Tiering(cache, memory, BlockKeys(FINGERPRINT, 0, 1))
