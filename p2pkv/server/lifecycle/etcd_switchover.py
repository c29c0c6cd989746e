"""Switches a node to the current etcd after a manual etcd failover (a *take-over*).

A *term* identifies one etcd. Each take-over starts a higher term, and a node follows the highest
(``cluster/etcd/terms.py``). Only an etcd that ``p2pkv init`` created has terms.

Before the node registers, it requests the terms of a sample of the peers whose addresses it has
saved. Later it periodically queries a few peers while etcd is unreachable or those peers are not
registered, because both are symptoms of a missed take-over. Each query also carries the sender's
term, so it does not matter which of two nodes contacts the other.

A term's *founders* are the nodes that took part in its take-over.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine, Mapping
from contextlib import suppress
from random import Random
from typing import Any

from p2pkv import clock
from p2pkv.cluster.etcd.terms import Peers, Term, TermStep, highest, step_for
from p2pkv.cluster.membership.fencing import Fencing
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.cluster.metadata.bucket_index import BucketIndex, voters_of
from p2pkv.cluster.metadata.etcd_view import copy
from p2pkv.cluster.metadata.local_metadata import claims_of_founder
from p2pkv.cluster.metadata.provisional import has_provisional_records
from p2pkv.cluster.metadata.records import View
from p2pkv.config import NodeConfig
from p2pkv.errors import InvalidArgument, P2PKVError
from p2pkv.protocol import wire
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Kind
from p2pkv.server.lifecycle.metadata_backup import LocalCopy
from p2pkv.server.lifecycle.startup_recovery import StartupRecovery
from p2pkv.server.lifecycle.term_exchange import TermExchange, TermQuestion, TermReport, digest_of
from p2pkv.server.requests.responses import Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.types import NodeId

log = logging.getLogger("p2pkv.node")

LOOK_S = 2.0
POLL_S = 0.2
FORGOTTEN_AT_ONCE = 8
FORMER_ETCD_S = 30.0
"""How often the founder with the lowest id retries writing the new term to a replaced etcd."""
ASKED_AT_ONCE = 3
"""The fan-out of each periodic check for a newer term.

