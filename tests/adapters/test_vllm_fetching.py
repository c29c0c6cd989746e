"""Several batches of one load are under way at once."""

import threading

import pytest
from untimed import FOREVER_S

from p2pkv.adapters.cache.backlog import BacklogLimits
from p2pkv.adapters.cache.job_pool import JobPool
from p2pkv.adapters.worker.fetching import BatchOrder, fetch_all
from p2pkv.clock import seconds


@pytest.fixture
def pool():
    pool = JobPool("fetches", 3, BacklogLimits(100, 100, seconds(FOREVER_S)))
    yield pool
    assert pool.close(60)


def test_every_node_gets_a_batch_before_any_gets_a_second():
    order = BatchOrder("aaabbbcc")
    assert [order.begin() for _ in range(4)] == [0, 3, 6, 1]
    order.end(6, is_whole=True)
    assert order.begin() == 7


def test_after_a_failure_only_the_batches_before_it_begin():
    order = BatchOrder("aaabbbcc")
    assert [order.begin(), order.begin()] == [0, 3]
    order.end(3, is_whole=False)
    assert list(iter(order.begin, None)) == [1, 2]


def test_batches_of_one_node_are_fetched_concurrently(pool):
    together, ended = threading.Barrier(4, timeout=60), []

    def fetch(batch):
        together.wait()
        ended.append(batch)
        return True

    fetch_all(fetch, "a" * 12, pool, 4)
    assert sorted(ended) == list(range(12))


def test_a_load_that_raises_ends_only_after_its_other_batches(pool):
    caller, together = threading.current_thread(), threading.Barrier(4, timeout=60)
    returned, ended = threading.Event(), []

    def fetch(batch):
        together.wait()
        if threading.current_thread() is caller:
            raise RuntimeError("the device is lost")
        ended.append(returned.wait(0.05))
        return True

    with pytest.raises(RuntimeError):
        fetch_all(fetch, "abcd", pool, 4)
    returned.set()
    assert ended == [False] * 3


def test_a_load_still_fetches_its_batches_when_the_pool_is_closed(pool):
    pool.close(60)
    ended = []
    fetch_all(lambda batch: ended.append(batch) or batch < 2, "abab", pool, 4)
    assert ended == [0, 1, 2]
