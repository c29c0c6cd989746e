"""Polls nodes for their state. Timeouts and rejections are recorded as results too.

Nodes are addressed by endpoint, so the requests use control connections, which are separate from
the data connections. There, no request is queued behind a large value.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import TypeVar

import msgspec

from p2pkv import clock
from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Lost, Request, RequestResult
from p2pkv.protocol.wire import Kind
from p2pkv.server.monitoring.reports import EngineUsage, NodeReport, NodeResponse

T = TypeVar("T")

FRESH_NS = clock.SECOND_NS
NODES_PER_S = 50
"""The maximum polling rate. A cluster with more nodes caches each response proportionally longer
than FRESH_NS."""
KEPT_FACTOR = 10
"""In a large cluster, a stale response may be served during its refresh until its age is about this
many times the normal cache period."""
AT_ONCE = 96
"""The maximum number of nodes queried concurrently. Each query uses five file descriptors."""
GRACE_S = 0.1
"""How long a poll waits for a new response from a node before it uses the node's previous
response."""
REMEMBERED_MAX = 4096
"""The engine usage of at most this many members is remembered."""


def document(response: RequestResult, kind: type[T]) -> T | None:
    if isinstance(response, Lost) or response.kind != Kind.DOCUMENT:
        return None
    try:
        return msgspec.msgpack.decode(response.body.content, type=kind)
    except msgspec.DecodeError:
        return None


class Poller:
    """Queries nodes on demand, each at most once a second regardless of the number of callers."""

    def __init__(self, driver: AsyncDriver, timeout_s: float) -> None:
        self._driver = driver
        self._timeout_ns = clock.seconds(timeout_s)
        self._responses: dict[str, tuple[NodeResponse, int]] = {}
        self._in_flight: dict[str, asyncio.Task[None]] = {}
        self._slots = asyncio.Semaphore(AT_ONCE)
        self._connecting = asyncio.Lock()
        self.engines: dict[str, list[EngineUsage]] = {}
        """The engine usage that each member reported last, oldest first. Entries of stopped members
        are kept, so that the cluster's totals do not decrease."""

    async def latest(
        self, endpoints: Collection[str], changed_ns: int = 0
    ) -> dict[str, NodeResponse]:
        """Returns a recent response per endpoint, refreshing any received before ``changed_ns``.

        Timeouts are cached too, so an unresponsive node delays only the first call by the timeout.
        """
        now, count = clock.monotonic(), len(set(endpoints))
        fresh_ns = max(FRESH_NS, count * clock.SECOND_NS // NODES_PER_S)
        # A large cluster's responses are cached for longer than Prometheus' refresh interval,
        # because /targets cannot wait for all nodes.
        oldest = now - self._timeout_ns - 2 * FRESH_NS - KEPT_FACTOR * (fresh_ns - FRESH_NS)
        self._responses = {e: known for e, known in self._responses.items() if known[1] > oldest}
        # Ignore changed_ns in a large cluster, where constant events would defeat the cache.
        due = max(changed_ns if count <= NODES_PER_S else 0, now - fresh_ns)
        fresh = {
            endpoint for endpoint, (_, queried_ns) in self._responses.items() if queried_ns > due
        }
        if started := [self._renewal(e) for e in set(endpoints) - fresh - self._in_flight.keys()]:
            await asyncio.wait(started, timeout=GRACE_S)
        while unknown := [self._renewal(e) for e in endpoints if e not in self._responses]:
            await asyncio.shield(asyncio.gather(*unknown))
        return {endpoint: self._responses[endpoint][0] for endpoint in endpoints}

    def _renewal(self, endpoint: str) -> asyncio.Task[None]:
        if endpoint not in self._in_flight:
            self._in_flight[endpoint] = asyncio.create_task(self._renew(endpoint))
        return self._in_flight[endpoint]

    async def _renew(self, endpoint: str) -> None:
        try:
            response = await self.inspect(endpoint)
            self._responses[endpoint] = response, clock.monotonic()
            if response.stats and response.report.engines:
                self._remember(str(response.stats.member), response.report.engines)
        finally:
            del self._in_flight[endpoint]

    def _remember(self, member: str, engines: list[EngineUsage]) -> None:
        self.engines.pop(member, None)
        self.engines[member] = engines
        if len(self.engines) > REMEMBERED_MAX:
            del self.engines[next(iter(self.engines))]

    async def inspect(self, endpoint: str, records: bool = False) -> NodeResponse:
        """Queries one node for its metrics and report.

        With ``records``, the report includes the node's copy of the cluster metadata.
        """
        stats = Request(endpoint, Kind.STATS, wire.Empty())
        report = Request(endpoint, Kind.INSPECT, wire.Inspect(records))
        # When polling many nodes, send both requests together. Opening a connection to another node
        # closes idle connections, so this one might not survive between the requests.
        response, *more = await self._exchange([stats, report] if self._has_backlog else [stats])
        if isinstance(response, Lost):
            if response.wrong_key:
                return NodeResponse(None, response.reason, refuses=True, wants_key=True)
            return NodeResponse(None, response.reason, unconnected=response.unconnected)
        if response.kind != Kind.NODE_STATS:
            reason = getattr(response.body, "message", "an unexpected response")
            return NodeResponse(
                None, reason, refuses=True, wants_key=wire.is_about_key(response.body)
            )
        began = clock.monotonic()
        (second,) = more or await self._exchange([report])
        round_trip_us = 0.0 if more else (clock.monotonic() - began) / 1e3
        return NodeResponse(
            response.body, "", round_trip_us, document(second, NodeReport) or NodeReport()
        )

    async def ask(self, endpoint: str, kind: Kind, body: wire.Body) -> RequestResult:
        (response,) = await self._exchange([Request(endpoint, kind, body)])
        return response

    async def _exchange(self, requests: list[Request]) -> list[RequestResult]:
        async with self._slots:
            if self._has_backlog:
                # Open one connection per event loop iteration, so that the polling node stays
                # responsive.
                async with self._connecting:
                    await asyncio.sleep(0)
            return await self._driver.exchange(requests, clock.monotonic() + self._timeout_ns)

    @property
    def _has_backlog(self) -> bool:
        return len(self._in_flight) > AT_ONCE

    def close(self) -> None:
        for task in self._in_flight.values():
            task.cancel()
