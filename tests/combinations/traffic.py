"""Conversations that keep the engines saturated. A text has one byte per token. Does no I/O."""

from dataclasses import dataclass
from itertools import count
from typing import NamedTuple

from combinations.layouts import TINY

SHORT, LONG = (40, 800), (1000, 3600)
"""The lengths of first prompts in a tiny model's cache. They grow with the cache."""
FIRST_PROMPTS = {"short": [SHORT], "long": [LONG], "mixed": [SHORT, LONG]}
ANSWER_TOKENS_MAX = 100
"""Every prompt leaves room for an answer of this length."""
LONG_ANSWERS, LONGEST_ANSWERS = (10, 10, 40, 100, 300), (1000, 2500)


class Turn(NamedTuple):
    name: str
    prompt: bytes
    answer: bytes = b"."
    priority: int = 0
    params: dict | None = None
    """Its ``kv_transfer_params``."""
    known_tokens: int = 0
    """No earlier turn has begun with more of the prompt."""


class Response(NamedTuple):
    name: str
    hit_tokens: int
    params: dict | None


@dataclass(eq=False)
class Conversation:
    text: bytes
    engine: int
    turn: Turn | None = None
    after: str | None = None
    """Its next prompt needs the end of this turn."""
    user_tokens: int = 0
    """The prompt of its last user message has ended here."""


