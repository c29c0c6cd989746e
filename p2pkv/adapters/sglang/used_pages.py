"""Collects the pages that an SGLang rank will mark as redundant before its next write-back."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Container, Sequence
from typing import NamedTuple

SPANS_MAX = 256
"""At most this many spans wait. Older ones stay unmarked."""


class UsedSpan(NamedTuple):
    """Consecutive pages that a request has reused or saved."""

    ahead: Sequence[str]
    pages: Sequence[str]
    shared: int = 0
    """This many of ``pages`` are in a prefix shared with other prompts, such as a system prompt."""


class UsedPages:
    """Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._spans: OrderedDict[str, UsedSpan] = OrderedDict()
        """The spans by their last pages."""

    def add(self, ahead: Sequence[str], pages: Sequence[str]) -> None:
        """Adds a span, and joins it to the one that it continues.

        SGLang saves in batches, and only the last batch of a shared prefix reveals that it is one.
        """
        with self._lock:
            if ahead and (before := self._spans.pop(ahead[-1], None)):
                ahead, pages = before.ahead, [*before.pages, *pages]
            known = self._spans.get(pages[-1])
            if known is None or len(known.pages) < len(pages):
                self._spans[pages[-1]] = UsedSpan(ahead, pages)
            if len(self._spans) > SPANS_MAX:
                self._spans.popitem(last=False)

    def take(self, forks: Container[str], due: Container[str]) -> list[UsedSpan]:
        """Empties the collection, and returns its spans. Prompts diverge after the ``forks``.

        A span is omitted if one of its unshared pages is ``due`` for a write-back. SGLang skips
        that write-back while the page's first save is in flight, so nothing might clear the mark.
        """
        with self._lock:
            spans, self._spans = self._spans, OrderedDict()
        taken = []
        for ahead, pages, _ in spans.values():
            shared = next((end for end in range(len(pages), 0, -1) if pages[end - 1] in forks), 0)
            if not any(page in due for page in pages[shared:]):
                taken.append(UsedSpan(ahead, pages, shared))
        return taken
