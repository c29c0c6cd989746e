"""Things that one thread at a time uses."""

from __future__ import annotations

import threading

import pytest

from p2pkv.calls.drivers.pool import Pool
from p2pkv.errors import ClosedClient, DeadlineExceeded
from p2pkv.testing.waiting import wait_for


class Log:
    def __init__(self, most: int = 2) -> None:
        self.closed: list[str] = []
        self.ends = 0
        self.pool = Pool[str](most, iter("abc").__next__, self.closed.append, self.end)

    def end(self) -> None:
        self.ends += 1


def test_connections_are_reused_in_lifo_order() -> None:
    pool = Log().pool
    a, b = pool.take(1.0), pool.take(1.0)
    pool.give(a)
    pool.give(b)
    assert (pool.take(1.0), pool.take(1.0)) == (b, a)


def test_take_times_out_when_connections_max_is_reached() -> None:
    pool = Log(1).pool
    a = pool.take(1.0)
    with pytest.raises(DeadlineExceeded, match="connections_max = 1"):
        pool.take(0.01)
    pool.give(a)
    assert pool.take(1.0) is a


@pytest.mark.parametrize(("how", "next_one"), [("give", "a"), ("discard", "b"), ("drop", "b")])
def test_a_waiting_thread_gets_the_freed_slot(how: str, next_one: str) -> None:
    log = Log(1)
    pool = log.pool
    a = pool.take(1.0)
    taken: list[str] = []
    thread = threading.Thread(target=lambda: taken.append(pool.take(20.0).thing))
    thread.start()
    wait_for(lambda: pool.waiting, "it waits")
    if how == "drop":
        del a
    else:
        getattr(pool, how)(a)
    thread.join()
    assert taken == [next_one]
    assert log.closed == ([] if how == "give" else ["a"])
    assert not pool.waiting


def test_close_closes_idle_connections_immediately_and_busy_ones_on_return() -> None:
    log = Log()
    pool = log.pool
    a, b = pool.take(1.0), pool.take(1.0)
    pool.give(a)
    pool.close()
    assert (log.closed, log.ends) == (["a"], 0)
    pool.give(b)
    assert (log.closed, log.ends) == (["a", "b"], 1)
    with pytest.raises(ClosedClient):
        pool.take(1.0)


def test_close_wakes_a_waiting_thread_with_closed_client() -> None:
    pool = Log(1).pool
    _held = pool.take(1.0)
    errors: list[Exception] = []

    def wait() -> None:
        try:
            pool.take(20.0)
        except ClosedClient as e:
            errors.append(e)

    thread = threading.Thread(target=wait)
    thread.start()
    wait_for(lambda: pool.waiting, "it waits")
    pool.close()
    thread.join()
    assert len(errors) == 1