class Traffic:
    """The clients and their router."""

    def __init__(self, settings):
        self._settings, self._chance = settings, settings.random("traffic")
        chance, self._names, layout = self._chance, map(str, count()), settings.layout
        self._scale = layout.cache_tokens // TINY["full"].cache_tokens
        is_tiny = settings.model == "tiny"
        self._checkpoint_tokens = 0 if is_tiny else layout.checkpoint_blocks * layout.block_tokens
        """A conversation's windows take as much memory as this many tokens."""
        self._prompt_max = settings.tokens_max - ANSWER_TOKENS_MAX - 1
        self._tokens_max = self._prompt_max - 100
        """A conversation ends at this length."""
        if settings.histories == "quarter":
            self._tokens_max = min(self._tokens_max, layout.cache_tokens // 4)
        self._system = chance.randbytes(chance.choice([100, 700]) * settings.system_prompt)
        self._working_set = chance.uniform(1.6, 2.2) * layout.cache_tokens
        """An engine's conversations need its cache and a tight node together."""
        self.open_tokens = chance.choice([0.4, 1.1, 1.1, 1.3]) * layout.cache_tokens
        self._moving_share = chance.choice([0.03, 0.3, 1]) * settings.moves
        self.engines = range(1 if settings.roles == "prefill_decode" else len(settings.hosts))
        self._returning, self._sub_agents, self._seen = [], [], set()
        self.idle, self.open = [], {}
        self.is_paused = False
        self._finished_tokens = 0
        """This paces the events. A short request counts as longer, since it costs as much CPU."""
        self.occurred = {"system_prompt"} if self._system else set()

    def _tokens(self, conversations, engine):
        return sum(self.size(each) for each in conversations if each.engine == engine)

    def size(self, conversation):
        return len(conversation.text) - len(self._system) + self._checkpoint_tokens

    def serve(self, caches, is_due=lambda: False):
        """Yields until each engine has served about this many times its cache, or ``is_due()``."""
        cache_tokens = self._settings.layout.cache_tokens
        end = self._finished_tokens + caches * cache_tokens * len(self.engines)
        while self._finished_tokens < end and not is_due():
            yield

    def return_together(self):
        """Makes all idle conversations send their next turns at once."""
        self._returning, self.idle = self.idle, []
        self._chance.shuffle(self._returning)
        for conversation in self._returning:
            self._continue(conversation)
            self._ask(conversation)

    def arrivals(self, engine, *, is_ending):
        """Returns an engine's new requests."""
        turns = [each.turn for each in self._returning if each.engine == engine]
        self._returning = [each for each in self._returning if each.engine != engine]
        is_open = engine in self.engines and not (is_ending or self.is_paused)
        while is_open and self._tokens(self.open.values(), engine) < self.open_tokens:
            turns.append(self._ask(self._next_conversation(engine)))
        return turns

    def _next_conversation(self, engine):
        chance = self._chance
        if sub_agent := next((each for each in self._sub_agents if each.engine == engine), None):
            self._sub_agents.remove(sub_agent)
            return sub_agent
        if self._settings.repeats and self.open and chance.random() < 0.1:
            self.occurred.add("repeats")
            original = chance.choice(list(self.open.values()))
            return Conversation(original.text, engine, after=original.after)
        if self._tokens([*self.idle, *self.open.values()], engine) < self._working_set:
            tokens = chance.randint(*chance.choice(FIRST_PROMPTS[self._settings.prompts]))
            tokens *= self._scale
            if self._settings.histories == "whole" and chance.random() < 0.15:
                tokens = chance.randint(self._prompt_max // 4, self._prompt_max)
            text = self._system + chance.randbytes(tokens)
            return Conversation(text[: self._prompt_max], engine)
        conversation = chance.choice([each for each in self.idle if each.engine == engine])
        self.idle.remove(conversation)
        return self._continue(conversation)

    def _continue(self, conversation):
        """A long turn, such as a tool's result, takes up to two steps. At an agent's next user
        message, the chat template drops all that has followed the last one."""
        chance, tokens = self._chance, self._chance.randint(10, 100)
        if self._settings.chats == "agents" and chance.random() < 0.25:
            conversation.text = conversation.text[: conversation.user_tokens]
            conversation.user_tokens = 0
        if self._settings.turns == "long" and chance.random() < 0.4:
            tokens = chance.randint(100, 2 * self._settings.engine.step_tokens)
        conversation.text = (conversation.text + chance.randbytes(tokens))[: self._prompt_max]
        return conversation

    def _ask(self, conversation):
        chance, settings = self._chance, self._settings
        lengths = (4, 20, 40, ANSWER_TOKENS_MAX) if settings.preemptions else (1, 4, 10, 10, 40)
        priority = chance.randrange(3) if settings.policy == "priority" else 0
        prompt, tokens = conversation.text, chance.choice(lengths)
        if settings.answers == "long":
            is_longest = chance.random() < 0.01
            tokens = chance.randint(*LONGEST_ANSWERS) if is_longest else chance.choice(LONG_ANSWERS)
        answer = chance.randbytes(min(tokens, settings.tokens_max - len(prompt) - 1))
        known = sum(map(self._seen.__contains__, settings.layout.hashes(prompt)))
        self._seen.update(settings.layout.hashes(prompt + answer))
        turn = conversation.turn = Turn(
            next(self._names), prompt, answer, priority, None, known * settings.layout.hash_tokens
        )
        conversation.user_tokens = conversation.user_tokens or len(prompt)
        self.open[turn.name] = conversation
        return turn

    def aborts(self, names):
        """Returns those of an engine's unfinished requests whose clients disconnect now."""
        if not (self._settings.aborts and names and self._chance.random() < 0.2):
            return []
        self.occurred.add("aborts")
        self._end_turn(self.open.pop(name := self._chance.choice(names)))
        return [name]

    def answered(self, name):
        conversation = self.open[name]
        conversation.text += conversation.turn.answer
        self._finished_tokens += max(LONG[0] * self._scale, self.size(conversation))
        if self._settings.chats == "agents" and self._chance.random() < 0.08:
            self._start_sub_agents(conversation)
        if self._chance.random() < self._moving_share:
            self.occurred.add("moves")
            conversation.engine = 1 - conversation.engine
        self._end_turn(self.open.pop(name))

    def _start_sub_agents(self, parent):
        """They begin together, each with its parent's text and a task of its own."""
        for _ in range(self._chance.randint(1, 3)):
            text = parent.text + self._chance.randbytes(self._chance.randint(10, 100))
            sub_agent = Conversation(
                text[: self._prompt_max], parent.engine, after=parent.turn.name
            )
            self._sub_agents.append(sub_agent)

    def _end_turn(self, conversation):
        conversation.after = conversation.turn.name
        tokens = self._tokens([*self.idle, *self.open.values()], conversation.engine)
        ending_share = 0.03 if tokens < self._working_set else 0.3
        if len(conversation.text) < self._tokens_max and self._chance.random() > ending_share:
            self.idle.append(conversation)
