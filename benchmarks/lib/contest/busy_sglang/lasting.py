"""The turns of a lasting load, in which a new conversation replaces each that ends. Does no I/O."""

from __future__ import annotations

import random
from collections.abc import Iterator
from itertools import count, islice
from typing import NamedTuple

from .models import VOCABULARY
from .workloads import Setup

TURNS = (6, 18)
QUESTION_TOKENS = (48, 160)
FIRST_TOKENS_SPREAD = 400
SETTLING_TURNS, MEASURED_TURNS = 80, 150
"""These are for each engine."""


class Turn(NamedTuple):
    conversation: int
    number: int
    question: list[int]
    """The prompt is the conversation's earlier questions and answers, followed by these tokens."""
    answer_tokens: int

    def route(self, is_sticky: bool) -> int:
        """Returns a number whose remainder selects the engine."""
        return self.conversation if is_sticky else self.conversation + self.number


class Plan(NamedTuple):
    """The turns of a run, which are the same for all arms, models and routers."""

    warm_up: list[Turn]
    measured: list[Turn]


def text(chance: random.Random, tokens: int) -> list[int]:
    return chance.choices(range(3, VOCABULARY), k=tokens)


def plan_of(setup: Setup, seed: int) -> Plan:
    turns = _turns(setup, random.Random(seed))
    warm_up = list(islice(turns, setup.engines * (setup.open_conversations + SETTLING_TURNS)))
    return Plan(warm_up, list(islice(turns, setup.engines * MEASURED_TURNS)))


def _turns(setup: Setup, chance: random.Random) -> Iterator[Turn]:
    """Opens all conversations, and then yields turns of random ones."""
    system, places = text(chance, setup.system_tokens), setup.engines * setup.open_conversations

    def succession(place: int) -> Iterator[Turn]:
        """A successor has the same engine, so a sticky router's engines stay equally full."""
        for conversation in count(place, places):
            first = setup.first_tokens + chance.randint(-FIRST_TOKENS_SPREAD, FIRST_TOKENS_SPREAD)
            question = system + text(chance, first)
            for number in range(chance.randint(*TURNS)):
                yield Turn(conversation, number, question, chance.randint(*setup.answer_tokens))
                question = text(chance, chance.randint(*QUESTION_TOKENS))

    successions = [succession(place) for place in range(places)]
    yield from map(next, successions)
    while True:
        yield next(chance.choice(successions))
