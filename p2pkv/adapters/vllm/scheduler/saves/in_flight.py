"""Tracks saves until all workers have finished them, and applies backpressure. Does no I/O.

A save holds the engine's blocks until it finishes. That costs throughput only if the workers have a
save backlog while the engine is short of blocks. Saves are then limited to holding the fraction
``SLOW_SHARE`` of the engine's cache. Like TCP's congestion window, the limit grows again with each
completed save.

Write-backs, which save a conversation before vLLM evicts it, are exempt. A whole conversation
takes long to save even on a fast link, so ``exclusive/write_backs.py`` instead compares a
write-back's duration with the time to recompute the held blocks.

A backlog means that saves take longer than a quarter of ``cache.transfer_timeout_s``. A
``kv_producer`` keeps its full limit.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import count
from typing import Generic, TypeVar

from p2pkv.adapters.blocks.plans import Transfer
from p2pkv.adapters.vllm.scheduler.held_blocks import Free, HeldBlocks

Note = TypeVar("Note")

SLOW_SHARE = 0.04
"""The fraction of vLLM's blocks that backlogged saves may pin while the engine is short of
blocks."""
LACK_STEPS = 16
"""A block shortage is assumed to last this many steps. It is not visible in every step, since vLLM
tries to admit no request while its batch is full."""


class InFlightSaves(Generic[Note]):
    """Tracks planned and in-flight saves.

    The caller attaches a ``Note`` to a save. ``ended`` returns it once all workers have stored
    their blocks, and ``failed`` returns it if any worker has failed.
    """

    def __init__(self, held_blocks: HeldBlocks) -> None:
        self.held_blocks = held_blocks
        self._jobs: Iterator[int] = count(1)
        self._notes: dict[int, tuple[Transfer, Note]] = {}
        self._now: list[Transfer] = []
        self._later: list[Transfer] = []
        self._write_backs: list[int] = []
        self._cancelled: set[int] = set()
        self._limit = sys.maxsize
        self._lack_steps = 0
        self._is_behind = self._was_behind = False

    def job(self) -> int:
        """Returns a number that no load or save has had."""
        return next(self._jobs)

    @property
    def room(self) -> int:
        """Returns how many more blocks saves may hold."""
        return max(0, self._limit - self.held_blocks.count + self.write_back_blocks)

    def add(self, save: Transfer, note: Note) -> None:
        """Plans a save of whole blocks, which begins when they are computed."""
        self.held_blocks.take(save.job, save.blocks)
        self._notes[save.job] = save, note
        self._now.append(save)

    def hold_for_write_back(self, blocks: list[int], free: Free | None = None) -> int:
        """Holds blocks that no request needs any more. Returns the job of their write-back."""
        self.held_blocks.take(job := self.job(), blocks, whole=False, free=free)
        self._write_backs = [*filter(self.held_blocks.blocks_of, self._write_backs), job]
        return job

    def start_write_back(self, save: Transfer) -> None:
        self._now.append(save)

    @property
    def write_back_blocks(self) -> int:
        return sum(len(self.held_blocks.blocks_of(job)) for job in self._write_backs)

    def cancel(self, job: int) -> None:
        self._cancelled.add(job)

    @property
    def planned(self) -> Sequence[Transfer]:
        """Returns the saves that the next plan will carry."""
        return self._now

    @property
    def requests(self) -> set[str]:
        """Returns the requests whose whole blocks are being saved."""
        return {save.request for save, _ in self._notes.values()}

    def begins_at(self, name: bytes) -> bool:
        """Returns True if the block of this name is the first of a run that is being saved."""
        return any(run.hashes[0] == name for save, _ in self._notes.values() for run in save.runs)

    def add_after_step(self, save: Transfer) -> None:
        """Plans a save of recurrent states, which begins only with the next step.

        vLLM moves states between blocks before and after the forward pass, and some moves come
        after it has called the connector to save.
        """
        self.held_blocks.take(save.job, save.blocks, whole=False)
        self._later.append(save)

    def begin_step(self, *, lacks_blocks: bool) -> None:
        self._now += self._later
        self._later = []
        self._lack_steps = LACK_STEPS if lacks_blocks else max(0, self._lack_steps - 1)
        if not self._lack_steps and not self.held_blocks:
            self._limit = sys.maxsize
        elif self._lack_steps and self._is_behind:
            self._limit = max(1, int(self.held_blocks.pool_size * SLOW_SHARE))
            self._cancelled.update(self.held_blocks.jobs_beyond(self._limit, self._write_backs))
        self._was_behind, self._is_behind = self._is_behind, False

    @property
    def has_backlog(self) -> bool:
        return self._is_behind or self._was_behind

    def end_shortage(self) -> None:
        """Notes that the engine has no request left. It may run no step until the next one."""
        self._lack_steps = 0

    def of_step(self) -> tuple[list[Transfer], list[int]]:
        """Returns the saves that the workers are to start, and the jobs that they are to cancel."""
        saves, cancelled = self._now, sorted(self._cancelled)
        self._now, self._cancelled = [], set()
        return saves, cancelled

    def failed(self, jobs: Iterable[int]) -> list[Note]:
        """Returns the notes of failed saves, and cancels the later saves of the same requests."""
        notes, gaps = [], {}
        for job in sorted(jobs, reverse=True):
            if job in self._notes:
                save, note = self._notes.pop(job)
                notes.append(note)
                gaps[save.request] = job
        if gaps:
            for job, (save, _) in self._notes.items():
                if job > gaps.get(save.request, job):
                    self._cancelled.add(job)
        return notes

    def ended(self, saves: Mapping[int, int], *, is_behind: bool) -> list[Note]:
        """Processes ``saves``, which maps job numbers to how many workers have just finished them.
        Returns the notes of the saves that are now complete."""
        self._is_behind |= is_behind
        stored = []
        for job, workers in saves.items():
            held = self.held_blocks.count
            if self.held_blocks.done(job, workers) and job in self._notes:
                stored.append(self._notes.pop(job)[1])
                self._limit += held - self.held_blocks.count
        return stored

    def forget(self) -> None:
        """Drops the saves that were not sent to the workers yet, after a fingerprint change or
        reset.

        The next plan would otherwise store their outdated blocks under its own fingerprint.
        """
        self._notes.clear()
        for save in (*self._now, *self._later):
            self.held_blocks.release(save.job)
        self._now, self._later = [], []
