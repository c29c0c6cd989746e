"""Keeps a node with the etcd of the highest term (``etcd/terms.py``).

The node asks its noted peers before it registers. Later it asks while etcd or a peer is absent,
because that is how a take-over looks to a node that has missed it. Each question tells the node's
own term too, so it does not matter which of two nodes finds the other.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine, Mapping
from contextlib import suppress
from random import Random
from typing import Any

from p2pkv import clock
from p2pkv.config import NodeConfig
from p2pkv.errors import P2PKVError
from p2pkv.etcd.terms import Peers, Term, TermStep, highest, step_for
from p2pkv.lifecycle.term_exchange import TermExchange, TermReport
from p2pkv.placement.authority import Authority
from p2pkv.placement.census import Census, voters_of
from p2pkv.placement.records import View
from p2pkv.protocol import wire
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Kind
from p2pkv.server.answers import Handler
from p2pkv.server.sessions import Session

log = logging.getLogger("p2pkv.node")

LOOK_S = 2.0
ASKED_AT_ONCE = 3
"""At each look, a node asks so many peers, and about so many nodes ask for the absent ones."""


class Following:
    """Follows the terms for one process, through all its registrations."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._exchange = TermExchange(config)
        self._files = self._exchange.files
        self._term = self._heard = self._files.term()
        self._peers = self._files.peers()
        self._noted_peers: Peers | None = None
        self._trouble = ""
        self._news = asyncio.Event()
        self._random = Random()
        self._view, self._census, self._revision = View(), Census(), 0
        self.must_rejoin = False
        """This is True once the node has to end its registration, and start again empty."""

    # -- before the node registers

    async def begin(self, authority: Authority) -> None:
        """Turns to the highest term, before the node has read anything from etcd."""
        self.must_rejoin = False
        await self._turn_to(await self._exchange.learn(self._heard), authority)

    async def look_again(self) -> None:
        """Sets ``must_rejoin`` if there was a take-over during a long start."""
        self._heard = await self._exchange.learn(self._heard)
        self.must_rejoin = self._heard.rank > self._term.rank

    # -- while it serves

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        return {Kind.TERM: self._on_term}

    def jobs(
        self, authority: Authority, view: View, stopping: asyncio.Event
    ) -> list[Coroutine[Any, Any, None]]:
        self._view, self._revision = view, 0
        return [self._follow(authority, stopping), self._look_around(authority)]

    def _on_term(self, session: Session, body: wire.Document, frames: Any, now: int) -> Response:
        term = self._files.verified(body.content, Term)
        if term is None:
            return Kind.DOCUMENT, wire.Document(b""), ()
        self._hear(term)
        self._update_peers()
        report = TermReport(self._config.node_id, self._term, self._peers, self._trouble)
        return Kind.DOCUMENT, wire.Document(self._files.signed(report)), ()

    def _hear(self, term: Term) -> None:
        self._heard = highest(self._heard, term)
        self._news.set()

    async def _follow(self, authority: Authority, stopping: asyncio.Event) -> None:
        while not self.must_rejoin:
            self._news.clear()
            match step_for(self._config.node_id, self._term, self._heard):
                case TermStep.STAY:
                    await self._news.wait()
                case TermStep.FOLLOW:
                    await self._turn_to(self._heard, authority)
                case TermStep.REJOIN:
                    # The stop still goes to the former etcd. A receipt from the new one would let
                    # the next start trust the disk.
                    self.must_rejoin = True
                    stopping.set()

    async def _turn_to(self, term: Term, authority: Authority) -> None:
        await self._note(term)
        await authority.turn_to(term)
        former, self._term = self._term, term
        self._hear(term)
        if term != former:
            log.warning("the cluster's etcd is now at %s (term %d)", term.url, term.number)
            await self._exchange.tell_former_etcd(former, term)

    async def _look_around(self, authority: Authority) -> None:
        while True:
            self._update_peers()
            if self._peers != self._noted_peers:
                await self._note(self._term)
            if places := self._worth_asking(authority):
                with suppress(OSError, P2PKVError):  # A key file is being replaced.
                    asked = self._exchange.highest_among(places, ASKED_AT_ONCE, self._term)
                    self._hear(await asked)
            await asyncio.sleep(LOOK_S * self._random.uniform(0.5, 1.5))

    def _worth_asking(self, authority: Authority) -> list[str]:
        present = {self._config.node_id}
        silence_ns = clock.monotonic() - authority.contact_ns
        if silence_ns < clock.seconds(self._config.etcd.session_ttl_s):
            present.update(self._view.nodes)
        if self._random.randrange(len(present)) >= ASKED_AT_ONCE:
            return []
        return [place for node, place in self._peers.endpoints.items() if node not in present]

    def _update_peers(self) -> None:
        view = self._view
        if view.revision != self._revision:
            self._revision = view.revision
            self._census.catch_up(view.buckets)
            self._peers = self._peers.updated(
                {node: record.control[0] for node, record in view.nodes.items() if record.control},
                voters_of(view, self._census),
                {node for node, record in view.nodes.items() if record.draining},
            )

    async def _note(self, term: Term) -> None:
        peers = self._peers
        try:
            await asyncio.to_thread(self._files.note_term, term)
            await asyncio.to_thread(self._files.note_peers, peers)
        except OSError as e:
            trouble = f"cannot write to {self._files.folder}: {e.strerror or e}"
            if trouble != self._trouble:
                log.warning("this node %s, so `p2pkv init --take-over` will refuse", trouble)
            self._trouble = trouble
        else:
            self._noted_peers, self._trouble = peers, ""
