"""A bounded, thread-safe set of page hashes, which drops the least recently added hash."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Iterable

PAGES_MAX = 4096
"""The set's capacity, which is far more than the pages that SGLang has in flight to the store."""


class RecentPages:
    """Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pages: OrderedDict[str, None] = OrderedDict()

    def __contains__(self, page: object) -> bool:
        return page in self._pages

    def add(self, pages: Iterable[str]) -> None:
        with self._lock:
            for page in pages:
                self._pages[page] = None
                self._pages.move_to_end(page)
            while len(self._pages) > PAGES_MAX:
                self._pages.popitem(last=False)

    def discard(self, page: str) -> bool:
        """Returns True if the page was in the set."""
        if page not in self._pages:
            return False
        with self._lock:
            self._pages.pop(page, None)
        return True
