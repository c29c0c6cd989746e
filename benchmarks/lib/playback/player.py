"""Sends a fleet's turns to its engines in virtual time, and counts what they compute.

A turn is sent when its time in the trace has come, its engine has room, and its session's previous
turn has finished. Engines that are too slow for the trace thus receive the requests later, in
nearly the same order. The engines run one at a time, and the one whose time is earliest goes next.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from lib.playback.hosts import EngineFailed, EngineProcess
from lib.playback.scale import Conditions
from lib.playback.turns import Turn

LEAD_S = 0.25
"""An engine begins no step while it is this far ahead of another that has work."""
STUCK_S = 3600.0
"""An engine that has answered none of its requests for so much virtual time is stuck."""


@dataclass
class Host:
    engine: EngineProcess
    now_s: float = 0.0
    has_work: bool = False
    progress_s: float = 0.0
    """The engine last got or answered a request at this time."""
    in_flight: set[int] = field(default_factory=set)
    users: Counter[int] = field(default_factory=Counter)
    """The number of turns in flight that contain each block."""
    arrivals: list[int] = field(default_factory=list)
    """These turns are in flight, and go to the engine when it runs next."""


class Player:
    """Plays the turns once. A turn is named by its index."""

    def __init__(
        self,
        turns: Sequence[Turn],
        engines: Sequence[EngineProcess],
        conditions: Conditions,
        engine_blocks: int,
    ) -> None:
        self._engine_blocks = engine_blocks
        self._turns, self._in_flight_max = turns, conditions.in_flight
        self._hosts = [Host(engine) for engine in engines]
        parts = conditions.deaths + 1
        self._deaths = {len(turns) * part // parts for part in range(1, parts)}
        self._first_counted = len(turns) // 4
        self._next, self._now_s = 0, 0.0
        self._due: deque[int] = deque()
        """These turns wait only for room in their engine."""
        self._behind: dict[int, deque[int]] = {}
        """The turns that wait for an earlier one, by each session that has one under way."""
        self._last_hosts: dict[int, int] = {}
        self._orphans: set[int] = set()
        """These sessions have had no answer since the engine of their last one has died."""
        self._counts: Counter[str] = Counter()

    def play(self) -> Counter[str]:
        """Returns the counts of all engines without the first quarter, but all wrong blocks."""
        while self._next < len(self._turns) or self._behind:
            self._send_due()
            working = sorted((h for h in self._hosts if h.has_work), key=lambda h: h.now_s)
            until_s = self._next_arrival_s()
            if not working or working[0].now_s >= until_s:
                self._now_s = until_s
                continue
            host, *others = working
            lead_s = others[0].now_s + LEAD_S if others else host.now_s + STUCK_S
            self._run(host, min(until_s, lead_s))
        for host in self._hosts:
            self._counts.update(host.engine.call("take_counts"))
        self._counts["virtual_s"] = self._now_s
        return self._counts

    def _next_arrival_s(self) -> float:
        if self._due or self._next == len(self._turns):
            return math.inf
        return self._turns[self._next].at_s

    def _send_due(self) -> None:
        while self._due or self._next_arrival_s() <= self._now_s:
            if not self._due:
                self._take_next()
                continue
            host = self._hosts[self._turns[self._due[0]].host]
            if not self._has_room(host):
                return
            host.users.update(self._turns[self._due[0]].blocks)
            host.in_flight.add(self._due[0])
            host.arrivals.append(self._due.popleft())
            host.now_s = host.progress_s = max(host.now_s, self._now_s)
            host.has_work = True

    def _has_room(self, host: Host) -> bool:
        if self._in_flight_max:
            return len(host.in_flight) < self._in_flight_max
        # The last request that is sent does not fit, so vLLM itself decides when to admit it.
        return len(host.users) < self._engine_blocks

    def _take_next(self) -> None:
        number, self._next = self._next, self._next + 1
        if number == self._first_counted:
            self._end_warm_up()
        if number in self._deaths:
            self._replace_first_engine()
        session = self._turns[number].session
        if session in self._behind:
            self._behind[session].append(number)
        else:
            self._behind[session] = deque()
            self._due.append(number)

    def _end_warm_up(self) -> None:
        for host in self._hosts:
            self._counts.update(host.engine.call("take_counts"))
        self._counts = Counter(wrong=self._counts["wrong"])

    def _replace_first_engine(self) -> None:
        """The requests that the dead engine had are sent again to the new one."""
        host = self._hosts[0]
        self._counts.update(host.engine.call("take_counts"))
        host.engine.replace()
        host.arrivals = sorted(host.in_flight)
        self._orphans |= {session for session, last in self._last_hosts.items() if last == 0}

    def _run(self, host: Host, until_s: float) -> None:
        arrivals, host.arrivals = [(n, self._turns[n]) for n in host.arrivals], []
        report = host.engine.call("run", host.now_s, arrivals, until_s)
        host.now_s, host.has_work, answers, has_posted = report
        for other in (each for each in self._hosts if has_posted and each is not host):
            other.now_s = other.now_s if other.has_work else max(other.now_s, host.now_s)
            other.has_work |= other.engine.call("deliver_mail", other.now_s)
        earliest_s = min(each.now_s for each in self._hosts if each.has_work or each is host)
        self._now_s = max(self._now_s, earliest_s)
        for number, computed in answers.items():
            host.in_flight.remove(number)
            host.users -= Counter(self._turns[number].blocks)
            host.progress_s = host.now_s
            self._answered(number, computed)
        if host.in_flight and host.now_s - host.progress_s >= STUCK_S:
            raise EngineFailed(f"an engine does not answer the requests {sorted(host.in_flight)}")

    def _answered(self, number: int, computed: int) -> None:
        _, session, blocks, _, host = self._turns[number]
        asked, found = len(blocks), max(0, len(blocks) - computed)
        if number >= self._first_counted:
            self._counts.update(asked=asked, found=found)
            if session in self._orphans:
                self._counts.update(asked_after_death=asked, found_after_death=found)
        self._orphans.discard(session)
        self._last_hosts[session] = host
        if self._behind[session]:
            self._due.appendleft(self._behind[session].popleft())
        else:
            del self._behind[session]
