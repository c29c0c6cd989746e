"""Tracks the engines that report to a node, and their latest requests. Does no I/O.

An engine reports to one node at a time, and turns to another if that fails. So a node knows only
that an engine has stopped reporting *to it*. ``merged`` combines what all nodes know.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice

from msgspec.structs import asdict, replace

from p2pkv.clock import SECOND_NS
from p2pkv.protocol.prompt_tokens import BY_REASON, BY_SOURCE, RESETS
from p2pkv.protocol.wire import ENGINE_HEARTBEAT_S, RequestUsage, Usage
from p2pkv.server.monitoring.reports import EngineReport, EngineStatus, Event, RequestReport
from p2pkv.types import Member

ENGINES_MAX = 2048
"""A node remembers this many engines. Beyond that, the tenant with the most loses its idlest."""
REQUESTS_MAX = 1 << 15
"""It remembers this many requests, and treats tenants in the same way."""
MATCHES_MAX = 32
EVENTS_MAX = 10
SILENT_NS = round(3 * ENGINE_HEARTBEAT_S * SECOND_NS)
REMEMBER_NS = 3600 * SECOND_NS
"""An engine that no longer reports stays listed for this long."""
_COUNTED = frozenset((*BY_SOURCE.values(), *BY_REASON.values()))


@dataclass(slots=True)
class _Engine:
    usage: Usage
    """Its last report, without counts and requests."""
    at: int
    counts: Counter[str]


class RunningEngines:
    """``now`` is monotonic nanoseconds, and ``time`` is Unix time. Without tenants, all engines
    belong to the tenant ""."""

    def __init__(self, me: Member) -> None:
        self._me = me
        self._running: dict[str, OrderedDict[str, _Engine]] = {}
        self._ended: dict[str, OrderedDict[str, _Engine]] = {}
        """These two have each tenant's engines by id, with the oldest report first."""
        self._requests: dict[str, deque[tuple[Usage, RequestUsage]]] = {}
        self.events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self._unlogged: deque[Event] = deque(maxlen=ENGINES_MAX)

    def take(self, usage: Usage, tenant: str, now: int, time: float) -> None:
        if (info := usage.engine) is None:
            return
        running = self._running.setdefault(tenant, OrderedDict())
        ended = self._ended.setdefault(tenant, OrderedDict())
        known = running.pop(info.id, None) or ended.pop(info.id, None)
        counts = known.counts if known else Counter[str]()
        counts.update({name: n for name, n in usage.counts.items() if name in _COUNTED})
        engine = _Engine(replace(usage, counts={}, requests=[]), now, counts)
        (ended if info.is_stopping else running)[info.id] = engine
        if usage.counts.get(RESETS):
            what = f"has deleted the blocks of all engines with fingerprint {usage.fingerprint}"
            self._record("warning", "engine_reset", engine, f"{what}, after a reset", time)
        if info.is_stopping and not (known and _is_stopping(known)):
            self._record("info", "engine_stopped", engine, "has stopped", time)
        if not known:
            self._limit_engines()
        if usage.requests:
            self._note_requests(engine.usage, usage.requests, tenant)

    def _limit_engines(self) -> None:
        sizes = {name: len(own) + len(self._ended[name]) for name, own in self._running.items()}
        if sum(sizes.values()) > ENGINES_MAX:
            largest = max(sizes, key=sizes.__getitem__)
            (self._ended[largest] or self._running[largest]).popitem(last=False)

    def _note_requests(self, engine: Usage, requests: list[RequestUsage], tenant: str) -> None:
        self._requests.setdefault(tenant, deque()).extend((engine, each) for each in requests)
        largest = max(self._requests.values(), key=len)
        for _ in range(min(len(largest), sum(map(len, self._requests.values())) - REQUESTS_MAX)):
            largest.popleft()

    def tick(self, now: int, time: float) -> list[Event]:
        """Notices the engines that have fallen silent, and returns the new events to log."""
        for tenant, running in self._running.items():
            ended = self._ended[tenant]
            while running and now - next(iter(running.values())).at > SILENT_NS:
                name, engine = running.popitem(last=False)
                ended[name] = engine
                what = f"has stopped reporting to {self._me.node}"
                if engine.usage.engine and engine.usage.engine.caching == "exclusive":
                    what += "; if it has died, the conversations that only its GPU had are lost"
                self._record("warning", "engine_silent", engine, what, time)
            while ended and now - next(iter(ended.values())).at > REMEMBER_NS:
                ended.popitem(last=False)
        new = list(self._unlogged)
        self._unlogged.clear()
        return new

    def _record(self, level: str, name: str, engine: _Engine, what: str, time: float) -> None:
        report = _report(engine, "", EngineStatus.RUNNING, engine.at)
        event = Event(time, level, name, f"{report.title} {what}", str(self._me), engine=report.id)
        self.events.append(event)
        self._unlogged.append(event)

    # -- queries. With a ``tenant``, they return only what is that tenant's.

    @property
    def count(self) -> int:
        return sum(map(len, self._running.values()))

    def reports(self, now: int, tenant: str | None = None) -> Iterator[EngineReport]:
        """Yields the running engines, and then the others."""
        for is_running, table in ((True, self._running), (False, self._ended)):
            for name, engines in table.items():
                for engine in reversed(engines.values()) if tenant in (None, name) else ():
                    ended = EngineStatus.STOPPED if _is_stopping(engine) else EngineStatus.SILENT
                    yield _report(engine, name, EngineStatus.RUNNING if is_running else ended, now)

    def sample(self, now: int, count: int) -> list[EngineReport]:
        """Returns up to ``count`` engines. Those that differ in their keys come first."""
        distinct: dict[tuple[object, ...], tuple[str, _Engine]] = {}
        if self.count > count:
            for tenant, engines in self._running.items():
                for engine in engines.values():
                    distinct.setdefault((tenant, *_keys_of(engine.usage)), (tenant, engine))
        first = (_report(e, name, EngineStatus.RUNNING, now) for name, e in distinct.values())
        some = islice(chain(first, self.reports(now)), count)
        return list({(report.tenant, report.id): report for report in some}.values())

    def requests(self, part: str, tenant: str | None = None) -> list[RequestReport]:
        """Returns the latest requests whose ids contain ``part``. Engines add prefixes and suffixes
        to the ids that their clients see."""
        found = []
        for name, requests in self._requests.items():
            if tenant in (None, name):
                matches = (each for each in reversed(requests) if part in each[1].id)
                found += [_request(*each) for each in islice(matches, MATCHES_MAX)]
        return latest(found)


