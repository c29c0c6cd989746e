"""Adds up what all nodes store by prefix, with the nodes working at once. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from p2pkv.calls.operations.outcomes import DEADLINE
from p2pkv.calls.operations.routing import CallContext, reason_of
from p2pkv.errors import InvalidArgument, P2PKVError
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Operation, Reply, Request, RequestResult
from p2pkv.protocol.wire import Group, Kind
from p2pkv.types import Member

GROUPS_MAX = 200_000
"""Beyond this many groups, the smaller half is added to the group with the empty name."""
ATTEMPTS = 2
"""A node is left out once this many requests in a row have failed."""


@dataclass
class PrefixTally:
    """The progress and the results of a sum. Call ``begin``, and ``advance`` while any ``cursors``
    are left."""

    prefix: bytes
    groups: dict[bytes, Group] = field(default_factory=dict)
    is_exact: bool = True
    """False if a group may lack values, because there were more than ``GROUPS_MAX``."""
    cursors: dict[Member, bytes] = field(default_factory=dict)
    """The nodes that have not finished."""
    missing: dict[str, str] = field(default_factory=dict)
    """The nodes whose values are missing, in whole or in part, each with the reason."""
    failures: dict[Member, int] = field(default_factory=dict)
    keys: int = 0

    def add(self, groups: Iterable[Group]) -> None:
        for group in groups:
            self.keys += group.keys
            known = self.groups.get(group.name)
            self.groups[group.name] = total([known, group], group.name) if known else group
        if len(self.groups) > GROUPS_MAX:
            rest, ranked = self.groups.pop(b"", None), largest_first(self.groups.values())
            self.groups = {group.name: group for group in ranked[: GROUPS_MAX // 2]}
            self.groups[b""] = total(filter(None, [rest, *ranked[GROUPS_MAX // 2 :]]))
            self.is_exact = False


def total(groups: Iterable[Group], name: bytes = b"") -> Group:
    keys = memory = disk = pinned = 0
    for group in groups:
        keys, memory = keys + group.keys, memory + group.memory_bytes
        disk, pinned = disk + group.disk_bytes, pinned + group.pinned_bytes
    return Group(name, keys, memory, disk, pinned)


def largest_first(groups: Iterable[Group]) -> list[Group]:
    return sorted(groups, key=lambda group: (-group.memory_bytes - group.disk_bytes, group.name))


def begin(ctx: CallContext, tally: PrefixTally, node: str | None) -> Operation[None]:
    """Chooses all nodes, or the one named. Raises InvalidArgument if the ring lacks that."""
    table = yield from ctx.newest_table()
    members = [m for m in table.members if node in (None, m.node)]
    if node is not None and not members:
        raise InvalidArgument(f"node = {node!r}: is not in the cluster; see `p2pkv status`")
    tally.cursors = {m: b"" for m in members if table.endpoints[m]}
    tally.missing = {m.node: "it is down" for m in members if not table.endpoints[m]}


def advance(ctx: CallContext, tally: PrefixTally) -> Operation[None]:
    """Sends one request to each unfinished node. A node that cannot go on becomes ``missing``."""
    requests = [Request(m, Kind.SUM, wire.Sum(tally.prefix, at)) for m, at in tally.cursors.items()]
    responses = (yield from ctx.exchange(requests)) if requests else []
    for request, response in zip(requests, responses, strict=True):
        assert isinstance(request.to, Member)
        _absorb(tally, request.to, response)


def _absorb(tally: PrefixTally, member: Member, response: RequestResult) -> None:
    if isinstance(response, Reply) and isinstance(response.body, wire.Summed):
        tally.add(response.body.groups)
        tally.failures.pop(member, None)
        tally.cursors[member] = response.body.cursor
        if not response.body.cursor:
            del tally.cursors[member]
    elif not isinstance(response, Reply) or response.kind == Kind.ERROR:
        tally.failures[member] = tally.failures.get(member, 0) + 1
        try:
            reason = reason_of(response)
        except P2PKVError as e:
            reason = str(e)
        if tally.failures[member] >= ATTEMPTS:
            _leave_out(tally, member, "no response in time" if reason == DEADLINE else reason)


def _leave_out(tally: PrefixTally, member: Member, reason: str) -> None:
    del tally.cursors[member]
    tally.missing[member.node] = reason