A node queries up to this many unregistered peers, and about this many of the registered nodes do
so.
"""


class EtcdSwitchover:
    """Tracks the current etcd term for one process, across all its registrations."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._exchange = TermExchange(config)
        self._files = self._exchange.files
        self._term = self._highest_seen = self._files.term()
        self._peers = self._files.peers()
        self._error = ""
        self._copy = LocalCopy(config.cluster)
        self._started_ns = 0
        self._news = asyncio.Event()
        self._foundings = asyncio.Queue[tuple[Term, Term, View]]()
        """Take-overs to complete as a founder: (old term, new term, last view of the old etcd)."""
        self._random = Random()
        self._view, self._bucket_index, self._revision = View(), BucketIndex(), 0
        self.must_rejoin = False
        """True if the node has missed a take-over, and must deregister and rejoin empty."""

    @property
    def term(self) -> Term:
        return self._term

    # -- before the node registers

    async def begin(self, authority: Authority, returning: StartupRecovery) -> None:
        """Switches to the highest term, before the node has read anything from etcd."""
        self.must_rejoin = False
        await self._turn_to(await self._exchange.learn(self._highest_seen), authority)
        await returning.found_again(self._term)
        if self._config.node_id in self._term.dead:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._config.reset_after_s):
                    await self._await_forgetting(authority)
        self._started_ns = clock.monotonic()
        self._copy = returning.noted
        await returning.claim(self._term, await returning.require_own_cluster(self._view.meta))

    async def _await_forgetting(self, authority: Authority) -> None:
        """Waits until the take-over has forgotten this node, which the operator declared dead.

        If the node registered earlier, the forget operation would supersede its new boot too.
        """
        while True:
            view = await authority.load()
            is_over = view.meta is not None and not has_provisional_records(view)
            if is_over or self._config.node_id in view.forgotten:
                return
            await asyncio.sleep(POLL_S)

    async def look_again(self) -> None:
        """Sets ``must_rejoin`` if there was a take-over during a long start."""
        if clock.monotonic() - self._started_ns < clock.seconds(LOOK_S):
            return
        self._highest_seen = await self._exchange.learn(self._highest_seen)
        self.must_rejoin = self._highest_seen.rank > self._term.rank

    # -- while it serves

    @property
    def etcd_url(self) -> str:
        return self._term.url or self._config.etcd.endpoints[0]

    @property
    def trouble(self) -> str:
        """Says why this node would block a take-over, or is "" if it would not."""
        return self._error or self._copy.trouble

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        return {Kind.TERM: self._on_term}

    def jobs(
        self, authority: Authority, view: View, fencing: Fencing, stopping: asyncio.Event
    ) -> list[Coroutine[Any, Any, None]]:
        self._view, self._revision = view, 0
        return [
            self._follow(authority, fencing, stopping),
            self._look_around(authority),
            self._found(authority),
        ]

    def _on_term(self, session: Session, body: wire.Document, frames: Any, now: int) -> Response:
        query = self._files.verified(body.content, TermQuestion)
        if query is None:
            return Kind.DOCUMENT, wire.Document(b""), ()
        self._observe_term(query.term)
        self._update_peers()
        report = TermReport(self._config.node_id, self._term, self._peers, self.trouble)
        if query.noted == digest_of(self._term, self._peers):
            report = TermReport(report.node, Term(), Peers(), report.trouble, is_as_noted=True)
        return Kind.DOCUMENT, wire.Document(self._files.signed(report)), ()

    def _observe_term(self, term: Term) -> None:
        self._highest_seen = highest(self._highest_seen, term)
        self._news.set()

    async def _follow(
        self, authority: Authority, fencing: Fencing, stopping: asyncio.Event
    ) -> None:
        while not self.must_rejoin:
            self._news.clear()
            match step_for(self._config.node_id, self._term, self._highest_seen):
                case TermStep.STAY:
                    await self._news.wait()
                case TermStep.FOLLOW:
                    former, term = self._term, self._highest_seen
                    known = await self._turn_to(term, authority, fencing)
                    if former.mark != term.mark:
                        self._foundings.put_nowait((former, term, known))
                case TermStep.REJOIN:
                    # Shutdown still uses the old etcd. A receipt (see ``rollback_detection``) from
                    # the new etcd would make the next startup trust possibly stale disk blocks.
                    self.must_rejoin = True
                    stopping.set()

    async def _turn_to(
        self, term: Term, authority: Authority, fencing: Fencing | None = None
    ) -> View:
        """Saves ``term`` and switches to its etcd. Returns the last view of the old etcd."""
        await self._note(term)
        await authority.turn_to(term)
        if fencing and term.mark != self._term.mark:
            fencing.count_founders(term.founders)
        known = copy(self._view)
        former, self._term = self._term, term
        self._observe_term(term)
        if term != former:
            log.warning("the cluster's etcd is now at %s (term %d)", term.url, term.number)
        if term.mark != former.mark:
            await self._exchange.leave_in_etcd(former, term)
        return known

    async def _found(self, authority: Authority) -> None:
        """Completes each take-over in which this node is a founder.

        Every founder writes its bucket claims. The one with the lowest id also forgets the dead
        nodes, and keeps trying to write the new term to the old etcd. The nodes do this work
        because the ``init --take-over`` command could be killed midway.
        """
        to_notify: list[Term] = []
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(FORMER_ETCD_S):
                    former, term, known = await self._foundings.get()
                if self._config.node_id == min(term.founders):
                    to_notify = [*to_notify[-ASKED_AT_ONCE:], former]
                    await self._forget_the_dead(authority, term, known.history.mark)
                await self._claim(authority, term, known)
                continue
            to_notify = [
                t for t in to_notify if not await self._exchange.leave_in_etcd(t, self._term)
            ]

    async def _claim(self, authority: Authority, term: Term, known: View) -> None:
        """Records which buckets have continued without the absent nodes, in case those return."""
        while term.dead and self._term.mark == term.mark:
            if self._view.history.mark != known.history.mark:
                marks = self._view.history.mark, known.history.mark
                claimed = claims_of_founder(known, term.founders)
                with suppress(P2PKVError):
                    await authority.claims.claim_as_founder(marks, self._config.node_id, claimed)
                    return
            await asyncio.sleep(POLL_S)

    async def _forget_the_dead(self, authority: Authority, term: Term, history: str) -> None:
        left = set(term.dead)

        async def forget(node: str) -> None:
            with suppress(P2PKVError):
                with suppress(InvalidArgument):  # etcd does not know the node.
                    await authority.forget(NodeId(node))
                left.remove(node)

        while left and self._term.mark == term.mark:
            if self._view.history.mark != history:
                await asyncio.gather(*map(forget, sorted(left)[:FORGOTTEN_AT_ONCE]))
            await asyncio.sleep(POLL_S)

    async def _look_around(self, authority: Authority) -> None:
        while True:
            self._update_peers()
            await self._note(self._term)  # Writes only files that are outdated or missing.
            if places := self._peers_to_query(authority):
                with suppress(OSError, P2PKVError):  # A key file is being replaced.
                    query = self._exchange.highest_among(places, ASKED_AT_ONCE, self._term)
                    self._observe_term(await query)
            await asyncio.sleep(LOOK_S * self._random.uniform(0.5, 1.5))

    def _peers_to_query(self, authority: Authority) -> list[str]:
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
            self._bucket_index.catch_up(view.buckets)
            self._peers = self._peers.updated(
                {node: record.control[0] for node, record in view.nodes.items() if record.control},
                voters_of(view, self._bucket_index),
                {node for node, record in view.nodes.items() if record.draining},
            )

    async def _note(self, term: Term) -> None:
        try:
            await asyncio.to_thread(self._files.note_term, term)
            await asyncio.to_thread(self._files.note_peers, self._peers)
        except OSError as e:
            error = f"cannot write to {self._files.folder}: {e.strerror or e}"
            if error != self._error:
                log.warning(
                    "this node %s, so `p2pkv init --take-over` will need --yes; check that "
                    "directory's permissions and free space",
                    error,
                )
            self._error = error
        else:
            self._error = ""
