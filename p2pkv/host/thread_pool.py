"""A thread pool that still accepts jobs during interpreter shutdown."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Executor, Future, ThreadPoolExecutor, wait
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")


class ThreadPool(ThreadPoolExecutor):
    """A ``ThreadPoolExecutor`` that runs jobs in the calling thread during interpreter shutdown.

    Python stops all executors as soon as the main thread returns, but an embedded node still has to
    run jobs while it leaves its cluster.
    """

    _is_closed = False

    def submit(self, job: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        try:
            return super().submit(job, *args, **kwargs)
        except RuntimeError as e:
            # After any other error, the job may be in the queue already.
            if self._is_closed or "cannot schedule new futures" not in str(e):
                raise
        done = Future[T]()
        try:
            done.set_result(job(*args, **kwargs))
        except Exception as e:
            done.set_exception(e)
        return done

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._is_closed = True
        super().shutdown(wait, cancel_futures=cancel_futures)


def map_ahead(
    function: Callable[[T], R], items: Iterable[T], threads: Executor, at_once: int
) -> Generator[R]:
    """Works like ``map``, with up to ``at_once`` calls in flight. If that is 1, the caller makes
    them. No call is running or starts once the generator has ended, or was closed."""
    if at_once == 1:
        yield from map(function, items)
        return
    running = deque[Future[R]]()
    try:
        for item in items:
            running.append(threads.submit(function, item))
            if len(running) == at_once:
                yield running.popleft().result()
        while running:
            yield running.popleft().result()
    finally:
        wait(running)
