"""The reads of a blocking client: each an operation, or less.

Where a node's index is mapped, or there are read connections to the owners of the keys, nothing is
to be decided: one native call takes what is told there (``_native.index.Reader``, then
``_native.reads.Owners``). Python would take longer than that, and over TCP longer than the node and
the kernel together, most of all where many processes share the cores and each finds the caches full
of others' things. What those calls do not tell, and all that is wrong with arguments, is left to an
operation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from p2pkv.drivers.blocking_driver import Driver, SocketDriver
from p2pkv.errors import BatchError
from p2pkv.operations.calls import Key, Operations
from p2pkv.operations.routing import ASK, THERE, Known


class Reads:
    """Each an operation."""

    def __init__(self, driver: Driver, ops: Operations) -> None:
        self._run = driver.run
        self._ops = ops

    def close(self) -> None:
        """To be called before the driver is closed."""

    def get(self, key: Key, timeout: float | None) -> bytes | None:
        return self._run(self._ops.get(key, timeout))

    def get_into(self, key: Key, target: Any, timeout: float | None) -> int | None:
        return self._run(self._ops.get_into(key, target, timeout))

    def exists(self, key: Key, timeout: float | None) -> bool:
        return self._run(self._ops.exists(key, timeout))

    def batch_get(self, keys: Iterable[Key], timeout: float | None) -> list[bytes | None]:
        return self._run(self._ops.batch_get(keys, timeout))

    def batch_get_into(
        self, keys: Iterable[Key], targets: Iterable[Any], timeout: float | None
    ) -> list[int | None]:
        return self._run(self._ops.batch_get_into(keys, targets, timeout))

    def batch_exists(self, keys: Iterable[Key], timeout: float | None) -> list[bool]:
        return self._run(self._ops.batch_exists(keys, timeout))

    def match_prefix(self, keys: Sequence[Key], timeout: float | None) -> int:
        return self._run(self._ops.match_prefix(keys, timeout))


class QuickReads(Reads):
    """Native calls, and an operation for what they do not tell.

    That checks a timeout, which ``Owners`` do as well; mapped indexes are looked at without one.
    """

    def __init__(self, driver: SocketDriver, ops: Operations) -> None:
        super().__init__(driver, ops)
        self._published = driver.published
        self._channels = driver.channels
        self._idle = driver.channels.idle

    def get(self, key: Key, timeout: float | None) -> bytes | None:
        if self._published.reader is not None and timeout is None:
            values, left = self._published.get([key])
            if not left:
                value: bytes | None = values[0]
                return value
        known, timeout = self._ask("get", (key,), timeout)
        return super().get(key, timeout) if known is NotImplemented else known

    def get_into(self, key: Key, target: Any, timeout: float | None) -> int | None:
        if self._published.reader is not None and timeout is None:
            sizes, left = self._published.get_into([key], [target])
            if not left:
                size: int | None = sizes[0]
                return size
        known, timeout = self._ask("batch_get_into", ([key], [target]), timeout)
        return known[0] if type(known) is list else super().get_into(key, target, timeout)

    def exists(self, key: Key, timeout: float | None) -> bool:
        there = self._published.exists([key]) if timeout is None else b""
        if there and there[0] != ASK:
            return there[0] == THERE
        known, timeout = self._ask("batch_exists", ([key],), timeout)
        return known[0] if type(known) is list else super().exists(key, timeout)

    def batch_get(self, keys: Iterable[Key], timeout: float | None) -> list[bytes | None]:
        if self._published.reader is None or type(keys) is not list or timeout is not None:
            return self._batch("batch_get", (keys,), timeout)
        return self._rest("batch_get", (keys,), self._published.get(keys), timeout)

    def batch_get_into(
        self, keys: Iterable[Key], targets: Iterable[Any], timeout: float | None
    ) -> list[int | None]:
        if self._published.reader is None or not _are_lists(keys, targets) or timeout is not None:
            return self._batch("batch_get_into", (keys, targets), timeout)
        known = self._published.get_into(keys, targets)  # type: ignore[arg-type]
        return self._rest("batch_get_into", (keys, targets), known, timeout)

    def batch_exists(self, keys: Iterable[Key], timeout: float | None) -> list[bool]:
        there = self._published.exists(keys) if type(keys) is list and timeout is None else b""
        if not there:
            return self._batch("batch_exists", (keys,), timeout)
        if ASK not in there:
            return list(map(bool, there))
        left = [i for i, flag in enumerate(there) if flag == ASK]
        known = [flag == THERE for flag in there], left
        return self._rest("batch_exists", (keys,), known, timeout)

    def match_prefix(self, keys: Sequence[Key], timeout: float | None) -> int:
        known, timeout = self._ask("match_prefix", (keys,), timeout)
        return super().match_prefix(keys, timeout) if known is NotImplemented else known

    def _batch(self, call: str, columns: tuple[Any, ...], timeout: float | None) -> list[Any]:
        """What the owners tell, and the rest. ``columns``: keys, and targets if there are some."""
        known, timeout = self._ask(call, columns, timeout)
        if type(known) is list:
            return known
        operation = getattr(self._ops, call)
        if known is NotImplemented:
            result: list[Any] = self._run(operation(*columns, timeout))
            return result
        return _whole(known, lambda left: self._run(operation(*_some(columns, left), timeout)))

    def _rest(
        self, call: str, columns: tuple[Any, ...], known: Known, timeout: float | None
    ) -> list[Any]:
        """What was not known here comes from the owners."""
        if not known[1]:
            return known[0]
        return _whole(known, lambda left: self._batch(call, _some(columns, left), timeout))

    def _ask(
        self, call: str, arguments: tuple[Any, ...], timeout: float | None
    ) -> tuple[Any, float | None]:
        """What the owners tell (see ``Owners``), and the time that is left for the rest."""
        try:
            channel = self._idle.pop()
        except IndexError:
            return NotImplemented, timeout
        try:
            owners = channel.routes.owners
            if owners is None:
                return NotImplemented, timeout
            known = getattr(owners, call)(*arguments, timeout)
            if known is NotImplemented or type(known) is tuple:
                timeout = channel.routes.time_left(timeout)
            return known, timeout
        finally:
            self._idle.append(channel)
            if self._channels.attended:
                self._channels.attend()


def _are_lists(keys: Any, targets: Any) -> bool:
    """Whether they are lists of keys and of buffers, as far as that can be seen at once."""
    if type(keys) is not list or type(targets) is not list or len(keys) != len(targets):
        return False
    return bool(targets) and not isinstance(targets[0], (tuple, list))


def _some(columns: tuple[Any, ...], numbers: Sequence[int]) -> tuple[Any, ...]:
    """The rows of these numbers."""
    return tuple([column[i] for i in numbers] for column in columns)


def _whole(known: Known, ask: Callable[[Sequence[int]], list[Any]]) -> list[Any]:
    """The results of a batch of which some are known, and the others asked for by number."""
    results, left = known
    try:
        rest = ask(left)
    except BatchError as e:
        _merge(results, left, e.results)
        raise BatchError(results) from None
    _merge(results, left, rest)
    return results


def _merge(results: list[Any], left: Sequence[int], rest: Sequence[Any]) -> None:
    for i, result in zip(left, rest, strict=True):
        results[i] = result
