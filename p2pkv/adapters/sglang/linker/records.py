"""What the linker knows of a request, and what its ranks tell each other. Does no I/O."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from p2pkv.adapters.blocks.hits import Found, RequestLookups
from p2pkv.adapters.blocks.plans import SavesDone, Transfer
from p2pkv.adapters.blocks.prompt_accounts import HitAttempt
from p2pkv.adapters.blocks.request_blocks import RequestBlocks
from p2pkv.adapters.exclusive.recalls import RecallWait
from p2pkv.adapters.sglang.engine import EngineState
from p2pkv.adapters.sglang.linker.conversations import Conversation


@dataclass(eq=False)
class LeaderRecord:
    """The part of a request's record that only the leader has, and writes."""

    lookups: RequestLookups = field(default_factory=RequestLookups)
    recalls: RecallWait | None = None
    before_recall: RequestBlocks | None = None
    found: Found | None = None
    """The lookup whose hit was loaded, or else the last one."""
    own: int = 0
    """The tokens that SGLang's cache had before any load."""
    shared: int = 0
    """Other conversations probably need this many of its first pages."""
    has_returned: bool = False
    """True if most of its prompt was saved before, which a busy disk prefers."""
    attempt: HitAttempt | None = None
    """Its first load."""
    load_began: int = 0
    placed: int = 0
    """This many pages have a place in the store."""


@dataclass(eq=False)
class Tracked:
    """A request, from its arrival or its retraction. All ranks have the same, but for ``lead``."""

    request: Any
    hashes: list[bytes] | None = None
    """Those of the pages that it may load."""
    matched_at: int = -1
    """``Tree.version`` at its last match."""
    loads: int = 0
    loading: range = range(0)
    """The pages of its load, until the result is noted."""
    loaded: range = range(0)
    """The pages of the last load that has succeeded."""
    fork: int = 0
    """It leaves a stored prompt here, where the store has no window or state."""
    has_advanced: bool = False
    """True if it has moved up in the queue, behind a request that loaded its prefix."""
    has_started: bool = False
    is_dirty: bool = False
    """True if some of its pages are left to a write-back."""
    lead: LeaderRecord = field(default_factory=LeaderRecord)


class LoadVerdict(NamedTuple):
    """The leader's decision about a request whose lookup has ended."""

    load: Transfer | None = None
    """Its runs have positions in place of blocks."""
    pages: range = range(0)
    fork: int = 0


class Mode(NamedTuple):
    is_exclusive: bool = False
    has_disk: bool = False
    """A disk keeps what the memory evicts, so pages are saved at once in either mode."""
    is_stalled: bool = False
    """True while a save is too slow to wait for."""


class Recalled(NamedTuple):
    """Another engine waits for the pages of a conversation, up to ``end``."""

    node: int
    end: int
    number: int


class RankReport(NamedTuple):
    """What a rank has learned since the last step."""

    state: EngineState | None = None
    done: SavesDone | None = None
    mode: Mode | None = None
    recalled: tuple[Recalled, ...] = ()


@dataclass(eq=False)
class Save:
    """Pages of one conversation that are saved together."""

    conversation: Conversation
    pages: range
    """The pages with full attention. The leader omits those that need no save."""
    checkpoints: list[int]
    is_write_back: bool
    new: list[int] = field(default_factory=list)
    """On the leader, those of the ``pages`` that a save other than a write-back stores."""
    lead: LeaderRecord = field(default_factory=LeaderRecord)
    """On the leader, the record of the request whose pages have just entered the tree."""
    hints: Any = None
    """The ``kv_hints`` of a request that has finished, which apply once its pages are stored."""
    recall: int = 0
    """The number of the recall that waits for it."""
    names: list[list[int]] = field(default_factory=list)
    """The positions that SGLang has, by layer group."""
