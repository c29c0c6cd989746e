"""Tells the nodes that a prompt was used, so its pages age together and are evicted tail first.

Such a recency update is a *touch*. SGLang saves a prompt in batches without marking the last batch,
so a touch is sent once no batch has extended the prompt for ``QUIET_S``. A slow prefill has many
such pauses, so a prompt is touched again only when it has grown by the factor ``GROWTH``, or when a
new request continues it. Until then, the pages saved since the last touch count as more recent, and
outlive the pages before them.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from p2pkv.adapters.placement.toucher import Toucher
from p2pkv.adapters.sglang.prompt_admission import PAGES_MAX, QUIET_S
from p2pkv.client_access import Prompts

GROWTH = 1.25
"""A prompt's recency is updated again once it has grown by this factor. All updates of a request
then cover at most five times its pages in total."""

PromptsOf = Callable[[Sequence[str], int], Prompts]
"""Builds a recency update from a prompt's pages and the index of the first newly written page."""


@dataclass
class _Prompt:
    start: int
    """The first batch that has written anything begins at this page."""
    touched: int = 0
    """The prompt had this many pages at its last touch."""
    pages: list[str] | None = None
    """The prompt's pages are kept only while a touch is planned."""
    due: float = 0.0


class RankTouches:
    """Debounces and sends one rank's recency updates. Thread-safe."""

    def __init__(self, toucher: Toucher) -> None:
        self._toucher = toucher
        self._lock = threading.Lock()
        self._prompts: OrderedDict[str, _Prompt] = OrderedDict()
        """The prompts that were saved recently, by their last pages."""

    def note_returned(self, page: str) -> None:
        """Resets the ``GROWTH`` limit of the prompt ending at this page, since a new request
        extends it."""
        with self._lock:
            if (prompt := self._prompts.get(page)) and prompt.pages is None:
                del self._prompts[page]

    def add(
        self, ahead: Sequence[str], pages: Sequence[str], prompts_of: PromptsOf, *, wrote: bool
    ) -> None:
        """Schedules the recency update of a prompt whose last ``pages`` have just been saved.

        A batch that wrote nothing is ignored unless its prompt is already tracked, since SGLang
        saves a popular prefix again with nearly every request.
        """
        if not pages:
            return
        last, length = pages[-1], len(ahead) + len(pages)
        with self._lock:
            earlier = self._prompts.pop(ahead[-1], None) if ahead else None
            # The batch of another pool may have ended in the same page.
            prompt = earlier or self._prompts.get(last) or (_Prompt(len(ahead)) if wrote else None)
            if prompt is None:
                return
            self._prompts[last] = prompt
            if len(self._prompts) > PAGES_MAX:
                self._prompts.popitem(last=False)
            if length < GROWTH * prompt.touched:
                return
            if prompt.pages is None:
                prompt.pages = list(ahead)
            prompt.pages[len(ahead) :] = pages
            due = prompt.due = time.monotonic() + QUIET_S
        self._toucher.submit(partial(self._describe, prompt, due, prompts_of))

    def _describe(self, prompt: _Prompt, due: float, prompts_of: PromptsOf) -> Prompts:
        time.sleep(max(0.0, due - time.monotonic()))
        with self._lock:
            if prompt.due != due or (pages := prompt.pages) is None:
                return []
            prompt.pages, prompt.touched = None, len(pages)
        return prompts_of(pages, prompt.start)
