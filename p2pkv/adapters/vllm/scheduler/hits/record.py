"""A request's lookups and loads. Only this package writes them. Does no I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from p2pkv.adapters.blocks.hits import Found, RequestLookups
from p2pkv.adapters.exclusive.recalls import RecallWait
from p2pkv.adapters.reasons import NotLoaded
from p2pkv.adapters.vllm.scheduler.tracking import RequestProgress, VllmRequest

if TYPE_CHECKING:
    from p2pkv.adapters.blocks.request_blocks import RequestBlocks


class RequestLoad(NamedTuple):
    """The load of a request's tokens ``start:end``."""

    request: VllmRequest
    start: int
    end: int
    first: bytes
    """vLLM's first hash after ``start``."""
    shared_at: int
    """Another request can share this load if it has the same block hash at this index."""


@dataclass(slots=True, eq=False)
class HitRecord:
    progress: RequestProgress
    hinted_tokens: int = 0
    """The prefix length that a ``kv.fetch`` hint asks to prefetch. Only the first lookup uses
    it."""
    is_matched: bool = False
    """True from ``matched`` until ``allocated``. vLLM allocates again after a load."""
    found: Found | None = None
    """The lookup result that the latest ``matched`` call used."""
    declined: tuple[NotLoaded, int] | None = None
    """The reason and the number of that hit's blocks that are not loaded. Counted at allocation."""
    awaits_saves_since: int | None = None
    """When it began to wait for blocks that another engine has promised or announced."""
    recalls: RecallWait | None = None
    """Its recalls of blocks from other engines."""
    before_recall: RequestBlocks | None = None
    """What the lookup before its last recall has found."""
    awaited: RequestLoad | None = None
    """The load of another request for which it has last waited."""
    loaded_at: int = -1
    """Its number of preemptions at its last load, or -1 if it was never loaded."""
    retry_below: float = 0
    """If that load fails as a whole, a hit of fewer tokens is loaded instead. Only a shorter hit
    shows that blocks were lost. After any other failure, a retry would probably fail too."""

    @property
    def has_failed(self) -> bool:
        """Returns True if a waiting request has had a load since its arrival or last preemption.
        vLLM queues such a request again only if that load has failed as a whole."""
        return self.loaded_at == self.progress.request.num_preemptions

    @property
    def lookups(self) -> RequestLookups:
        return self.progress.lookups
