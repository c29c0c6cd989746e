"""Decides about *recalls*, by which an engine gets blocks that only another engine's GPU has.

The *requester* names the blocks to their *holder*, which writes them back and then answers.
docs/design.md has the protocol. ``mailbox.py`` carries the messages, and each engine's adapter
finds and writes the blocks.

Does no I/O. All times are monotonic nanoseconds.
"""

from __future__ import annotations

import enum
import itertools
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from msgspec import Struct

from p2pkv.adapters.cache.bounds import REMEMBERED_MAX
from p2pkv.clock import seconds

T = TypeVar("T")

METRIC = "recalls"
METRIC_HELP = "Recalls of blocks from another engine's GPU"
WAIT_MAX_S = 10.0
"""A request waits for its recalls at most this long, even if computing would take longer."""
UNTIMED_WAIT_S = 1.0
"""It waits this long while its engine has timed too few prefills to know their speed."""
NAMES_MAX = 8192
"""A recall names at most this many blocks. A longer prompt takes several."""
QUEUED_MAX = 64
"""A holder refuses further recalls while it has this many."""
DELAY_SHARE_MAX = 0.75
"""A holder refuses a recall if its queued steps take more than this fraction of the time that the
request may wait. The rest is for the write-back."""
LOOK_MIN_S, LOOK_PART = 0.01, 0.25
"""While a holder writes, the request is looked up again after this fraction of the time since that
began, and at least after ``LOOK_MIN_S``."""
SLOW_FOR_WAITS = 10
"""After a timeout, only requests with more time wait for that holder, for this multiple of the lost
wait. That bounds the share of lost time, while a single mishap costs few hits."""


class Outcome(enum.StrEnum):
    """How a recall has ended. The values are metric labels."""

    WRITTEN = "written"
    NOT_HELD = "not_held"
    """The holder has evicted the blocks, and so has written them back earlier."""
    REFUSED = "refused"
    """The holder is paused, asleep or being updated, has too many recalls, or would be too late."""
    UNREACHABLE = "unreachable"
    TIMED_OUT = "timed_out"

    @property
    def has_failed(self) -> bool:
        """Returns True if the blocks may still be in the holder's GPU alone."""
        return self not in (Outcome.WRITTEN, Outcome.NOT_HELD)


class Recall(Struct, frozen=True, array_like=True, tag=1):
    sender: int
    number: int
    digest: str
    """The digest of the requester's fingerprint."""
    start: int
    """The token position of the first block that the requester lacks."""
    names: list[bytes]
    """The hashes of the blocks from there on. Only a prompt's sender can know them."""
    within_ns: int


class Answer(Struct, frozen=True, array_like=True, tag=2):
    sender: int
    number: int
    outcome: Outcome


class Writing(Struct, frozen=True, array_like=True, tag=3):
    """Says that a write-back is planned. The requester then watches for its blocks, since the
    holder learns of their arrival up to two steps later."""

    sender: int
    number: int
    end: int
    """The token position up to which the holder has the blocks."""


class Missed(Struct, frozen=True, array_like=True, tag=4):
    """Says that a request computes these many tokens, since its recall has failed."""

    sender: int
    tokens: int


Message = Recall | Answer | Writing | Missed
Post = Callable[[int, Message], None]
"""Sends a message to an engine without blocking. ``Recalls.undelivered`` is told of a failure."""


@dataclass(eq=False)
class RecallWait:
    """One request's recalls."""

    left_ns: int
    """It may wait this much longer for them."""
    asked: set[tuple[int, int]] = field(default_factory=set)
    """The holder and the ``start`` of each recall. None is repeated, so the recalls end."""
    waited_ns: int = 0
    holder: int = 0
    began: int = 0
    number: int = 0
    """The recall in flight, or 0."""
    outcome: Outcome | None = None
    """The outcome of the last recall."""
    tokens: int = 0
    """The recall in flight asks for this many tokens."""
    end: int = 0
    """``Writing.end`` of that recall, or 0 until it is known."""
    writing_since: int = 0
    look_at: int = 0
    """When the store is next searched for the blocks up to ``end``."""


@dataclass(eq=False)
class AcceptedRecall:
    """A recall that its holder has accepted."""

    recall: Recall
    deadline: int


