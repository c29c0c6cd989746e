"""Awaits jobs on threads, which a cancellation cannot stop.

A cancelled ``asyncio.to_thread`` returns while its job is still running. The caller would then free
memory that the job uses, or miss what the job creates.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import Any, TypeVar

T = TypeVar("T")


def start_job(call: Callable[..., T], *arguments: Any) -> asyncio.Future[T]:
    """Starts a function on the loop's default executor."""
    # Use a plain future instead of a task, which a program that cancels all its tasks would cancel.
    in_context = partial(copy_context().run, call, *arguments)
    return asyncio.get_running_loop().run_in_executor(None, in_context)


async def outlast(job: asyncio.Future[Any]) -> asyncio.CancelledError | None:
    """Waits until the job is done. Returns any cancellation, which the caller must raise."""
    cancelled = None
    while not job.done():
        try:
            await asyncio.wait([job])
        except asyncio.CancelledError as e:
            cancelled = e
    return cancelled


async def to_the_end(call: Callable[..., T], *arguments: Any) -> T:
    """Works like ``asyncio.to_thread``, but waits for the thread even if it is cancelled."""
    job = start_job(call, *arguments)
    if cancelled := await outlast(job):
        raise cancelled from job.exception()
    return job.result()
