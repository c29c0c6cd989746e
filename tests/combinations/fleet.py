"""Starts a seed's engines, and passes requests between them and their clients."""

import threading
import time
from collections import Counter
from contextlib import closing
from typing import NamedTuple

from lib.playback.hosts import EngineProcess, write_model

PATIENCE_S = 120.0
"""Nothing in a correct run takes this long, however busy the machine is."""
STEPS = 4
"""The engines take turns, of this many steps each."""

_forking = threading.Lock()


class Progress(NamedTuple):
    """An engine's report after some steps."""

    responses: list = ()
    open: list = ()
    loading: list = ()
    """The requests whose loads are in flight, and have not read the store yet."""
    is_saving: bool = False
    is_busy: bool = False
    is_exclusive: bool = False
    is_recalling: bool = False
    """True if a recall is in flight, in either direction."""
    has_posted: bool = False
    """True if it has sent a message to another engine in virtual time."""
    missed: list = ()
    """The time and text of each admission whose hit could have been longer."""
    has_failed_load: bool = False
    """True if a worker has just reported one. Only ``race_engine.py`` sets this and the next."""
    is_wrong: bool = False
    """True once the oracle has objected."""


class Fleet:
    """``folder`` is the arm's own, and ``models`` keeps the models for all seeds."""

    engine_module, steps = "combinations.engine", STEPS

    def __init__(self, stack, settings, folder, models):
        self.settings, self._stack, self._folder, self._models = settings, stack, folder, models
        folder.mkdir(parents=True)
        self.engines, self.progress = [], []
        self._sent = []
        """For each engine, the turns that it has yet to answer, by name."""
        self._resent = []
        """For each engine, the turns that it gets when it runs next."""
        self._killed_counts = Counter()
        self.stopped = set()
        """The engines whose processes are stopped. They get their requests afterwards."""

    def add_engine(self, module, *arguments):
        settings, log = self.settings, self._folder / f"engine-{len(self.engines)}.log"
        kind, layers = settings.layers, None
        if settings.model != "tiny":  # The worker gives each layer the shape of one group.
            kind, layers = "full", len(settings.layout.groups)
        model = self._models / f"{kind}-{layers}-{settings.shards}"
        with _forking:
            if not model.exists():
                write_model(model, kind, settings.shards, layers, module=self.engine_module)
            engine = EngineProcess(log, model, settings, *arguments, module=module)
        self.engines.append(self._stack.enter_context(closing(engine)))
        self.progress.append(Progress())
        self._sent.append({})
        self._resent.append([])

    def kill(self, engine):
        """Replaces an engine with an empty one, to which the clients send their requests again."""
        self._killed_counts += self.engines[engine].call("counts")
        with _forking:
            self.engines[engine].replace()
        self.progress[engine] = Progress()
        self._resent[engine] = list(self._sent[engine].values())

    def call_all(self, method, *arguments):
        return [engine.call(method, *arguments) for engine in self.engines]

    def counts(self):
        return sum(self.call_all("counts"), self._killed_counts)

    def run(self, engine, arrivals=(), aborts=()):
        """Lets an engine run a few steps, and returns its responses."""
        if engine in self.stopped:
            self._resent[engine] += arrivals
            return []
        arrivals, self._resent[engine] = [*self._resent[engine], *arrivals], []
        progress = self.engines[engine].call("run", arrivals, aborts, self.steps)
        self.progress[engine] = progress
        sent = self._sent[engine] | {turn.name: turn for turn in arrivals}
        self._sent[engine] = {name: sent[name] for name in progress.open}
        return progress.responses

    def finish(self, engine, arrivals=()):
        """Runs an engine until it is idle, and returns its responses."""
        responses, deadline = self.run(engine, arrivals), time.monotonic() + PATIENCE_S
        while self.progress[engine].is_busy:
            assert time.monotonic() < deadline, f"hang: {self.call_all('describe')}"
            time.sleep(0.001)
            for other in set(range(len(self.engines))) - {engine}:  # It may have recalls to serve.
                assert not self.run(other)
            responses += self.run(engine)
        return responses


class Proxy:
    """Takes the clients' requests. With prefill and decode, engine 0 prefills for engine 1."""

    def __init__(self, fleet):
        self._fleet, self._is_split = fleet, fleet.settings.roles == "prefill_decode"
        self._turns, self._handovers = {}, []
        self._deadline = time.monotonic() + PATIENCE_S
        self.hits = {}
        """The hit of each answered turn on the engine that the client has sent it to."""

    def run(self, engine, arrivals, aborts):
        """Lets an engine run a few steps, and returns the names of the turns that are answered."""
        fleet, is_prefill = self._fleet, self._is_split and engine == 0
        if is_prefill:
            self._turns |= {turn.name: turn for turn in arrivals}
            arrivals = [
                t._replace(answer=b".", params={"do_remote_decode": True}) for t in arrivals
            ]
        elif self._is_split:
            arrivals, self._handovers = self._handovers, []
        responses = fleet.run(engine, arrivals, aborts)
        if responses or arrivals:
            self._deadline = time.monotonic() + PATIENCE_S
        assert time.monotonic() < self._deadline, f"hang: {fleet.call_all('describe')}"
        for response in responses:
            self.hits.setdefault(response.name, response.hit_tokens)
        if is_prefill:
            self._handovers += [
                self._turns.pop(r.name)._replace(params=r.params) for r in responses
            ]
        return [] if is_prefill else [response.name for response in responses]
