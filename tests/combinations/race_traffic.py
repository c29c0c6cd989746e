"""Traffic that provokes races between an engine's steps and its transfers."""

from itertools import count

from combinations.traffic import Turn

ROUNDS = 500
"""Both engines run one step in each round."""
ANSWER_TOKENS_MAX = 300


class RaceTraffic:
    def __init__(self, fleet, settings):
        self._fleet, self._settings = fleet, settings
        self._chance, self._names = settings.random("races/traffic"), map(str, count())
        self._cache_tokens = settings.layout.cache_tokens
        self._scale = self._cache_tokens / 16384
        self._prompt_max = settings.tokens_max - ANSWER_TOKENS_MAX - 10
        self._histories, self._sent, self._answers = [], {}, {}
        self._due = []
        """The round, the engine and the turn of each request that is yet to be sent."""

    def play(self):
        """Plays all rounds and stops the engines, unless the oracle objects earlier."""
        fleet = self._fleet
        for now in range(ROUNDS):
            for engine in range(len(fleet.engines)):
                self._step(now, engine)
                if fleet.progress[engine].is_wrong:
                    return
                self._disturb(engine)
        for engine, progress in enumerate(fleet.progress):  # A stop aborts all, and then flushes.
            fleet.run(engine, (), progress.open)
        for engine, process in enumerate(fleet.engines):
            fleet.finish(engine)
            process.call("flush")

    def _step(self, now, engine):
        chance, progress = self._chance, self._fleet.progress[engine]
        own = [self._sent[name] for name in progress.open]
        own += [turn for _, to, turn in self._due if to == engine]
        caches = sum(len(turn.prompt) for turn in own) / self._cache_tokens
        if self._settings.crowd == "batch":
            self._add_to_batch(now, engine, own, caches)
        elif caches < (0.7 if self._settings.crowd == "chats" else 3):  # Chats rarely queue.
            self._add_siblings(now, engine)
        arrivals = [turn for at, to, turn in self._due if at <= now and to == engine]
        self._due = [each for each in self._due if each[2] not in arrivals]
        self._sent |= {turn.name: turn for turn in arrivals}
        victims = chance.choice([progress.open, progress.loading, progress.open[-3:]])
        victims = [name for name in victims if name in progress.open]
        aborts = [chance.choice(victims)] if victims and chance.random() < 0.08 else []
        answered = [response.name for response in self._fleet.run(engine, arrivals, aborts)]
        ended = map(self._sent.get, answered + aborts)
        self._histories += [(engine, turn.prompt + turn.answer) for turn in ended]

    def _text(self, low, high):
        return self._chance.randbytes(self._chance.randint(int(low), int(high)))

    def _add_siblings(self, now, engine):
        """Siblings share a new prefix, and may go to both engines. With n > 1, they are equal."""
        chance, crowd, limit = self._chance, self._settings.crowd, self._prompt_max
        usable = [(at, text) for at, text in self._histories[-12:] if len(text) < 0.8 * limit]
        longest = self._scale * chance.choice([300 if crowd == "answers" else 1500] * 5 + [4000])
        is_new = not usable or chance.random() < 0.3
        holder, text = (engine, self._text(40, longest)) if is_new else chance.choice(usable)
        home, delay = chance.choice([holder, holder, engine]), chance.choice([0, 1, 1, 2])
        if crowd == "prompts" and chance.random() < 0.6:
            text = self._text(limit // 4, limit)
        text += self._text(1, chance.choice([40, 200, 600 * self._scale]))
        if self._sent and chance.random() < 0.1:  # A client tries again.
            text = chance.choice(list(self._sent.values())[-20:]).prompt
        for sibling in range(chance.choice([1, 1, 2, 3, 4])):
            prompt = text + self._text(0, chance.choice([0, 60]))
            is_away = bool(sibling and chance.random() < 0.4)
            priority = chance.randrange(3) - now * (crowd == "prompts")  # Newcomers may be urgent.
            # One that is away may recall the history just as the others begin together.
            at = now + (chance.choice([0, 0, 1, 3]) if is_away else delay)
            self._ask(at, (home + is_away) % 2, prompt, priority)

    def _add_to_batch(self, now, engine, own, caches):
        """Urgent requests overtake the long prompts of a batch job, and fill the cache."""
        if not any(turn.priority for turn in own):
            prompt = self._text(self._prompt_max // 2, self._prompt_max)
            self._due.append((now, engine, Turn(next(self._names), prompt, b".", 1)))
        elif caches < 1.5:
            self._ask(now, engine, self._text(10, self._cache_tokens // 16), 0)

    def _ask(self, at, engine, prompt, priority):
        chance, size = self._chance, self._settings.layout.block_tokens
        if chance.random() < 0.2:  # Prompts and answers often end at the edge of a block.
            prompt += chance.randbytes(-len(prompt) % size + chance.randrange(2))
        lengths = [40, 300, 300] if self._settings.crowd == "answers" else [2, 10, 40, 100, 300]
        answer = self._text(1, chance.choice(lengths))
        if chance.random() < 0.6:  # Greedy answers to one prompt are equal, but may be cut.
            whole = self._answers.setdefault(prompt, chance.randbytes(ANSWER_TOKENS_MAX))
            answer = whole[: len(answer)]
        turn = Turn(next(self._names), prompt[: self._prompt_max], answer, priority)
        self._due.append((at, engine, turn))

    def _disturb(self, engine):
        chance, process = self._chance, self._fleet.engines[engine]
        event, has_failed = chance.random(), self._fleet.progress[engine].has_failed_load
        if event < (0.5 if has_failed and self._settings.resets == "after_failures" else 0.004):
            if process.call("may_reset") or self._settings.connector == "alone":
                process.call("flush")
                process.call("reset", False)
        elif event < 0.03:
            process.call("force", chance.random() < 0.6)
