"""The time that a step of the engine takes, and the counters of its steps. Does no I/O."""

from __future__ import annotations

import ctypes
from bisect import bisect_left
from collections.abc import Iterable
from itertools import accumulate
from typing import Any

PYTHON_S = 0.005
"""Each step spends this much CPU time in Python, so that a store's threads compete with it."""
STEP_S = 0.025
PREFILL_TOKEN_S = 70e-6
SAMPLE_STEPS = 5
"""The blocks of running requests are counted in one of so many steps."""
WAITING_MAX = 1023
"""A longer queue counts as this long."""
SLEEP_FORMULA = (
    f"A sleep stands for the GPU in all arms: {STEP_S * 1e3:.0f} ms for each step, and "
    f"{PREFILL_TOKEN_S * 1e6:.0f} µs for each prefill token. The engine prepares the next step "
    "meanwhile."
)
FORMULA = (
    f"{SLEEP_FORMULA} Each step also spends {PYTHON_S * 1e3:.0f} ms in Python, beyond vLLM's own "
    "work."
)


def prefill_tokens(scheduled: Iterable[int]) -> int:
    """Takes the number of tokens of each request in a step. A request with one token decodes."""
    return sum(tokens for tokens in scheduled if tokens > 1)


def sleep_s(prefilled: int) -> float:
    return STEP_S + prefilled * PREFILL_TOKEN_S


class StepCounters(ctypes.Structure):
    """The engine writes these to a mapped file, which the benchmark uses while it is idle."""

    _fields_ = (
        ("pid", ctypes.c_int64),
        ("slowdown", ctypes.c_double),
        ("skips_sleep", ctypes.c_bool),
        ("overlaps", ctypes.c_bool),
        ("steps", ctypes.c_int64),
        ("prefill_tokens", ctypes.c_int64),
        ("busy_s", ctypes.c_double),
        ("starved_s", ctypes.c_double),
        ("demand_s", ctypes.c_double),  # This is the value at the last launch.
        ("stall_s", ctypes.c_double),
        ("stall_ended", ctypes.c_double),
        ("waiting_since", ctypes.c_double),  # This is 0 while no request runs.
        ("sampled_s", ctypes.c_double),
        ("held_s", ctypes.c_double),
        ("seconds_by_waiting", ctypes.c_double * (WAITING_MAX + 1)),
    )

    def __init__(self, slowdown: float = 1.0, **fields: Any) -> None:
        super().__init__(slowdown=slowdown, **fields)

    def gpu_s(self, scheduled: list[int]) -> float:
        """Returns how long this engine's GPU takes for a step."""
        return self.slowdown * sleep_s(prefill_tokens(scheduled)) if scheduled else 0.0

    def reset(self) -> None:
        self.steps = self.prefill_tokens = 0
        self.busy_s = self.starved_s = 0.0
        self.stall_s = self.stall_ended = self.waiting_since = 0.0
        self.sampled_s = self.held_s = 0.0
        self.seconds_by_waiting = ()

    def sample(self, scheduled: list[int], share: float) -> None:
        """Notes the fraction of the cache that requests hold in a step."""
        seconds = self.gpu_s(scheduled)
        self.sampled_s += seconds
        self.held_s += seconds * share

    @property
    def running_share(self) -> float:
        return self.held_s / self.sampled_s if self.sampled_s else 0.0

    @property
    def waiting_median(self) -> int:
        """Returns the median number of waiting requests, over the GPU's time."""
        seconds = list(accumulate(self.seconds_by_waiting))
        return bisect_left(seconds, seconds[-1] / 2)

    def launch(self, scheduled: list[int], idle_at: float, now: float, demand_s: float) -> float:
        """Returns when a step ends, if the GPU has work until ``idle_at``.

        ``demand_s`` is the engine's ``CpuDemand``. A GPU that was idle while requests ran was
        starved, but for no longer than that has grown: an engine may also sleep for its store.
        """
        if self.waiting_since and now > idle_at:
            self.starved_s += min(now - idle_at, demand_s - self.demand_s)
        self.demand_s = demand_s
        return max(idle_at, now) + self.gpu_s(scheduled)

    def step_ended(
        self, scheduled: list[int], has_running: bool, now: float, waiting: int = 0
    ) -> None:
        """Counts a step whose output the engine has processed."""
        if has_running and not scheduled:
            return  # The GPU may already run the next step, whose end shows if this was a stall.
        gpu_s = self.gpu_s(scheduled)
        stall_s = now - self.waiting_since - gpu_s
        if self.waiting_since and stall_s > self.stall_s:
            self.stall_s, self.stall_ended = stall_s, now
        if scheduled:
            self.steps += 1
            self.prefill_tokens += prefill_tokens(scheduled)
            self.busy_s += gpu_s
            self.seconds_by_waiting[min(waiting, WAITING_MAX)] += gpu_s
            self.waiting_since = now
        if not has_running:
            self.waiting_since = 0.0
