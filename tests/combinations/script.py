"""Records traffic as a script, so that several arms get the same turns."""

import math
from typing import NamedTuple

from combinations.fleet import STEPS, Proxy
from combinations.traffic import Turn

PREFILL_ROUNDS = 2
"""The recording assumes that a turn takes this many rounds, and those for its answer."""
AHEAD = 4
"""This many turns may overtake one whose previous turn is slower than in the recording."""


class Line(NamedTuple):
    engine: int
    turn: Turn
    after: str | None
    """This turn must have ended first."""
    tokens: int
    """The turn counts for this much of ``Traffic.open_tokens``."""
    patience: int | None = None
    """The client disconnects after this many rounds, in each of which all engines run."""
    kills: bool = False
    """The engine is killed and replaced before it gets the turn."""


def record(traffic, caches):
    """Returns the lines with which each engine serves about this many times its cache."""
    lines, began, due, serving = {}, {}, {}, traffic.serve(caches)
    now, is_ending = 0, False
    while traffic.open or not is_ending:
        now, is_ending = now + 1, next(serving, "ended") == "ended"
        for engine in traffic.engines:
            for turn in traffic.arrivals(engine, is_ending=is_ending):
                name, conversation = turn.name, traffic.open[turn.name]
                lines[name] = Line(engine, turn, conversation.after, traffic.size(conversation))
                began[name], due[name] = now, now + PREFILL_ROUNDS + len(turn.answer) // STEPS
            own = [name for name in traffic.open if lines[name].engine == engine]
            for name in (answered := [name for name in own if due[name] <= now]):
                traffic.answered(name)
            for name in traffic.aborts([n for n in own if n not in answered] if answered else []):
                lines[name] = lines[name]._replace(patience=max(1, now - began[name]))
    return list(lines.values())


def play(fleet, lines, open_tokens):
    """Sends each line when its engine has room, and returns the hits of the answered turns."""
    proxy, waiting, sent = Proxy(fleet), list(lines), {}
    now, unended = 0, {line.turn.name for line in lines}
    while unended:
        now += 1
        for engine in range(len(fleet.engines)):
            arrivals = []
            for line in [line for line in waiting if line.engine == engine][: AHEAD + 1]:
                tokens = sum(each.tokens for each, _ in sent.values() if each.engine == engine)
                if line.after not in unended and tokens < open_tokens:
                    if line.kills:
                        fleet.kill(engine)
                    waiting.remove(line)
                    sent[line.turn.name] = line, now + (line.patience or math.inf)
                    arrivals.append(line.turn)
            aborts = [name for name in fleet.progress[engine].open if sent[name][1] <= now]
            for name in *aborts, *proxy.run(engine, arrivals, aborts):
                unended.remove(name)
                del sent[name]
    return proxy.hits
