"""Finds out from other nodes, and from etcd, which etcd currently serves the cluster.

A *term* identifies one etcd, and each manual etcd failover starts a higher term
(``cluster/etcd/terms.py``). Nodes and commands use this module to request the terms of others, and
to send them this host's term.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from random import Random

import msgspec
from xxhash import xxh3_128_hexdigest

from p2pkv import clock
from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.calls.operations.routing import Router
from p2pkv.cluster.etcd.client import EtcdClient
from p2pkv.cluster.etcd.term_files import TermFiles
from p2pkv.cluster.etcd.terms import Peers, Term, highest
from p2pkv.cluster.metadata.etcd_view import ROOT
from p2pkv.config import ClientConfig, NodeConfig, build
from p2pkv.errors import P2PKVError
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Lost, Request, RequestResult
from p2pkv.protocol.wire import Fault, Kind

RESPONSE_S = 2.0
ASKED_AT_A_START = 16
FOREIGN = "has a different cluster key: give it this one, or pass --yes if it has left the cluster"


def digest_of(term: Term, peers: Peers) -> str:
    """Hashes a term and the voters, so that a peer with the same ones need not send them."""
    content = term.rank, sorted(peers.voters), sorted(peers.of_voters)
    return xxh3_128_hexdigest(msgspec.json.encode(content))


class TermQuestion(msgspec.Struct, frozen=True):
    """The signed body of a TERM request."""

    term: Term
    noted: str
    """The ``digest_of`` the requesting host's saved term and peers."""


class TermReport(msgspec.Struct, frozen=True):
    """The signed response to a TERM request."""

    node: str
    term: Term
    """The node uses this term's etcd, and has left all earlier ones."""
    peers: Peers
    trouble: str = ""
    """Why the node cannot write its local metadata, or "" if it can."""
    is_as_noted: bool = False
    """True if ``term`` and ``peers`` were omitted because the requester has the same ones.

    Both list all nodes, so querying every node would otherwise transfer O(n²) bytes.
    """


class TermExchange:
    """Exchanges terms on behalf of a node or a command. Each call opens its own connections."""

    def __init__(self, config: NodeConfig) -> None:
        self.files = TermFiles(config.etcd)
        self._config = config
        self._key = ROOT + config.cluster.encode() + b":term"

    async def ask(
        self, endpoints: Iterable[str], term: Term, timeout_s: float = RESPONSE_S
    ) -> dict[str, TermReport | str]:
        """Sends the term to nodes. Returns each node's report or rejection reason, by endpoint.

        Unresponsive nodes are omitted. Raises OSError if etcd's key cannot be read.
        """
        config, places = self._config, sorted(set(endpoints))
        if not places:
            return {}
        saved = self.files.term(), self.files.peers()
        body = wire.Document(self.files.signed(TermQuestion(term, digest_of(*saved))))
        fields = {"cluster": config.cluster, "seeds": places[:1], "key_file": config.key_file}
        client = build(ClientConfig, {**fields, "insecure": config.insecure, "path": "tcp"})
        driver = AsyncDriver(client, Router())
        try:
            requests = [Request(place, Kind.TERM, body) for place in places]
            responses = await driver.exchange(
                requests, clock.monotonic() + clock.seconds(timeout_s)
            )
        finally:
            await driver.aclose()
        by_endpoint = zip(
            places, (self._report_in(response, *saved) for response in responses), strict=True
        )
        return {place: report for place, report in by_endpoint if report}

    def _report_in(self, response: RequestResult, term: Term, peers: Peers) -> TermReport | str:
        if isinstance(response, Lost):
            return FOREIGN if response.wrong_key else ""
        if response.kind == Kind.DOCUMENT:
            report = self.files.verified(response.body.content, TermReport)
            if report and report.is_as_noted:
                return msgspec.structs.replace(report, term=term, peers=peers)
            return report or "has a different key for etcd: run `p2pkv join --renew` there"
        if wire.is_about_key(response.body):
            return FOREIGN
        if response.kind == Kind.ERROR and response.body.fault != Fault.BAD_REQUEST:
            return f"refuses: {response.body.message!r}"
        return "is too old for a take-over: upgrade it first"

    async def highest_among(self, endpoints: Sequence[str], count: int, own: Term) -> Term:
        """Returns the highest term of this host and of ``count`` random nodes."""
        chosen = Random().sample(endpoints, min(count, len(endpoints)))
        responses = (await self.ask(chosen, own)).values()
        return highest(
            own, self.files.term(), *(r.term for r in responses if not isinstance(r, str))
        )

    async def learn(self, own: Term) -> Term:
        """Returns the highest term that this host's files, its peers or its etcd know of."""
        own = highest(own, self.files.term())
        others = own.founders | self.files.peers().endpoints
        others.pop(self._config.node_id, None)
        query = self.highest_among(list(others.values()), ASKED_AT_A_START, own)
        highest_seen = highest(*await asyncio.gather(query, self._left_in_etcd(own)))
        return await self.learn(highest_seen) if highest_seen.rank > own.rank else own

    async def _left_in_etcd(self, term: Term) -> Term:
        with suppress(P2PKVError):
            async with self._etcd_of(term) as etcd:
                if found := await etcd.get(self._key):
                    return self.files.verified(found.value, Term) or term
        return term

    async def leave_in_etcd(self, whose: Term, term: Term) -> bool:
        """Writes ``term`` to the etcd of the term ``whose``. Returns False on failure.

        This redirects hosts whose old ticket still points to that etcd.
        """
        with suppress(P2PKVError, OSError):
            async with self._etcd_of(whose) as etcd:
                await etcd.put(self._key, self.files.signed(term))
                return True
        return False

    def _etcd_of(self, term: Term) -> EtcdClient:
        config = msgspec.structs.replace(self._config.etcd, total_timeout_s=RESPONSE_S)
        return EtcdClient(config, patient=False, term=term)
