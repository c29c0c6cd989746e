"""Counts the work that the mock GPU was given. Does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

REGISTER_BYTES_PER_S = 10e9
"""Tests of the registrar's pauses need a duration for each call. It is no measurement."""


@dataclass
class GpuCosts:
    launches: int = 0
    """The number of driver calls that launched copies. A batch counts as one call."""
    copies: int = 0
    copied_bytes: int = 0
    kernels: int = 0
    registered_bytes: int = 0
    """The cumulative size of all pinned or registered host memory, including released memory."""
    holds_s: list[float] = field(default_factory=list)
    """How long each call that registered or unregistered memory blocked all other calls."""

    def add_copies(self, sizes: Sequence[int]) -> None:
        self.launches += 1
        self.copies += len(sizes)
        self.copied_bytes += sum(sizes)

    def add_registration(self, size: int, *, ends: bool = False) -> float:
        """Records a host memory registration, or with ``ends`` an unregistration.

        Returns the seconds for which the call holds the driver's lock.
        """
        self.registered_bytes += 0 if ends else size
        self.holds_s.append(size / REGISTER_BYTES_PER_S)
        return self.holds_s[-1]
