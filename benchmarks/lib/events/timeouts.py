"""Detects the timeouts of an engine's lookups.

The connector's metrics do not separate them from other errors, and leave out those of directory
reads, which can cost a hit too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from p2pkv.adapters.cache import Cache
from p2pkv.errors import DeadlineExceeded


class LookupTimeouts:
    """Watches the outcomes that pass through the lookup methods of ``cache``."""

    def __init__(self, cache: Cache) -> None:
        self._has_timed_out = False
        cache.present = partial(self._round_trip, cache.present)
        cache.peek = partial(self._round_trip, cache.peek)
        # Only its result shows that a lookup has used up its time between two round trips.
        cache.count = partial(self._result, cache.count)

    def take(self) -> bool:
        """Returns True if a lookup has timed out since the last call."""
        has_timed_out, self._has_timed_out = self._has_timed_out, False
        return has_timed_out

    def _round_trip(self, call: Callable[..., list[Any]], *arguments: Any, **options: Any) -> Any:
        self._note(outcomes := call(*arguments, **options))
        return outcomes

    def _result(self, count: Callable[..., Any], outcomes: Sequence[Any], **options: Any) -> Any:
        self._note(outcomes)
        return count(outcomes, **options)

    def _note(self, outcomes: Sequence[Any]) -> None:
        if DeadlineExceeded in map(type, outcomes):
            self._has_timed_out = True
