"""The conversations of the workload ``turns``, with their turns' order and routes. Does no I/O.

The sizes are about a twentieth of those of coding agents on a host with eight GPUs. The section
"Conversations behind a router" of benchmarks/engines.md compares them.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, islice
from typing import NamedTuple

from .workloads import MODEL_TOKENS_MAX, VOCABULARY, Setup

OPENING_SHARE_MIN = 1.7
"""The opening has this multiple of the caches, so that it also fills the less busy engine's."""
MOVED_QUESTION_TOKENS = 64
"""With so short a question, a turn's TTFT shows whether it has found its history."""
SESSION_HEADER = "X-Session-ID"
"""A sticky router hashes this header."""
RANK_HEADER = "X-data-parallel-rank"
"""With this header, a request bypasses vLLM's own balancer."""


class Turn(NamedTuple):
    session: str
    question: list[int]
    """The prompt is the session's earlier questions and answers, followed by these tokens."""
    answer_tokens: int
    is_moved: bool = False
    """True if it goes to the second rank, under ``Setup.moves_last_turns``."""


class Plan(NamedTuple):
    """The turns of a run. They depend only on its seed, so all arms get the same ones."""

    opening: list[Turn]
    """These fill the caches, and bring the history of each conversation that is open at first."""
    settling: list[Turn]
    """These give the caches and stores the contents that they have under a lasting load."""
    measured: list[Turn]


@dataclass
class _Conversation:
    session: str
    turns_left: deque[Turn]
    tokens: int = 0
    """The questions and answers so far have this many tokens, without the system prompt."""

    def next_turn(self) -> Turn:
        turn = self.turns_left.popleft()
        self.tokens += len(turn.question) + turn.answer_tokens
        return turn


def clients_of(setup: Setup) -> int:
    return setup.clients_per_engine * setup.engines


def system_prompt(setup: Setup, seed: int) -> list[int]:
    return _tokens(random.Random(f"system {seed}"), setup.conversations.system_tokens)


def headers_of(setup: Setup, session: str, earlier_turns: int) -> dict[str, str]:
    """Returns the headers by which a turn is routed. They are the same in all arms."""
    chance = random.Random(f"routes {session}")
    if setup.is_data_parallel:
        return {RANK_HEADER: str(chance.randrange(setup.engines))} if setup.is_sticky else {}
    if not setup.moved_share:
        return {SESSION_HEADER: session}
    # A session moves by getting a new id, which the router may also hash to the same engine.
    renamed_share = setup.moved_share * setup.engines / (setup.engines - 1)
    renamings = sum(chance.random() < renamed_share for _ in range(earlier_turns))
    return {SESSION_HEADER: f"{session}-{renamings}" if renamings else session}


def plan_of(setup: Setup, seed: int) -> Plan:
    chance = random.Random(f"turns {seed}")
    new = (_conversation(f"session-{seed}-{number}", setup, chance) for number in count())
    cache_tokens = setup.engines * setup.cache_tokens
    open_tokens = setup.open_share * cache_tokens
    conversations: list[_Conversation] = []
    ended_tokens = setup.conversations.first_question_tokens[1]
    ended = math.ceil((OPENING_SHARE_MIN * cache_tokens - open_tokens) / ended_tokens)
    opening = [Turn(f"ended-{n}", _tokens(chance, ended_tokens), 1) for n in range(ended)]
    while _has_room(conversations, setup):
        conversation = next(new)
        # Under a lasting load, a conversation is the more likely to be open the longer it lasts,
        # and is equally likely to be at any of its turns.
        age = chance.randint(1, setup.conversations.turns[1])
        if age < len(conversation.turns_left):
            for _ in range(age):
                conversation.next_turn()
            conversations.append(conversation)
            opening.append(Turn(conversation.session, _tokens(chance, conversation.tokens - 1), 1))
    turns = _random_turns(conversations, new, setup, chance)
    settling = list(islice(turns, setup.settling_turns))
    return Plan(opening, settling, list(islice(turns, setup.measured_turns)))


def _tokens(chance: random.Random, length: int) -> list[int]:
    return chance.choices(range(VOCABULARY), k=length)


def _conversation(session: str, setup: Setup, chance: random.Random) -> _Conversation:
    turns: deque[Turn] = deque()
    sizes = setup.conversations
    tokens = sizes.system_tokens
    for number in range(chance.randint(*sizes.turns)):
        limits = sizes.question_tokens if number else sizes.first_question_tokens
        question_tokens = chance.randint(*limits)
        turn = Turn(session, _tokens(chance, question_tokens), chance.randint(*setup.answer_tokens))
        tokens += question_tokens + turn.answer_tokens
        if tokens > MODEL_TOKENS_MAX:
            break
        turns.append(turn)
    if setup.moves_last_turns:
        last = turns.pop()
        turns.append(last._replace(question=last.question[:MOVED_QUESTION_TOKENS], is_moved=True))
    return _Conversation(session, turns)


def _has_room(conversations: list[_Conversation], setup: Setup) -> bool:
    """Returns True if even the longest first question would keep them within their share."""
    room = setup.open_share * setup.engines * setup.cache_tokens
    room -= sum(each.tokens for each in conversations)
    return setup.conversations.first_question_tokens[1] <= room


def _random_turns(
    conversations: list[_Conversation],
    new: Iterator[_Conversation],
    setup: Setup,
    chance: random.Random,
) -> Iterator[Turn]:
    """Yields turns of random conversations, and begins a new one whenever there is room for it.

    The hit rates depend steeply on the open conversations' tokens, so those are held constant
    rather than their number. The sessions of the latest turns still wait for their answers.
    """
    in_flight: deque[str] = deque(maxlen=clients_of(setup) - 1)
    while True:
        busy = set(in_flight)
        idle = [each for each in conversations if each.session not in busy]
        if not idle or _has_room(conversations, setup):
            conversations.append(chosen := next(new))
        else:
            chosen = chance.choice(idle)
        in_flight.append(chosen.session)
        yield chosen.next_turn()
        if not chosen.turns_left:
            conversations.remove(chosen)
