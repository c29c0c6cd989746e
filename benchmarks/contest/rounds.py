"""What each round sends to which engine, and what happens to the store meanwhile. Pure.

A new round is a function that yields steps, and an entry in ``ROUNDS``. If it does something new to
a store, that is a method of each store in ``arms``.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from operator import methodcaller
from typing import Any, NamedTuple

from .conversations import Conversations, Request

FILLER, READER = "filler", "reader"
"""The two engines of an arm. The filler serves the first turn of a conversation."""
PROCESSES_MAX = 3
"""No store has more processes than this."""


class Scale(NamedTuple):
    conversations: int
    turns: int
    """In a round, the reader serves so many turns of each conversation."""
    layers: int
    """The chat model is cut to so many of its 30 layers."""
    engines: int
    """With 1, an arm's filler is its reader too, which saves the time of starting another."""
    large_hits: int


QUICK = Scale(conversations=6, turns=1, layers=3, engines=1, large_hits=20)
FULL = Scale(conversations=24, turns=2, layers=30, engines=2, large_hits=200)
LARGE_PROMPTS, LARGE_TOKENS = 2, 2048


class Step(NamedTuple):
    """Requests that one arm after the other gets, each when the one before is answered."""

    engine: str
    requests: Sequence[Request]
    disturb: Callable[[Any], None] | None = None
    """Is called with the arm's store when the engine has accepted the first request."""
    measured: bool = True


def nothing_to_reuse(talks: Conversations, scale: Scale) -> Iterator[Step]:
    """This round also fills the stores for those that follow."""
    yield from (Step(FILLER, [request]) for request in talks.begin(scale.conversations))


def _fill_if_empty(talks: Conversations, scale: Scale) -> Iterator[Step]:
    if not talks.begun:
        yield Step(FILLER, talks.begin(scale.conversations), measured=False)


def healthy(talks: Conversations, scale: Scale) -> Iterator[Step]:
    yield from _fill_if_empty(talks, scale)
    yield from (Step(READER, [request]) for request in talks.go_on(scale.turns))


def killed(talks: Conversations, scale: Scale) -> Iterator[Step]:
    """The second half is one step, so that no store recovers while other arms have their turn."""
    yield from _fill_if_empty(talks, scale)
    requests = talks.go_on(scale.turns)
    half = len(requests) // 2
    yield from (Step(READER, [request]) for request in requests[:half])
    yield Step(READER, requests[half:], methodcaller("kill"))


def restarted(talks: Conversations, scale: Scale) -> Iterator[Step]:
    """Each of the first requests meets the restart of one process. The others show what is left."""
    yield from _fill_if_empty(talks, scale)
    for number, request in enumerate(talks.go_on(scale.turns)):
        restart = methodcaller("restart", number) if number < PROCESSES_MAX else None
        yield Step(READER, [request], restart)


def large_hit(talks: Conversations, scale: Scale) -> Iterator[Step]:
    """Prompts take turns, and only the engine without a store has the cache for all of them."""
    prompts = [Request(talks.random(LARGE_TOKENS + 1), LARGE_TOKENS) for _ in range(LARGE_PROMPTS)]
    yield Step(FILLER, prompts, measured=False)
    yield Step(READER, prompts, measured=False)
    yield from (Step(READER, [prompts[n % LARGE_PROMPTS]]) for n in range(scale.large_hits))


class Round(NamedTuple):
    steps: Callable[[Conversations, Scale], Iterator[Step]]
    damages: bool = False
    """True if stores and engines must be started anew for another round."""
    is_large: bool = False
    """True if the round needs the model with the large cache."""
    disturbs: bool = False
    """True if a process of the store ends during the round, so that a second copy matters."""


ROUNDS = {
    "nothing_to_reuse": Round(nothing_to_reuse),
    "healthy": Round(healthy),
    "killed": Round(killed, damages=True, disturbs=True),
    "restarted": Round(restarted, damages=True, disturbs=True),
    "large_hit": Round(large_hit, damages=True, is_large=True),
}


def arms_in(name: str, arms: Sequence[str], for_failures: Collection[str]) -> list[str]:
    """Returns the arms that take part in a round."""
    return [arm for arm in arms if ROUNDS[name].disturbs or arm not in for_failures]


def sittings(names: Sequence[str]) -> list[list[str]]:
    """Groups the rounds, in their order, into those that can share their stores and engines."""
    groups: list[list[str]] = [[]]
    for name in names:
        if ROUNDS[name].is_large:
            groups.append([])
        groups[-1].append(name)
        if ROUNDS[name].damages:
            groups.append([])
    return [group for group in groups if group]
