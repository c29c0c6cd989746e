"""Chooses the nodes of other hosts that an engine follows. Pure."""

from __future__ import annotations

from collections.abc import Container, Iterable

from xxhash import xxh3_64_intdigest

from p2pkv.operations.neighbourhood import NEIGHBOURS
from p2pkv.types import Member

IN_ZONE = 12
"""This many neighbours are of the engine's zone, if it has them, since blocks overflow there first.
"""


def ranked(host: str, members: Iterable[Member], in_zone: Container[Member]) -> list[Member]:
    """Returns the members in the host's own order. The first ``NEIGHBOURS`` are its neighbours.

    By rendezvous hashing, all ranks of a host agree, each node is the neighbour of about equally
    many hosts, and a join changes at most one neighbour.
    """
    order = sorted(members, key=lambda member: xxh3_64_intdigest(f"{host}/{member.node}".encode()))
    first = [member for member in order if member in in_zone][: min(IN_ZONE, NEIGHBOURS)]
    return list(dict.fromkeys(first + order))
