"""Decides whether a lookup must search beyond the memory of the local nodes. Does no I/O.

Nearly every prompt ends in tokens that nobody has computed, its *tail*. Searching other hosts for
them takes a thread and several messages, and often delays the request by a step. Behind a sticky
router, that search finds nothing. So it is skipped for a short tail, for as long as a sample of
such searches keeps finding nothing. It is never skipped for blocks that this engine has saved on
another host.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from p2pkv.adapters.cache.bounds import REMEMBERED_MAX

SHORT_TOKENS = 512
"""A skipped search costs a request at most this many tokens."""
EMPTY_SEARCHES = 16
"""Skipping begins after this many consecutive searches for short tails have found nothing. From
then on, one in this many is still searched."""
EMPTY_SEARCHES_AFTER_MOVE = EMPTY_SEARCHES * EMPTY_SEARCHES
"""It takes this many once a search has found another engine's tail, since the router may not be
sticky. A few empty searches then prove little, as most chats may have only one turn, and sampling
would miss about ``EMPTY_SEARCHES`` moved turns before it noticed the mistake."""


class RemoteSearchPolicy:
    """Not thread-safe. Without ``may_skip``, every tail is searched."""

    def __init__(self, *, may_skip: bool) -> None:
        self._short = SHORT_TOKENS if may_skip else 0
        self._searches_left, self._skipped = EMPTY_SEARCHES, 0
        self._saved: OrderedDict[bytes, bool] = OrderedDict()
        """For each name of ``note_saved``, whether its block went to another host."""

    def skips(self, tail_tokens: int) -> bool:
        """Returns True if a lookup that lacks this many tokens needs no search."""
        if tail_tokens <= 0:
            return True
        if tail_tokens > self._short or self._searches_left:
            return False
        self._skipped = (self._skipped + 1) % EMPTY_SEARCHES
        return bool(self._skipped)

    def searched(self, tail_tokens: int, *, has_found: bool, is_foreign: bool = False) -> None:
        """Records whether a search has found any part of a tail, on another host or on a disk.

        ``is_foreign`` is True if another engine has saved that part.
        """
        if 0 < tail_tokens <= self._short:
            after_find = EMPTY_SEARCHES_AFTER_MOVE if is_foreign else EMPTY_SEARCHES
            self._searches_left = max(self._searches_left - 1, after_find if has_found else 0)

    def note_saved(self, names: Iterable[bytes], *, is_remote: bool = False) -> None:
        """Records blocks that this engine saves, and at which a local hit is likely to end."""
        self._saved.update(dict.fromkeys(names, is_remote))
        while len(self._saved) > REMEMBERED_MAX:
            self._saved.popitem(last=False)

    def has_saved(self, name: bytes) -> bool:
        return name in self._saved

    def has_saved_remotely(self, names: Iterable[bytes]) -> bool:
        return any(map(self._saved.get, names))
