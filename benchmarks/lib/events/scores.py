"""Compares the requests of a run with the same ones in its control, which had no event.

Does no I/O.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

TURNS_TO_RECOVER = 3
STEP_S = 5
ALL_S = 30
"""All hosts are counted for a fixed time, so that short and long events can be compared."""


class Outcome(NamedTuple):
    """What became of a request. The counts are blocks; see ``engine.Answer``."""

    number: int
    """A request has the same number in every run."""
    host: str
    session: tuple[int, int]
    at: float
    """When its engine got it."""
    took_s: float
    """The time from when it was due until its answer."""
    host_runs: bool
    """True if its host's node and engine were running then."""
    asked: int
    own: int
    loaded: int
    local: int
    saved: int
    wrong: int
    timed_out: bool = False
    failure: str = ""


def during(run: Sequence[Outcome], began: float, ended: float) -> list[Outcome]:
    return [outcome for outcome in run if began <= outcome.at < ended and outcome.host_runs]


def after(run: Sequence[Outcome], ended: float) -> list[Outcome]:
    """Returns the requests of hosts with a node whose session has had its turns to recover."""
    turns: Counter[tuple[int, int]] = Counter()
    chosen = []
    for outcome in sorted(run):
        if outcome.at >= ended:
            turns[outcome.session] += 1
            if turns[outcome.session] > TURNS_TO_RECOVER and outcome.host_runs:
                chosen.append(outcome)
    return chosen


def ratio(value: float, usual: float) -> float | None:
    return round(value / usual, 4) if usual else None


def found(some: Sequence[Outcome], control: Mapping[int, Outcome]) -> float | None:
    return ratio(sum(o.loaded for o in some), sum(control[o.number].loaded for o in some))


def local_share(some: Sequence[Outcome]) -> float:
    return sum(o.local for o in some) / max(1, sum(o.loaded for o in some))


def ratios(
    run: Sequence[Outcome], control: Sequence[Outcome], began: float, ended: float
) -> dict[str, float | None]:
    """Returns the fields of a row. One is None if the control has loaded nothing for it."""
    usual = {outcome.number: outcome for outcome in control}
    run = [outcome for outcome in run if outcome.number in usual]
    later = after(run, ended)
    return {
        "others_found": found(during(run, began, ended), usual),
        "all_found": found([o for o in run if began <= o.at < began + ALL_S], usual),
        "after_found": found(later, usual),
        "after_local": ratio(local_share(later), local_share([usual[o.number] for o in later])),
    }


def timeline(run: Sequence[Outcome], control: Sequence[Outcome]) -> list[dict[str, float]]:
    """Returns the blocks of the hosts that run, for each ``STEP_S`` around a time ``at_s``."""
    usual = {outcome.number: outcome for outcome in control}
    steps: defaultdict[int, Counter[str]] = defaultdict(Counter)
    for outcome in run:
        if outcome.host_runs and outcome.number in usual:
            steps[int(outcome.at // STEP_S)].update(
                asked=outcome.asked,
                loaded=outcome.loaded,
                control_loaded=usual[outcome.number].loaded,
            )
    return [{"at_s": (step + 0.5) * STEP_S, **steps[step]} for step in sorted(steps)]
