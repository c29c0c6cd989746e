"""Agents whose conversations branch, as chat templates and sub-agents make them. Does no I/O.

A tool call continues the whole previous turn. At a new user message, the template drops the
reasoning of the tool calls since the last one, so the prompt continues that earlier prompt. A
sub-agent begins with its parent's latest prompt.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, islice
from typing import NamedTuple

from lib.contest.busy.workloads import VOCABULARY, Setup

ANSWER_TOKEN = 2
"""Every answer repeats this token."""
LONG_ANSWER_SHARE, LONG_ANSWER_TOKENS = 0.03, (1000, 2500)
USER_MESSAGE_SHARE, SUB_AGENT_SHARE = 0.2, 0.05
SUB_AGENT_TURNS = 2, 5
CONVERSATION_TOKENS_MAX = 8000
OPENING_TURNS = 150


class Turn(NamedTuple):
    session: str
    """A session sends its next turn only when this one is answered."""
    prompt: bytes
    """Each byte is a token."""
    answer_tokens: int


class Plan(NamedTuple):
    warm_up: list[Turn]
    measured: list[Turn]


@dataclass(eq=False)
class _Agent:
    session: str
    prompt: bytes
    user_tokens: int
    """The prompt of the last user message ended here."""
    turns_left: int


def plan_of(setup: Setup, seed: int, user_share: float = USER_MESSAGE_SHARE) -> Plan:
    """The fraction ``user_share`` of the turns are user messages."""
    turns = _turns(setup, random.Random(seed), user_share)
    warm_up = list(islice(turns, OPENING_TURNS + setup.settling_turns))
    return Plan(warm_up, list(islice(turns, setup.measured_turns)))


def _turns(setup: Setup, chance: random.Random, user_share: float) -> Iterator[Turn]:
    """Yields the turns of random open agents, whose prompts take ``open_share`` of the cache."""
    sizes, agents, sessions = setup.conversations, list[_Agent](), map("agent-{}".format, count())

    def text(limits: tuple[int, int]) -> bytes:
        return bytes(chance.choices(range(ANSWER_TOKEN + 1, VOCABULARY), k=chance.randint(*limits)))

    def begin(prompt: bytes, turns: tuple[int, int]) -> None:
        agents.append(_Agent(next(sessions), prompt, len(prompt), chance.randint(*turns)))

    system = text((sizes.system_tokens,) * 2)
    while True:
        wanted = setup.open_share * setup.cache_tokens
        while sum(len(agent.prompt) - len(system) for agent in agents) < wanted:
            begin(system + text(sizes.first_question_tokens), sizes.turns)
        agent, is_long = chance.choice(agents), chance.random() < LONG_ANSWER_SHARE
        answer = chance.randint(*LONG_ANSWER_TOKENS if is_long else setup.answer_tokens)
        yield Turn(agent.session, agent.prompt, answer)
        if chance.random() < SUB_AGENT_SHARE:
            begin(agent.prompt + text(sizes.question_tokens), SUB_AGENT_TURNS)
        if chance.random() < user_share:
            agent.prompt = agent.prompt[: agent.user_tokens] + text(sizes.question_tokens)
            agent.user_tokens = len(agent.prompt)
        else:
            agent.prompt += bytes([ANSWER_TOKEN] * answer) + text(sizes.question_tokens)
        agent.turns_left -= 1
        if not agent.turns_left or len(agent.prompt) > CONVERSATION_TOKENS_MAX:
            agents.remove(agent)
