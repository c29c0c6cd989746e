"""Decides which etcd counts, after ``p2pkv init --take-over`` has moved it. Pure.

A *term* names one etcd. Terms are totally ordered, and a node follows the highest that it hears of,
so the same take-over wins wherever two meet.

The etcd of a new term is empty, and the nodes write back what they remember, as after any loss of
its data (``placement/histories.py``). Those rules expect that the former etcd has ended. But it may
run on, or return, and go on issuing revisions. So a term lists its *founders*, and its etcd is
started only after each of them has left the former one. Any other node that hears of the term
drops what it remembers and holds, and joins as a new member.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Set

import msgspec


class Term(msgspec.Struct, frozen=True, kw_only=True):
    """Names an etcd. The default is the one that ``p2pkv init`` has started first."""

    number: int = 0
    mark: str = ""
    """A random name of this etcd's data. It decides between take-overs of the same number."""
    moves: int = 0
    """How often this etcd has got another address, and kept its data."""
    url: str = ""
    """It is empty while etcd is where the settings say."""
    founders: dict[str, str] = {}
    """The control endpoints of the nodes that fill this etcd, by their ids."""

    @property
    def rank(self) -> tuple[int, str, int]:
        # An old etcd that only has a new address must not win against a take-over.
        return self.number, self.mark, self.moves

    def taken_over(self, mark: str, url: str, founders: Mapping[str, str]) -> Term:
        return Term(number=self.number + 1, mark=mark, url=url, founders=dict(founders))

    def moved(self, url: str) -> Term:
        return msgspec.structs.replace(self, moves=self.moves + 1, url=url)


class TermStep(enum.Enum):
    """Says what a running node does about a term that it hears of."""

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
    """Returns True if these nodes may take over without the operator's word about the others."""
    return 2 * len(present) > len(voters | present)
