"""Conversations that move between two engines at every turn, and a check of each answer."""

import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import NamedTuple

from gpu_engines import Engine

from p2pkv.commands.gpu.checks.tokens import VOCABULARY, Generated

CONVERSATIONS = 24
FIRST_TOKENS, TURN_TOKENS = (300, 600), (10, 60)
LONGEST = 900
"""A longer conversation gives way to a new one."""


class Load(NamedTuple):
    clients: int
    answer_tokens: tuple[int, int]


CALM, CROWD = Load(4, (4, 24)), Load(CONVERSATIONS, (96, 128))
LOADS = CALM, CALM, CROWD
"""In calm rounds the engines keep conversations, which can be recalled. A crowd fills their caches
and then outgrows them, which causes preemptions."""


class Turn(NamedTuple):
    name: str
    engine: Engine
    prompt: list[int]
    answer: Generated
    expected: Generated

    def describe(self):
        pairs = zip(self.answer.tokens, self.expected.tokens, strict=False)
        same = next((at for at, (a, b) in enumerate(pairs) if a != b), len(self.answer.tokens))
        return (
            f"{self.name} on {self.engine.name}: {len(self.prompt)} tokens, {self.answer.cached} "
            f"cached; the answers of {len(self.expected.tokens)} tokens differ from token {same} "
            f"on: {self.answer.tokens[same:][:6]}, not {self.expected.tokens[same:][:6]}"
        )


class Traffic:
    """``reference`` has an ample cache and no connector. Its answers continue the conversations."""

    def __init__(self, reference, engines, seed):
        self._reference, self._engines, self._chance = reference, engines, Random(seed)
        self._histories = [self._tokens(FIRST_TOKENS) for _ in range(CONVERSATIONS)]
        self._before = self._counters()
        self.rounds = 0

    def _tokens(self, bounds):
        return self._chance.choices(range(3, VOCABULARY), k=self._chance.randint(*bounds))

    def _counters(self):
        return sum((engine.counters() for engine in self._engines), Counter())

    def events(self):
        """Returns what both engines have counted during this traffic."""
        return self._counters() - self._before

    def round(self):
        """Sends each conversation's next turn to its other engine. Returns the wrong turns."""
        load = LOADS[self.rounds % len(LOADS)]
        # In a fixed order, each conversation would have left its GPU before its next turn.
        numbers = self._chance.sample(range(CONVERSATIONS), CONVERSATIONS)
        prompts = [self._histories[n] + self._tokens(TURN_TOKENS) for n in numbers]
        lengths = [self._chance.randint(*load.answer_tokens) for _ in numbers]
        engines = [self._engines[(n + self.rounds) % 2] for n in numbers]
        names = [f"round {self.rounds}, conversation {n}" for n in numbers]
        with (
            ThreadPoolExecutor(load.clients) as clients,
            ThreadPoolExecutor(CONVERSATIONS) as of_reference,
        ):
            expected = of_reference.map(self._reference.generate, prompts, lengths)
            answers = clients.map(Engine.generate, engines, prompts, lengths)
            turns = list(map(Turn, names, engines, prompts, answers, expected))
        self.rounds += 1
        for number, turn in zip(numbers, turns, strict=True):
            history = turn.prompt + turn.expected.tokens
            is_over = len(history) > LONGEST
            self._histories[number] = self._tokens(FIRST_TOKENS) if is_over else history
        return [turn for turn in turns if turn.answer.tokens != turn.expected.tokens]

    def explain(self, wrong):
        lines = [f"{len(wrong)} of {CONVERSATIONS} answers differ from those with an ample cache"]
        for turn in wrong[:4]:
            lines += [turn.describe(), f"    alone and without hits, {self._cause(turn)}"]
        return "\n".join(lines)

    def _cause(self, turn):
        """Asks again with a new salt, which tells a wrong block from an engine's own rounding."""
        salt, expected = uuid.uuid4().hex, turn.expected.tokens
        if self._reference.generate(turn.prompt, len(expected), salt).tokens != expected:
            return "the reference differs from itself: vLLM is not batch-invariant here"
        if turn.engine.generate(turn.prompt, len(expected), salt).tokens != expected:
            return "it is wrong too: its own blocks are overwritten, or it has other kernels"
        return "it is right: a hit or a preemption has spoiled it"
