"""Decides which etcd is authoritative after a manual failover (``p2pkv init --take-over``).

A *term* identifies one etcd: the original one, or the new one that a take-over starts. Terms are
totally ordered, and a node follows the highest term that it learns of, so all nodes resolve
competing take-overs in the same way.

The etcd of a new term starts empty, and the nodes write their cached copies of the cluster metadata
back to it, as after any data loss in etcd (``cluster/metadata/histories.py``). That recovery
assumes that the former etcd has stopped. But that etcd may keep running or come back, and continue
to issue revisions. So a term lists its initial nodes, the *founders*, and its etcd starts only
after every founder has disconnected from the former etcd. Any other node that learns of the term
drops its cached records and its data, and joins like a new node. It may keep only the write-once
values on its disk (``cluster/metadata/local_metadata.py``).

The files ``etcd-term`` and ``peers`` have two lines: JSON (``Term`` or ``Peers``), then the hex
HMAC-SHA256 of the type name followed by the JSON. The HMAC key is the file ``etcd.key`` without
whitespace.

A term's ``url``, if set, overrides ``etcd.endpoints``. The two lines of ``etcd-term`` are also
written to ``/p2pkv/CLUSTER:term`` in the new etcd and previous ones. A ticket may contain the
``Term`` (field ``term``) and etcd's CA key.

Does no I/O.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Set
from typing import Annotated
from urllib.parse import urlsplit

import msgspec

FORMER_PEERS_MAX = 16


def if_host_is_lost(url: str = "") -> str:
    """Returns the advice appended to messages about an unresponsive etcd at ``url``."""
    name = urlsplit(url).hostname
    host = f"etcd's host {name}" if name else "the host with the etcd of `p2pkv init`"
    return (
        f"if {host} is lost, run `p2pkv init --take-over` on another host before you restart any "
        "node"
    )


IF_HOST_IS_LOST = if_host_is_lost()
"""The advice for callers that do not know etcd's address."""


class Term(msgspec.Struct, frozen=True, kw_only=True):
    """Identifies one etcd of a cluster. The default is the original one from ``p2pkv init``."""

    number: Annotated[int, msgspec.Meta(ge=0, lt=1 << 20)] = 0
    mark: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]*\Z")] = ""
    """Random hex digits that name this etcd's data, and break ties between equal term numbers."""
    moves: int = 0
    """How often this etcd has changed its address while keeping its data."""
    url: str = ""
    """Empty while etcd is at the configured address."""
    founders: dict[str, str] = {}
    """The control endpoints, by node id, of the nodes that restore the metadata to this etcd."""
    dead: tuple[str, ...] = ()
    """The operator has declared these nodes dead, and the first founder forgets them."""

    @property
    def rank(self) -> tuple[int, str, int]:
        # An old etcd that only has a new address must not win against a take-over.
        return self.number, self.mark, self.moves

    @property
    def first_revision(self) -> int:
        """The lowest cluster revision in this term, above the revisions of any superseded term.

        Without this jump, clients would consider the superseded term's ring newer, and keep it. The
        result stays below 2**42, since replicas build nonces from a revision and 20 more bits.
        """
        return min(self.number, 1000) << 32 | int(self.mark[:2].ljust(2, "0"), 16) >> 1 << 25

    def taken_over(
        self, mark: str, url: str, founders: Mapping[str, str], voters: Set[str] = frozenset()
    ) -> Term:
        dead = tuple(sorted(voters - founders.keys()))
        return Term(number=self.number + 1, mark=mark, url=url, founders=dict(founders), dead=dead)

    def moved(self, url: str) -> Term:
        return msgspec.structs.replace(self, moves=self.moves + 1, url=url)


class Peers(msgspec.Struct, frozen=True):
    """The peers that a host can query for the term, and those that count towards a majority."""

    endpoints: dict[str, str] = {}
    """The control endpoints of the voters and of some former ones, by their ids."""
    voters: frozenset[str] = frozenset()
    draining: frozenset[str] = frozenset()

    @property
    def of_voters(self) -> list[str]:
        return [place for node, place in self.endpoints.items() if node in self.voters]

    def updated(self, registered: Mapping[str, str], voters: Set[str], draining: Set[str]) -> Peers:
        """Returns the peers after a change of the records.

        A node that disappeared without draining is kept, since it may have switched to another
        etcd.
        """
        absent = {n: place for n, place in self.endpoints.items() if n not in registered}
        former = [n for n in absent if n not in voters and n not in self.draining]
        kept = {*voters, *former[-FORMER_PEERS_MAX:]}
        endpoints = {n: place for n, place in absent.items() if n in kept} | dict(registered)
        still_draining = self.draining.intersection(absent, voters)
        return Peers(endpoints, frozenset(voters), still_draining.union(draining))


class TermStep(enum.Enum):
    """The action that a running node takes when it learns of a term."""

    STAY = "its own term is as high"
    FOLLOW = "it turns to the other etcd, with all that it remembers"
    REJOIN = "it starts again empty, with the other etcd"


def highest(*terms: Term) -> Term:
    return max(terms, key=lambda term: term.rank)


def step_for(node: str, own: Term, heard: Term) -> TermStep:
    if heard.rank <= own.rank:
        return TermStep.STAY
    return TermStep.FOLLOW if heard.mark == own.mark or node in heard.founders else TermStep.REJOIN


def is_majority(present: Set[str], voters: Set[str]) -> bool:
    """Returns True if these nodes may take over without the operator declaring the others dead."""
    return 2 * len(present) > len(voters | present)
