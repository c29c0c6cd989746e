from __future__ import annotations

import threading

from hypothesis import given
from hypothesis import strategies as st

from p2pkv.adapters.cache.backlog import Backlog, BacklogLimits
from p2pkv.adapters.cache.job_pool import Job, JobPool

LIMITS = BacklogLimits(jobs_max=3, bytes_max=100, age_max_ns=10)


def filled(*sizes: int) -> Backlog[str]:
    backlog: Backlog[str] = Backlog(LIMITS)
    for i, size in enumerate(sizes):
        backlog.offer(f"job{i}", size, now=i)
    return backlog


def test_jobs_are_taken_in_fifo_order() -> None:
    backlog = filled(1, 2, 3)
    entries = [backlog.take() for _ in range(3)]
    assert [e.job for e in entries if e] == ["job0", "job1", "job2"]
    assert backlog.take() is None


def test_a_job_over_the_byte_or_job_limit_is_rejected_and_counted() -> None:
    backlog = filled(60, 40)
    assert not backlog.offer("more bytes", 1, 0)
    assert backlog.offer("no bytes", 0, 0)
    assert not backlog.offer("more jobs", 0, 0)
    assert (backlog.dropped_full_total, len(backlog)) == (2, 3)


def test_a_running_job_counts_against_the_limits_until_it_is_done() -> None:
    backlog = filled(100)
    entry = backlog.take()
    assert entry is not None
    assert not backlog.offer("next", 1, 0)
    backlog.done(entry)
    assert backlog.offer("next", 1, 0)
    assert backlog.done_total == 1


def test_an_empty_backlog_accepts_one_job_larger_than_its_byte_limit() -> None:
    backlog = filled(1000)
    assert len(backlog) == 1
    assert not backlog.offer("next", 0, 0)


def test_expired_jobs_are_dropped_and_counted() -> None:
    backlog = filled(1, 1, 1)
    assert backlog.expire(10) == []
    assert backlog.expire(12) == ["job0", "job1"]
    assert (backlog.dropped_old_total, backlog.jobs, backlog.bytes) == (2, 1, 1)


def test_dropping_the_last_job_wakes_a_thread_that_waits_for_an_idle_pool() -> None:
    pool = JobPool("w", 1, LIMITS._replace(age_max_ns=-1))

    def wait() -> None:
        with pool._changed:  # so that the job is dropped only once this waits
            pool.submit(Job(lambda: None, lambda _: None), 0)
            pool.idle(60)

    waiter = threading.Thread(target=wait)
    waiter.start()
    waiter.join(10)
    woken = not waiter.is_alive()
    pool.close(10)
    assert woken


def test_close_returns_the_queued_jobs_and_rejects_new_ones() -> None:
    backlog = filled(1, 1)
    running = backlog.take()
    assert backlog.close() == ["job1"]
    assert not backlog.offer("late", 1, 0)
    assert running is not None
    backlog.done(running)
    assert (backlog.jobs, backlog.bytes, backlog.dropped_full_total) == (0, 0, 2)


@given(st.lists(st.tuples(st.sampled_from("otdx"), st.integers(0, 120)), max_size=80))
def test_random_operations_respect_the_limits_and_lose_no_job(acts: list[tuple[str, int]]) -> None:
    backlog: Backlog[int] = Backlog(LIMITS)
    running = []
    seen = {"in": 0, "out": 0}
    for now, (act, size) in enumerate(acts):
        if act == "o":
            seen["in"] += backlog.offer(now, size, now)
        elif act == "t" and (entry := backlog.take()):
            running.append(entry)
        elif act == "d" and running:
            backlog.done(running.pop())
            seen["out"] += 1
        elif act == "x":
            seen["out"] += len(backlog.expire(now))
        assert seen["in"] - seen["out"] == backlog.jobs == len(backlog) + len(running)
        assert backlog.jobs <= LIMITS.jobs_max
        assert backlog.bytes <= LIMITS.bytes_max or backlog.jobs == 1
        assert bool(backlog.jobs) or backlog.bytes == 0