class Recalls:
    """One engine's recalls, in both roles.

    ``received`` and ``undelivered`` only append to queues, so any thread may call them. The rest is
    for the engine's thread. ``count`` gets each outcome, and how long its request has waited.
    """

    def __init__(self, engine: int, post: Post, count: Callable[[Outcome, int], None]) -> None:
        self.engine, self._post, self._count = engine, post, count
        self.accepted: list[AcceptedRecall] = []
        self._numbers = itertools.count(1)
        self._in_flight: dict[int, RecallWait] = {}
        self._answers: deque[Answer | Writing] = deque(maxlen=REMEMBERED_MAX)
        self._missed: deque[int] = deque(maxlen=REMEMBERED_MAX)
        self._silent: OrderedDict[int, int] = OrderedDict()
        """When each holder was sent the first recall that has timed out since its last answer."""
        self._slow: OrderedDict[int, tuple[int, int]] = OrderedDict()
        """For each holder, the last wait that was too short for it, and when that is forgotten."""

    # -- as the requester

    @staticmethod
    def begin(wait_s: float | None) -> RecallWait:
        """Begins the wait of a request that gains nothing from a longer one than ``wait_s``."""
        return RecallWait(seconds(min(UNTIMED_WAIT_S if wait_s is None else wait_s, WAIT_MAX_S)))

    def ask(
        self,
        wait: RecallWait,
        holder: int,
        digest: str,
        tokens: range,
        names: Sequence[bytes],
        now: int,
    ) -> bool:
        """Sends a recall of these ``tokens``, unless the request has tried that one or a recall has
        failed.

        The time for which the holder has already been silent counts as waited, and a wait that has
        just been too short is not repeated. So a hung or slow holder costs one wait, and not one
        for each request. It still gets the recall, since its answer shows that it is back.
        """
        if (holder, tokens.start) in wait.asked or (wait.outcome and wait.outcome.has_failed):
            return False
        wait.asked.add((holder, tokens.start))
        self._take_answers(now)
        within_ns = max(0, wait.left_ns)
        too_short_ns, until = self._slow.get(holder, (0, now))
        if now < until and within_ns <= too_short_ns:
            wait.left_ns = 0
        wait.left_ns -= now - self._silent.get(holder, now)
        wait.began, wait.holder, wait.outcome = now, holder, None
        wait.tokens, wait.end = len(tokens), 0
        wait.number = number = next(self._numbers)
        self._in_flight[number] = wait
        some = list(names[:NAMES_MAX])
        self._post(holder, Recall(self.engine, number, digest, tokens.start, some, within_ns))
        return True

    def looked(self, wait: RecallWait, now: int, *, has_arrived: bool) -> None:
        """Notes whether a lookup has found the blocks of the recall in flight."""
        if has_arrived:
            wait.outcome = Outcome.WRITTEN
            self._slow.pop(wait.holder, None)
        pause_ns = max(seconds(LOOK_MIN_S), int(LOOK_PART * (now - wait.writing_since)))
        wait.look_at = now + pause_ns

    def has_ended(self, wait: RecallWait, now: int) -> bool:
        """Returns True once the recall in flight has its outcome."""
        self._take_answers(now)
        if wait.outcome is None and now - wait.began < wait.left_ns:
            return False
        if wait.outcome is None:
            wait.outcome = Outcome.TIMED_OUT
            _remember(self._silent, wait.holder, self._silent.get(wait.holder, wait.began))
        if wait.outcome is Outcome.TIMED_OUT and wait.left_ns > 0:
            _remember(self._slow, wait.holder, (wait.left_ns, now + SLOW_FOR_WAITS * wait.left_ns))
        if wait.outcome in (Outcome.TIMED_OUT, Outcome.REFUSED):
            self._post(wait.holder, Missed(self.engine, wait.tokens))
        wait.left_ns -= now - wait.began
        wait.waited_ns += now - wait.began
        self._count(wait.outcome, now - wait.began)
        self.cancel(wait)
        return True

    def cancel(self, wait: RecallWait) -> None:
        """Forgets the recall in flight. Its holder still writes the blocks back."""
        self._in_flight.pop(wait.number, None)
        wait.number = 0

    def undelivered(self, message: Message) -> None:
        if isinstance(message, Recall):
            self._answers.append(Answer(0, message.number, Outcome.UNREACHABLE))

    def _take_answers(self, now: int) -> None:
        while self._answers:
            answer = self._answers.popleft()
            self._silent.pop(answer.sender, None)
            if isinstance(answer, Writing):
                if wait := self._in_flight.get(answer.number):
                    wait.end, wait.writing_since = answer.end, now
                    self.looked(wait, now, has_arrived=False)
                continue
            if answer.outcome is Outcome.WRITTEN:
                self._slow.pop(answer.sender, None)
            if (wait := self._in_flight.pop(answer.number, None)) and wait.outcome is None:
                wait.outcome = answer.outcome

    # -- as the holder

    def received(
        self, message: Message, refusal: Outcome | None, now: int, delay_ns: int = 0
    ) -> bool:
        """Handles a message, and returns True if it has added to ``accepted``.

        ``refusal`` is the answer to a recall if the engine can serve none now. A write-back could
        begin only after ``delay_ns``.
        """
        if isinstance(message, Missed):
            self._missed.append(message.tokens)
            return False
        if not isinstance(message, Recall):
            self._answers.append(message)
            return False
        within_ns = min(message.within_ns, seconds(WAIT_MAX_S))
        if refusal or len(self.accepted) >= QUEUED_MAX or delay_ns > DELAY_SHARE_MAX * within_ns:
            self._answer(message, refusal or Outcome.REFUSED)
            return False
        self.accepted.append(AcceptedRecall(message, now + within_ns))
        return True

    def take_missed(self) -> int:
        """Returns how many tokens this engine has failed to hand over since the last call."""
        return sum(self._missed.popleft() for _ in range(len(self._missed)))

    def announce(self, accepted: AcceptedRecall, end: int) -> None:
        """Tells the requester that the blocks up to the token position ``end`` are on their way."""
        self._post(accepted.recall.sender, Writing(self.engine, accepted.recall.number, end))

    def answer(self, accepted: AcceptedRecall, outcome: Outcome) -> None:
        self.accepted.remove(accepted)
        self._answer(accepted.recall, outcome)

    def _answer(self, recall: Recall, outcome: Outcome) -> None:
        self._post(recall.sender, Answer(self.engine, recall.number, outcome))


def _remember(by_holder: OrderedDict[int, T], holder: int, value: T) -> None:
    by_holder[holder] = value
    if len(by_holder) > REMEMBERED_MAX:
        by_holder.popitem(last=False)
