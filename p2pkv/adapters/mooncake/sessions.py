"""The Mooncake API's sessions, which write and read values in ranges, such as layer by layer."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.mooncake.base import NOTHING, Saving
from p2pkv.adapters.mooncake.codes import ErrorCode, codes
from p2pkv.adapters.mooncake.pointers import Addresses, PointerCalls
from p2pkv.adapters.mooncake.types import ReplicateConfig
from p2pkv.errors import Conflict, InvalidArgument, Miss, OutOfMemory
from p2pkv.protocol.buffers import copy

STAGED_BYTES_MAX = 1 << 30
"""The maximum total size of the values being written in all sessions of a store."""

_Read = tuple[tuple[list[int], list[int]], tuple[int, int]]
"""The addresses and sizes of a read's targets, and its offset and size in the value."""


class PendingValue(NamedTuple):
    """A value that is being written."""

    value: memoryview
    options: dict[str, Any]


class SessionCalls(PointerCalls):
    """Session methods. A value written in ranges is buffered, and stored when its session ends.

    Until then it is invisible to other clients. At most ``STAGED_BYTES_MAX`` (1 GiB) can be
    buffered at a time. Further values are rejected with -200.
    """

    def __init__(self) -> None:
        super().__init__()
        self._staged: dict[str, PendingValue] = {}
        self._staged_bytes = 0
        self._reading: set[str] = set()
        self._sessions_lock = threading.Lock()

    # -- writing

    def batch_put_session_start(
        self, keys: Sequence[str], sizes: Sequence[int], config: ReplicateConfig | None = None
    ) -> list[int]:
        """Starts writing values of these sizes, and returns the code of each."""

        def begin(_: Cache, names: list[bytes], wanted: list[Any]) -> list[Any]:
            options = self._options(config)
            return [self._stage(key, size, options) for key, size in wanted]

        outcomes = self._batch("batch_put_session_start", keys, (keys, sizes), self._wanted, begin)
        return codes(outcomes)

    def _wanted(self, key: str, size: int) -> tuple[str, int]:
        if not 0 < size <= self._limits.value_bytes_max:
            limit = self._limits.value_bytes_max
            raise InvalidArgument(f"size = {size}: must be 1 to {limit} bytes")
        return key, size

    def _stage(self, key: str, size: int, options: dict[str, Any]) -> Any:
        with self._sessions_lock:
            if key in self._staged:
                return Conflict(f"key {key!r}: is being written already")
            if self._staged_bytes + size > STAGED_BYTES_MAX:
                return OutOfMemory(f"{size} bytes more than may be written at one time")
            self._staged[key] = PendingValue(memoryview(bytearray(size)), options)
            self._staged_bytes += size
        return True

    def batch_put_from_multi_buffer_ranges(
        self,
        keys: Sequence[str],
        all_buffer_ptrs: Sequence[Addresses],
        all_sizes: Sequence[Sequence[int]],
        all_dst_offsets: Sequence[Sequence[int]],
    ) -> list[int]:
        """Writes ranges of values, and returns the bytes written or the code of each."""
        outcomes = self._batch(
            "batch_put_from_multi_buffer_ranges",
            keys,
            (keys, all_buffer_ptrs, all_sizes, all_dst_offsets),
            self._pieces,
            lambda _, names, pieces: self._fill(pieces),
        )
        return [o if isinstance(o, int) else codes([o])[0] for o in outcomes]

    def _pieces(
        self, key: str, pointers: Addresses, sizes: Sequence[int], offsets: Sequence[int]
    ) -> list[tuple[memoryview, Any]]:
        """Returns the target and source of each range.

        Raises InvalidArgument before any is copied.
        """
        if not len(pointers) == len(sizes) == len(offsets):
            raise InvalidArgument(
                f"{len(pointers)} addresses, {len(sizes)} sizes, {len(offsets)} offsets"
            )
        staged = self._staged.get(key)
        if staged is None:
            raise InvalidArgument(f"key {key!r}: is not being written")
        pieces = []
        for pointer, size, offset in zip(pointers, sizes, offsets, strict=True):
            source = self._memory.at(pointer, size)
            if offset < 0 or offset + size > len(staged.value):
                raise InvalidArgument(
                    f"{size} bytes at {offset}: the value has {len(staged.value)}"
                )
            pieces.append((staged.value[offset : offset + size], source))
        return pieces

    def _fill(self, values: list[list[tuple[memoryview, Any]]]) -> list[int]:
        """Copies the ``_pieces`` of all values, and returns the bytes copied for each."""
        flat = [piece for pieces in values for piece in pieces]
        self._memory.read([source for _, source in flat], lambda i, data: copy(flat[i][0], data))
        return [sum([len(target) for target, _ in pieces]) for pieces in values]

    def batch_put_session_end(self, keys: Sequence[str]) -> list[int]:
        """Stores the buffered values, and returns their codes. Sessions close even on failure."""
        staged = [self._unstage(key) for key in keys]

        def store(cache: Cache, names: list[bytes], values: list[Any]) -> list[Any]:
            outcomes: list[Any] = [Miss("it is not being written")] * len(names)
            for items in _alike(values):
                stored = cache.store(
                    [names[i] for i in items],
                    [values[i].value for i in items],
                    if_absent=True,
                    **values[items[0]].options,
                )
                for i, outcome in zip(items, stored, strict=True):
                    outcomes[i] = outcome
            return outcomes

        outcomes = self._batch(
            "batch_put_session_end", keys, (staged,), lambda value: value, Saving(store)
        )
        return codes(outcomes)

    def batch_put_session_revoke(self, keys: Sequence[str]) -> list[int]:
        """Discards what was written. Returns 0 for each key, or -704 if it had no session."""
        return [
            0 if self._unstage(key) is not None else int(ErrorCode.OBJECT_NOT_FOUND) for key in keys
        ]

    def _unstage(self, key: str) -> PendingValue | None:
        with self._sessions_lock:
            staged = self._staged.pop(key, None)
            self._staged_bytes -= len(staged.value) if staged is not None else 0
        return staged

    # -- reading

    def batch_get_session_start(self, keys: Sequence[str]) -> list[int]:
        """Starts reading values in ranges. Returns 0 for each key that exists, or its code."""

        def look_up(cache: Cache, names: list[bytes], _: list[Any]) -> list[Any]:
            return self._touch_and_look_up(cache, names)

        outcomes = self._batch("batch_get_session_start", keys, NOTHING, None, look_up)
        found = codes(Miss() if outcome is False else outcome for outcome in outcomes)
        with self._sessions_lock:
            self._reading.update(k for k, code in zip(keys, found, strict=True) if not code)
        return found

    def batch_get_into_multi_buffer_ranges(
        self,
        keys: Sequence[str],
        all_buffer_ptrs: Sequence[Addresses],
        all_sizes: Sequence[Sequence[int]],
        all_src_offsets: Sequence[Sequence[int]],
    ) -> list[int]:
        """Reads ranges of values, and returns the bytes or the code of each key.

        A key that was evicted meanwhile returns -704, since a session only delays eviction.
        """
        lists = (all_buffer_ptrs, all_sizes, all_src_offsets)
        outcomes = self._batch(
            "batch_get_into_multi_buffer_ranges", keys, (keys, *lists), self._parts_of, _prepared
        )
        results = codes(outcomes)
        good = [i for i, outcome in enumerate(outcomes) if isinstance(outcome, list)]
        flat = [(i, place, part) for i in good for place, part in outcomes[i]]
        read = self._read_ranges(
            "batch_get_into_multi_buffer_ranges",
            [keys[i] for i, _, _ in flat],
            [place for _, place, _ in flat],
            [part for _, _, part in flat],
            self._memory.at_each,
        )
        for (i, _, _), size in zip(flat, read, strict=True):
            if results[i] >= 0:
                results[i] = size if size < 0 else results[i] + size
        return results

    def _parts_of(
        self, key: str, pointers: Addresses, sizes: Sequence[int], offsets: Sequence[int]
    ) -> list[_Read]:
        if not len(pointers) == len(sizes) == len(offsets):
            raise InvalidArgument(
                f"{len(pointers)} addresses, {len(sizes)} sizes, {len(offsets)} offsets"
            )
        if key not in self._reading:
            raise InvalidArgument(f"key {key!r}: is not being read")
        return _joined(pointers, sizes, offsets)

    def batch_get_session_end(self, keys: Sequence[str]) -> int:
        """Closes the read sessions of these keys. Returns 0, even for keys without a session."""
        with self._sessions_lock:
            self._reading.difference_update(keys)
        return 0

    def _end_sessions(self) -> None:
        with self._sessions_lock:
            self._staged.clear()
            self._staged_bytes = 0
            self._reading.clear()


def _prepared(_: Cache, names: list[bytes], prepared: list[Any]) -> list[Any]:
    return prepared


def _joined(pointers: Addresses, sizes: Sequence[int], offsets: Sequence[int]) -> list[_Read]:
    """Joins the ranges that are adjacent in the value, as layers are, into one read."""
    runs: list[tuple[list[int], list[int], int]] = []
    end = None
    for offset, size, pointer in sorted(zip(offsets, sizes, pointers, strict=True)):
        if offset != end:
            runs.append(([], [], offset))
        runs[-1][0].append(pointer)
        runs[-1][1].append(size)
        end = offset + size
    return [((some, lengths), (start, sum(lengths))) for some, lengths, start in runs]


def _alike(values: Sequence[PendingValue | None]) -> Iterator[list[int]]:
    """Groups the indices of pending values by put options, so that each group is one batch."""
    groups: dict[tuple[Any, ...], list[int]] = {}
    for i, staged in enumerate(values):
        if staged is not None:
            groups.setdefault(tuple(sorted(staged.options.items())), []).append(i)
    yield from groups.values()
