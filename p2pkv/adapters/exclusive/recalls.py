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

from msgspec import Struct

from p2pkv.adapters.cache.bounds import REMEMBERED_MAX
from p2pkv.clock import seconds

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


class Outcome(enum.StrEnum):
    """How a recall has ended. The values are metric labels."""

    WRITTEN = "written"
    NOT_HELD = "not_held"
    """The holder has evicted the blocks, and so has written them back earlier."""
    REFUSED = "refused"
    """The holder is paused, asleep or being updated, or has too many recalls."""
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


Message = Recall | Answer
Post = Callable[[int, Message], None]
"""Sends a message to an engine without blocking. ``Recalls.undelivered`` is told of a failure."""


@dataclass(eq=False)
class RecallWait:
    """One request's recalls."""

    left_ns: int
    """It may wait this much longer for them."""
    asked: set[tuple[int, int]] = field(default_factory=set)
    """The holder and the ``start`` of each recall. None is repeated, so the recalls end."""
    holder: int = 0
    began: int = 0
    number: int = 0
    """The recall in flight, or 0."""
    outcome: Outcome | None = None
    """The outcome of the last recall."""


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
        self._answers: deque[Answer] = deque(maxlen=REMEMBERED_MAX)
        self._silent: OrderedDict[int, int] = OrderedDict()
        """When each holder was sent the first recall that has timed out since its last answer."""

    # -- as the requester

    @staticmethod
    def begin(compute_s: float | None) -> RecallWait:
        """Begins the wait of a request whose missing blocks take this long to compute."""
        return RecallWait(seconds(min(compute_s or UNTIMED_WAIT_S, WAIT_MAX_S)))

    def ask(
        self,
        wait: RecallWait,
        holder: int,
        digest: str,
        start: int,
        names: Sequence[bytes],
        now: int,
    ) -> bool:
        """Sends a recall, unless the request has tried that one or a recall has failed.

        The time for which the holder has already been silent counts as waited. So a hung holder
        costs one wait, and not one for each request. It still gets the recall, since its answer
        shows that it is back.
        """
        if (holder, start) in wait.asked or (wait.outcome and wait.outcome.has_failed):
            return False
        wait.asked.add((holder, start))
        self._take_answers()
        wait.left_ns -= now - self._silent.get(holder, now)
        wait.began, wait.holder, wait.outcome = now, holder, None
        wait.number = number = next(self._numbers)
        self._in_flight[number] = wait
        within_ns = max(0, wait.left_ns)
        self._post(
            holder, Recall(self.engine, number, digest, start, [*names[:NAMES_MAX]], within_ns)
        )
        return True

    def has_ended(self, wait: RecallWait, now: int) -> bool:
        """Returns True once the recall in flight has its outcome."""
        self._take_answers()
        if wait.outcome is None and now - wait.began < wait.left_ns:
            return False
        if wait.outcome is None:
            wait.outcome = Outcome.TIMED_OUT
            self._silent.setdefault(wait.holder, wait.began)
            if len(self._silent) > REMEMBERED_MAX:
                self._silent.popitem(last=False)
        wait.left_ns -= now - wait.began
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

    def _take_answers(self) -> None:
        while self._answers:
            answer = self._answers.popleft()
            self._silent.pop(answer.sender, None)
            if wait := self._in_flight.pop(answer.number, None):
                wait.outcome = answer.outcome

    # -- as the holder

    def received(self, message: Message, refusal: Outcome | None, now: int) -> bool:
        """Handles a message, and returns True if it has added to ``accepted``.

        ``refusal`` is the answer to a recall if the engine can serve none now.
        """
        if isinstance(message, Answer):
            self._answers.append(message)
        elif refusal or len(self.accepted) >= QUEUED_MAX:
            self._answer(message, refusal or Outcome.REFUSED)
        else:
            self.accepted.append(
                AcceptedRecall(message, now + min(message.within_ns, seconds(WAIT_MAX_S)))
            )
            return True
        return False

    def answer(self, accepted: AcceptedRecall, outcome: Outcome) -> None:
        self.accepted.remove(accepted)
        self._answer(accepted.recall, outcome)

    def _answer(self, recall: Recall, outcome: Outcome) -> None:
        self._post(recall.sender, Answer(self.engine, recall.number, outcome))
