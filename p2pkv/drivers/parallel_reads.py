"""Reads large batches from other hosts over several parallel streams (the setting ``lanes``).

The throughput of one TCP connection is limited by one core at each end, and may be below the
network's bandwidth. With ``lanes`` above 1, the blocking client therefore splits a
``batch_get_into`` without ``ranges`` into parts of about equal size. That call's buffers give the
size of the batch before any request is sent. Each part has its own thread, and its own sessions and
connections (``drivers/channel.py``) to the nodes that store its keys.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from p2pkv.errors import BatchError
from p2pkv.operations.arguments import encode_target, nanoseconds
from p2pkv.operations.calls import Operations
from p2pkv.operations.outcomes import all_of
from p2pkv.protocol.scatter_gather import sizes_of

Read = Callable[[Any, Any, float | None], list[Any]]

TIMEOUT_MIN_S: Final = 0.001
"""The minimum timeout for each part, so that a part which starts late still reports why it
failed."""
LANE_BYTES_MIN: Final = 4 << 20
"""For fewer bytes, another stream takes longer to start than it saves."""


def cut(sizes: Sequence[int], lanes: int, least: int = LANE_BYTES_MIN) -> list[range]:
    """Cuts the items into at most ``lanes`` ranges with about equally many bytes.

    Each range but the last has at least ``least`` bytes, so a small batch stays whole.
    """
    rest = sum(sizes)
    left = max(1, min(lanes, rest // least))
    parts: list[range] = []
    start = part = 0
    for i, size in enumerate(sizes):
        if left > 1 and part >= max(least, rest / left):
            parts.append(range(start, i))
            start, rest, left, part = i, rest - part, left - 1, 0
        part += size
    return [*parts, range(start, len(sizes))]


class Lanes:
    """Runs ``batch_get_into`` over up to ``lanes`` connections to each primary."""

    def __init__(self, ops: Operations) -> None:
        self._ops = ops
        self._pid = os.getpid()
        self._threads = ThreadPoolExecutor(ops.config.lanes - 1, "p2pkv-lane")

    def close(self) -> None:
        self._pid = 0
        self._threads.shutdown()

    def read(self, read: Read, keys: Any, targets: Any, timeout: float | None) -> list[Any]:
        """Calls ``read`` for each part of the batch, each on its own thread, and joins
        the results.
        """
        parts = self._parts(keys, targets) if os.getpid() == self._pid else []
        if len(parts) < 2:
            return read(keys, targets, timeout)
        wanted = self._ops.config.timeout_s if timeout is None else timeout
        deadline = time.monotonic() + nanoseconds("timeout", wanted) / 1e9
        writing, ended = {part: threading.Lock() for part in parts}, False

        def read_part(part: range) -> list[Any]:
            some, left = slice(part.start, part.stop), deadline - time.monotonic()
            try:
                return read(keys[some], targets[some], max(TIMEOUT_MIN_S, left))
            except BatchError as e:
                return list(e.results)

        def read_in_background(part: range) -> list[Any]:
            with writing[part]:
                return [] if ended else read_part(part)

        try:
            others = [self._threads.submit(read_in_background, part) for part in parts[1:]]
            results = read_part(parts[0])
            return all_of(results + [result for other in others for result in other.result()])
        finally:  # No thread may write to a buffer after the call, even after an interrupt.
            ended = True
            for lock in writing.values():
                with lock:
                    pass

    def _parts(self, keys: Any, targets: Any) -> list[range]:
        """Returns the positions of each part's keys, or no parts if a key lacks its target.

        Raises InvalidArgument, as an operation does, before any request is sent.
        """
        if len(keys) != len(targets):
            return []
        ops = self._ops
        ops.stored_keys(keys)
        return cut(sizes_of([encode_target(t, ops.memory) for t in targets]), ops.config.lanes)
