"""The saves that the scheduler has planned, from their plan until all workers have ended them.

Pure. The engine's blocks are held for as long.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import count
from typing import Generic, TypeVar

from p2pkv.adapters.vllm.metadata import Transfer
from p2pkv.adapters.vllm.scheduler.held_blocks import HeldBlocks

Note = TypeVar("Note")


class Saving(Generic[Note]):
    """A save's ``Note`` is given back once all workers have stored all of it."""

    def __init__(self, held_blocks: HeldBlocks) -> None:
        self.held_blocks = held_blocks
        self._jobs: Iterator[int] = count(1)
        self._notes: dict[int, Note] = {}
        self._now: list[Transfer] = []
        self._later: list[Transfer] = []

    def job(self) -> int:
        """Returns a number that no load or save has had."""
        return next(self._jobs)

    def add(self, save: Transfer, note: Note) -> None:
        """Plans a save of whole blocks, which begins when this step has computed them."""
        self.held_blocks.take(save.job, save.blocks)
        self._notes[save.job] = note
        self._now.append(save)

    def add_after_step(self, save: Transfer) -> None:
        """Plans a save that begins with the next step.

        vLLM moves recurrent states between blocks before and after it runs the model, and so partly
        after its call to save. And a request ends between two steps.
        """
        self.held_blocks.take(save.job, save.blocks, whole=False)
        self._later.append(save)

    def begin_step(self) -> None:
        self._now, self._later = self._later, []

    def of_step(self) -> list[Transfer]:
        saves, self._now = self._now, []
        return saves

    def ended(self, saves: Mapping[int, int], failed: Iterable[int]) -> list[Note]:
        """Takes how many workers have ended each save.

        Returns the notes of the saves now stored.
        """
        for job in failed:
            self._notes.pop(job, None)
        stored = []
        for job, workers in saves.items():
            if self.held_blocks.done(job, workers) and job in self._notes:
                stored.append(self._notes.pop(job))
        return stored

    def forget(self) -> None:
        """Gives up the saves that no worker knows of, because the keys have changed or were
        deleted.

        Otherwise they would be stored under the keys of the next plan.
        """
        self._notes.clear()
        for save in (*self._now, *self._later):
            self.held_blocks.release(save.job)
        self._now, self._later = [], []
