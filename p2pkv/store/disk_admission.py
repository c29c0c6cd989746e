"""The disk admission policy under a write backlog, when not every KV cache block can be written.

A prefix hit needs all values (shards) of each KV cache block, and ends at the first missing block,
so admitting individual values is nearly useless. While a node's disk has a backlog, engines
therefore send that node an admission request (an *offer*) for the prompts that they save. The node
admits or rejects a prompt's blocks together. ``_native/store/write_queues.c`` defines when a disk
has a backlog.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from p2pkv.clock import SECOND_NS
from p2pkv.protocol.tenants import slot_of
from p2pkv.protocol.wire import Status


class AdmissionClass(Enum):
    """A prompt's admission class, in order of increasing likelihood of reuse."""

    NEW = auto()
    RETURNED = auto()
    """Most of the prompt was part of an earlier one."""
    STORED = auto()
    """Most of the prompt is on the disk."""


DEBT_MAX_S: Final = {AdmissionClass.NEW: 0, AdmissionClass.RETURNED: 10, AdmissionClass.STORED: 20}
"""For each class, how many seconds ahead of its daily write budget a disk may be to admit it."""
BACKLOG_MAX: Final = {
    AdmissionClass.NEW: 0.25,
    AdmissionClass.RETURNED: 0.75,
    AdmissionClass.STORED: 1,
}
"""A prompt is admitted while the write backlog is at most this fraction of its maximum."""
MEMORY_PARTS: Final = 16
"""The maximum write backlog is 1/MEMORY_PARTS of the tenant's memory, or half the write queue."""
VERDICT_NS: Final = 10 * SECOND_NS
"""A decision is cached for this long, since each of SGLang's ranks offers its own shard of a
prompt."""
VERDICTS_MAX: Final = 4096


def takes(standing: AdmissionClass, debt_s: float, backlog: float = 0.0) -> bool:
    """Returns True if the disk admits a prompt. New prompts get only the remaining capacity."""
    return debt_s <= DEBT_MAX_S[standing] and backlog <= BACKLOG_MAX[standing]


class PromptBacklog(NamedTuple):
    """One tenant's pending disk writes, and its debt against the write budget."""

    slot: int
    debt_ms: int
    waiting_bytes: int
    memory_bytes: int
    waiting: int
    waiting_max: int

    @property
    def fraction(self) -> float:
        of_memory = MEMORY_PARTS * self.waiting_bytes / max(1, self.memory_bytes)
        return max(of_memory, 2 * self.waiting / self.waiting_max)


class DiskAdmission:
    """Admits prompts to the disk. ``call`` invokes the native store, and a row is (bucket, key)."""

    def __init__(self, call: Callable[..., Any], *, takes_new: bool) -> None:
        self._call = call
        self._takes_new = takes_new
        self._verdicts: OrderedDict[tuple[int, bytes], tuple[bool, int]] = OrderedDict()

    def behind(self) -> dict[int, PromptBacklog]:
        """Returns the write backlog of each tenant slot that has one."""
        return {row[0]: PromptBacklog(*row) for row in self._call("backlogs")}

    def offer(
        self, name: bytes, rows: Sequence[tuple[int, bytes]], has_returned: bool, now: int
    ) -> list[int]:
        """Admits or rejects a prompt, given a sample of its keys. See ``wire.Prompt``."""
        needs: list[int] = list(self._call("prompt_needs", now, rows))
        if Status.DEFERRED not in needs or not (backlog := self.behind().get(slot_of(rows[0][1]))):
            return needs
        admission_class = AdmissionClass.RETURNED if has_returned else AdmissionClass.NEW
        if 2 * needs.count(Status.OK) > len(needs):
            admission_class = AdmissionClass.STORED
        if self._verdict(name, admission_class, backlog, now):
            return needs
        return [Status.QUOTA] * len(needs)

    def _verdict(
        self, name: bytes, admission_class: AdmissionClass, backlog: PromptBacklog, now: int
    ) -> bool:
        is_taken, until = self._verdicts.pop((backlog.slot, name), (False, now))
        if until <= now:
            is_wanted = self._takes_new or admission_class is not AdmissionClass.NEW
            is_taken = is_wanted and takes(
                admission_class, backlog.debt_ms / 1000, backlog.fraction
            )
            until = now + VERDICT_NS
        self._verdicts[backlog.slot, name] = is_taken, until
        if len(self._verdicts) > VERDICTS_MAX:
            self._verdicts.popitem(last=False)
        return is_taken

    def take(self, rows: Sequence[tuple[int, bytes]], now: int) -> list[int]:
        """Queues these blocks of a prompt for writing, in this order and up to the first gap."""
        return list(self._call("take_prompt", now, rows))
