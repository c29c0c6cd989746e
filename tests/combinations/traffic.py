"""Conversations that keep the engines saturated. A text has one byte per token. Does no I/O."""

import hashlib
from dataclasses import dataclass
from itertools import accumulate, count
from typing import NamedTuple

from lib.playback.scale import BLOCK_TOKENS

from combinations.settings import CACHE_BLOCKS

CACHE_TOKENS = CACHE_BLOCKS * BLOCK_TOKENS
TOKENS_MAX = CACHE_TOKENS // 4
"""A conversation ends at this length."""
SHORT, LONG = (40, 800), (1000, 3600)
FIRST_PROMPTS = {"short": [SHORT], "long": [LONG], "mixed": [SHORT, LONG]}


def hashes_of(text, salt=b""):
    ends = range(BLOCK_TOKENS, len(text) + 1, BLOCK_TOKENS)
    blocks = (text[end - BLOCK_TOKENS : end] for end in ends)
    return list(accumulate(blocks, lambda a, b: hashlib.sha256(a + b).digest(), initial=salt))[1:]


class Turn(NamedTuple):
    name: str
    prompt: bytes
    answer: bytes = b"."
    priority: int = 0
    params: dict | None = None
    """Its ``kv_transfer_params``."""


class Response(NamedTuple):
    name: str
    hit_tokens: int
    params: dict | None


@dataclass(eq=False)
class Conversation:
    text: bytes
    engine: int
    turn: Turn | None = None


class Traffic:
    """The clients and their router. With prefill and decode, engine 0 prefills for engine 1."""

    def __init__(self, settings):
        self._settings, self._chance = settings, settings.random("traffic")
        chance, self._names = self._chance, map(str, count())
        self._system = chance.randbytes(chance.choice([100, 700]) * settings.system_prompt)
        self._working_set = chance.uniform(1.6, 2.2) * CACHE_TOKENS
        """An engine's conversations need its cache and a tight node together."""
        self._open_tokens = chance.choice([0.4, 1.1, 1.1, 1.3]) * CACHE_TOKENS
        self._moving_share = chance.choice([0.03, 0.3]) * settings.moves
        self._is_split = settings.roles == "prefill_decode"
        self._handovers = []
        self.idle, self.open = [], {}
        self.finished_tokens = 0
        """This paces the events. A short request counts as longer, since it costs as much CPU."""
        self.occurred = {"system_prompt"} if self._system else set()

    def _tokens(self, conversations, engine):
        return sum(len(c.text) - len(self._system) for c in conversations if c.engine == engine)

    def arrivals(self, engine, *, is_ending):
        """Returns an engine's new requests."""
        if self._is_split and engine == 1:
            turns, self._handovers = self._handovers, []
            return turns
        turns = []
        while not is_ending and self._tokens(self.open.values(), engine) < self._open_tokens:
            turns.append(self._ask(self._next_conversation(engine)))
        if self._is_split:
            return [t._replace(answer=b".", params={"do_remote_decode": True}) for t in turns]
        return turns

    def _next_conversation(self, engine):
        chance = self._chance
        if self._settings.repeats and self.open and chance.random() < 0.1:
            self.occurred.add("repeats")
            return Conversation(chance.choice(list(self.open.values())).text, engine)
        if self._tokens([*self.idle, *self.open.values()], engine) < self._working_set:
            tokens = chance.randint(*chance.choice(FIRST_PROMPTS[self._settings.prompts]))
            return Conversation(self._system + chance.randbytes(tokens), engine)
        conversation = chance.choice([each for each in self.idle if each.engine == engine])
        self.idle.remove(conversation)
        conversation.text += chance.randbytes(chance.randint(10, 100))
        return conversation

    def _ask(self, conversation):
        chance, settings = self._chance, self._settings
        lengths = (4, 20, 40, 100) if settings.preemptions else (1, 4, 10, 10, 40)
        priority = chance.randrange(3) if settings.policy == "priority" else 0
        answer = chance.randbytes(chance.choice(lengths))
        turn = conversation.turn = Turn(next(self._names), conversation.text, answer, priority)
        self.open[turn.name] = conversation
        return turn

    def aborts(self, names):
        """Returns those of an engine's unfinished requests whose clients disconnect now."""
        if not (self._settings.aborts and names and self._chance.random() < 0.2):
            return []
        self.occurred.add("aborts")
        self._end_turn(self.open.pop(name := self._chance.choice(names)))
        return [name]

    def answered(self, engine, response):
        conversation = self.open[response.name]
        if self._is_split and engine == 0:
            self._handovers.append(conversation.turn._replace(params=response.params))
            return
        conversation.text += conversation.turn.answer
        self.finished_tokens += max(LONG[0], len(conversation.text) - len(self._system))
        if self._chance.random() < self._moving_share:
            self.occurred.add("moves")
            conversation.engine = 1 - engine
        self._end_turn(self.open.pop(response.name))

    def _end_turn(self, conversation):
        tokens = self._tokens([*self.idle, *self.open.values()], conversation.engine)
        ending_share = 0.03 if tokens < self._working_set else 0.3
        if len(conversation.text) < TOKENS_MAX and self._chance.random() > ending_share:
            self.idle.append(conversation)
