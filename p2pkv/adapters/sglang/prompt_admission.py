"""Asks nodes to write an SGLang rank's saved prompts to disk, when the disks cannot keep up.

A node with a disk write backlog admits only whole prompts to its disk, so the engine sends an
admission request (an *offer*) for each prompt. Pages that are placed by hash need no offer.

SGLang saves a prompt in batches without marking the last batch. Offers are therefore debounced: a
prompt is offered once no batch has extended it for ``QUIET_S``. All ranks identify the prompt by
its last page, so a node gives them the same admission decision.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial

from p2pkv.adapters.placement.admission_sender import DiskAdmissionSender
from p2pkv.adapters.sglang.identity import page_hash
from p2pkv.client_access import PromptOffer, PromptSpan

QUIET_S = 0.25
PAGES_MAX = 4096
"""The maximum number of pending prompts, and also of remembered reused prefixes."""

SpansOf = Callable[[Sequence[str]], list[PromptSpan]]
"""Describes the stored values of a sequence of pages, for a disk admission request."""


class RankDiskAdmission:
    """Debounces and sends one rank's disk admission requests. Thread-safe."""

    def __init__(self, sender: DiskAdmissionSender) -> None:
        self._sender = sender
        self._lock = threading.Lock()
        self._waiting: OrderedDict[str, tuple[float, list[str]]] = OrderedDict()
        """Maps each pending prompt's last page to its send time and all its pages."""
        self._returned: OrderedDict[str, None] = OrderedDict()

    def note_returned(self, page: str) -> None:
        """Records that a new request reuses an earlier prompt's prefix, up to this page."""
        with self._lock:
            self._returned[page] = None
            self._returned.move_to_end(page)
            if len(self._returned) > PAGES_MAX:
                self._returned.popitem(last=False)

    def withdraw(self, page: str) -> None:
        """Cancels the pending offer of the prompt that ends at this page, since a save extends
        it."""
        with self._lock:
            self._waiting.pop(page, None)

    def add(self, ahead: Sequence[str], pages: Sequence[str], spans_of: SpansOf) -> None:
        """Plans the offer of a prompt whose last ``pages`` have just been saved."""
        if not (pages and self._sender.are_wanted):
            return
        due = time.monotonic() + QUIET_S
        with self._lock:
            self._waiting[pages[-1]] = due, [*ahead, *pages]
            if len(self._waiting) > PAGES_MAX:
                self._waiting.popitem(last=False)
        self._sender.submit(partial(self._describe, pages[-1], due, spans_of))

    def _describe(self, last: str, due: float, spans_of: SpansOf) -> PromptOffer | None:
        time.sleep(max(0.0, due - time.monotonic()))
        with self._lock:
            if last not in self._waiting or self._waiting[last][0] != due:
                return None
            _, pages = self._waiting.pop(last)
            has_returned = not self._returned.keys().isdisjoint(pages[len(pages) // 2 :])
        return PromptOffer(page_hash(last), has_returned, spans_of(pages))