def _is_stopping(engine: _Engine) -> bool:
    return bool(engine.usage.engine and engine.usage.engine.is_stopping)


def _keys_of(usage: Usage) -> tuple[object, ...]:
    assert usage.engine is not None
    return usage.fingerprint, usage.engine.blocks_per_group, *usage.engine.unshared


def _report(engine: _Engine, tenant: str, state: EngineStatus, now: int) -> EngineReport:
    usage = engine.usage
    assert usage.engine is not None
    facts = asdict(usage.engine)
    del facts["is_stopping"]
    return EngineReport(
        **facts,
        model=usage.model,
        fingerprint=usage.fingerprint,
        tenant=tenant,
        state=state,
        last_report_s=(now - engine.at) / SECOND_NS,
        counts=dict(engine.counts),
    )


def _request(usage: Usage, request: RequestUsage) -> RequestReport:
    engine = _report(_Engine(usage, 0, Counter()), "", EngineStatus.RUNNING, 0)
    return RequestReport(**asdict(request), engine=engine.title)


def latest(requests: Iterable[RequestReport]) -> list[RequestReport]:
    return sorted(requests, key=lambda request: -request.time)[:MATCHES_MAX]


def merged(reports: Iterable[EngineReport]) -> list[EngineReport]:
    """Combines the reports of several nodes. Running engines come first."""
    engines: dict[tuple[str, str], EngineReport] = {}
    for report in sorted(reports, key=lambda report: -report.last_report_s):
        if earlier := engines.get((report.tenant, report.id)):
            report = replace(report, counts=dict(Counter(earlier.counts) + Counter(report.counts)))
        engines[report.tenant, report.id] = report
    return sorted(
        engines.values(),
        key=lambda e: (e.state is not EngineStatus.RUNNING, e.tenant, e.model, e.host, e.pid),
    )
