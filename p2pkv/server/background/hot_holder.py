"""Hot-key replication, holder side: stores extra copies of other nodes' frequently read values.

A key's primary offers such a *hot copy* to this node (``server/background/hot_primary.py``). This
node fetches the value, and keeps renewing the lease under which it may serve the copy.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from itertools import accumulate

from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.calls.operations.batches import GetBatch
from p2pkv.calls.operations.routing import Router
from p2pkv.clock import SECOND_NS, monotonic
from p2pkv.cluster.membership.hot_leases import HOT_LEASE_NS
from p2pkv.config import Limits, MiB
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.buffers import copy
from p2pkv.protocol.requests import Exchange, Reply, Request, RequestResult
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Kind
from p2pkv.server.replicas.hot_leasing import Holder
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.store.store import Store
from p2pkv.types import Member

PRIMARIES_MAX = 32
RENEW_NS = HOT_LEASE_NS // 5
TIMEOUT_NS = 5 * SECOND_NS
"""The timeout of a fetch, and how long a primary may be unresponsive before its copies are
dropped."""
FETCH_BYTES = 16 * MiB


class HotHolder:
    """Holds hot copies for other primaries. ``load(now)`` returns this node's load.

    ``prepare(primary)`` is called for each primary that may soon offer copies, so that a route for
    RDMA is up before the first fetch.
    """

    def __init__(
        self,
        store: Store,
        router: Router,
        driver: AsyncDriver,
        load: Callable[[int], float],
        prepare: Callable[[Member], object] = lambda _: None,
    ) -> None:
        self._prepare = prepare
        self._store = store
        self._router = router
        self._driver = driver
        self._load = load
        self._holders: dict[Member, Holder] = {}
        self._new: asyncio.Queue[Member] = asyncio.Queue()
        self._fetched_bytes = self._reads = self._rdma_bytes = self._tcp_bytes = 0

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        return {Kind.OFFER_HOT: self._on_offer}

    def metrics(self) -> dict[str, float]:
        copies = [item for holder in self._holders.values() for item in holder.copies.values()]
        return {
            "hot_copies": len(copies),
            "hot_copies_bytes": sum(item.size for item in copies),
            "hot_fetched_bytes_total": self._fetched_bytes,
            "hot_reads_total": self._reads,
            "replicated_by_rdma_bytes_total": self._rdma_bytes,
            "replicated_by_tcp_bytes_total": self._tcp_bytes,
        }

    def _on_offer(
        self, session: Session, body: wire.OfferHot, frames: Frames, now: int
    ) -> Response:
        if (primary := session.member) is None:
            raise ProtocolError("only nodes may offer hot copies")
        self._prepare(primary)
        willing = primary in self._holders or len(self._holders) < PRIMARIES_MAX
        if willing and body.offers and primary not in self._holders:
            self._holders[primary] = Holder(self._store)
            self._new.put_nowait(primary)
        return Kind.SPARE, wire.Spare(self._load(now), willing * self._store.hot_capacity()), ()

    async def run(self) -> None:
        """Starts a task for each primary that offers copies, until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                group.create_task(self._hold(await self._new.get()))

    async def _hold(self, primary: Member) -> None:
        with closing(self._holders[primary]) as holder:
            async with asyncio.TaskGroup() as fetches:
                await self._renew(primary, holder, fetches)
        del self._holders[primary]

    async def _renew(self, primary: Member, holder: Holder, fetches: asyncio.TaskGroup) -> None:
        """Renews the leases until the primary grants none, or stops responding.

        The requests go to its control endpoint, so that no values are queued in front of them.
        """
        last_seen_ns, fetch = monotonic(), None
        while monotonic() - last_seen_ns < TIMEOUT_NS and (
            endpoint := self._router.endpoint(primary)
        ):
            renewal = holder.ask(monotonic())
            self._reads += sum(renewal.body.reads.values())
            request = Request(endpoint, Kind.RENEW_HOT, renewal.body)
            (response,) = await self._driver.exchange([request], renewal.at_ns + HOT_LEASE_NS)
            if isinstance(response, Reply) and response.kind == Kind.HOT_LEASES:
                if not response.body.hot_leases:
                    return
                last_seen_ns, missing = (
                    renewal.at_ns,
                    holder.take(renewal, response.body.hot_leases),
                )
                if missing and (fetch is None or fetch.done()):
                    fetch = fetches.create_task(self._fetch(primary, holder, missing))
            await asyncio.sleep((renewal.at_ns + RENEW_NS - monotonic()) / SECOND_NS)

    async def _fetch(
        self, primary: Member, holder: Holder, hot_leases: Sequence[wire.HotLease]
    ) -> None:
        """Fetches about ``FETCH_BYTES`` of missing values. The rest waits for the next renewal."""
        count = 1 + sum(
            size < FETCH_BYTES for size in accumulate(hot_lease.size for hot_lease in hot_leases)
        )
        count = min(count, self._router.welcomes.within(Limits()).batch_keys_max)
        store, items = self._store, holder.allocate(hot_leases[:count], monotonic())
        get = GetBatch([item.key for item in items], (), copy, list(map(store.value, items)))
        try:
            request = get.request(primary, range(len(items)))
            exchange = Exchange.between_nodes([request], monotonic(), TIMEOUT_NS)
            (response,) = await self._driver.carry_out(exchange)
            if isinstance(response, Reply):
                with suppress(ProtocolError):
                    get.absorb(range(len(items)), response)
            came = [
                item for item, size in zip(items, get.results, strict=True) if size == item.size
            ]
            self._count(primary, sum(item.size for item in came), response)
            holder.keep(list(set(came).difference(store.corrupt_among(came))), monotonic())
        finally:
            store.abort_batch(items)

    def _count(self, primary: Member, size: int, response: RequestResult) -> None:
        located = min(size, response.located_bytes) if isinstance(response, Reply) else 0
        self._fetched_bytes += size
        self._rdma_bytes += 0 if self._driver.shares_memory(primary) else located
        self._tcp_bytes += size - located
