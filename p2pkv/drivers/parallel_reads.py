"""Large batches from other hosts over several connections at once: *lanes*.

What one TCP connection carries is limited by one core at either end, which may be less than the
network takes. Where the caller gives the buffers, the bytes of a batch are known before it is asked
for; it is cut into parts of about as many bytes, and each goes its own way: a thread, a channel, a
connection to each owner.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any, Final

from p2pkv.drivers.blocking_driver import Driver, SocketDriver
from p2pkv.drivers.direct_reads import QuickReads, Reads
from p2pkv.drivers.read_routes import TIMEOUT_MIN_S
from p2pkv.errors import BatchError
from p2pkv.operations.arguments import encode_keys, encode_target, nanoseconds
from p2pkv.operations.calls import Operations
from p2pkv.protocol.scatter_gather import sizes_of

LANE_BYTES_MIN: Final = 4 << 20
"""For fewer bytes another lane takes longer to set off than it saves."""


def cut(sizes: Sequence[int], lanes: int, least: int = LANE_BYTES_MIN) -> list[range]:
    """Numbers of consecutive items of about as many bytes: ``lanes`` parts, or fewer, so that each
    but the last has ``least`` bytes; all in one if there is not enough for two."""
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


class LanedReads(QuickReads):
    """``batch_get_into`` by up to ``lanes`` connections to each owner; all else as ever."""

    def __init__(self, driver: SocketDriver, ops: Operations, lanes: int) -> None:
        super().__init__(driver, ops)
        self._lanes = lanes
        self._pid = os.getpid()
        self._threads = ThreadPoolExecutor(lanes - 1, "p2pkv-lane")

    def close(self) -> None:
        self._threads.shutdown()

    def _batch(self, call: str, columns: tuple[Any, ...], timeout: float | None) -> list[Any]:
        usable = not self._channels.closed and os.getpid() == self._pid
        parts = self._parts(*columns) if usable and call == "batch_get_into" else []
        if len(parts) < 2:
            return super()._batch(call, columns, timeout)
        wanted = self._ops.config.timeout_s if timeout is None else timeout
        ask = (columns, time.monotonic() + nanoseconds("timeout", wanted) / 1e9)
        others = [self._threads.submit(self._part, *ask, part) for part in parts[1:]]
        try:
            results, failed = self._part(*ask, parts[0])
        finally:
            wait(others)  # they write to the caller's buffers
        for other in others:
            more, also_failed = other.result()
            results, failed = results + more, failed or also_failed
        if failed:
            raise BatchError(results)
        return results

    def _parts(self, keys: Any, targets: Any) -> list[range]:
        """Nothing for arguments that are no lists, which an operation takes as they come.

        Raises InvalidArgument, as that does, before anything is asked for.
        """
        if type(keys) is not list or type(targets) is not list or len(keys) != len(targets):
            return []
        encode_keys(keys, self._ops.limits)
        return cut(sizes_of([encode_target(t, self._ops.memory) for t in targets]), self._lanes)

    def _part(
        self, columns: tuple[Any, ...], deadline: float, part: range
    ) -> tuple[list[Any], bool]:
        """Results of some of the items, and whether one of them is an error."""
        some = tuple([column[part.start : part.stop] for column in columns])
        left = max(TIMEOUT_MIN_S, deadline - time.monotonic())
        try:
            return super()._batch("batch_get_into", some, left), False
        except BatchError as e:
            return list(e.results), True


def reads_of(driver: Driver, ops: Operations) -> Reads:
    """The reads of a client with this driver."""
    if not isinstance(driver, SocketDriver) or ops.compares:
        return Reads(driver, ops)
    lanes = ops.config.lanes
    return QuickReads(driver, ops) if lanes == 1 else LanedReads(driver, ops, lanes)
