"""Polls nodes for removed keys, from which adapters generate KV events for routers. Does no I/O.

From the first poll on, each node keeps the hashes of its most recently removed keys. It keeps no
per-client state. A hash is only a hint to check the key: the key may have been removed from just
one replica, or stored again since.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from p2pkv.calls.operations.routing import CallContext
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Operation, Reply, Request, RequestResult
from p2pkv.protocol.wire import Kind
from p2pkv.types import Member


class RemovedKeys(NamedTuple):
    hashes: list[int]
    """The ``key_hash`` of each removed key, computed over the key including its tenant prefix."""
    gap: bool
    """True if other keys may be gone too: the ring changed, a node became unresponsive, or too many
    keys were removed."""


@dataclass
class RemovalCursor:
    """A reader's position in each node's list of removed keys."""

    ring: tuple[str, int] | None = None
    positions: dict[Member, int] = field(default_factory=dict)
    buckets: Collection[int] | None = None
    """Only the nodes that hold these buckets are queried. None stands for all nodes."""

    def advance(self, member: Member, response: RequestResult) -> list[int] | None:
        """Advances the cursor, and returns the hashes of the node's removed keys. Returns None if
        removals may have been missed, as when the node stops or resumes responding."""
        if isinstance(response, Reply) and isinstance(response.body, wire.Removed):
            self.positions[member] = response.body.position
            return response.body.hashes
        return [] if self.positions.pop(member, None) is None else None


def follow(ctx: CallContext, cursor: RemovalCursor) -> Operation[RemovedKeys]:
    """Returns the keys removed since the last call with this cursor."""
    table = yield from ctx.table()
    members = table.reachable()
    if cursor.buckets is not None:
        buckets = [bucket for bucket in cursor.buckets if bucket < table.bucket_count]
        holders = set(map(table.owner, buckets))
        if table.backups:
            holders.update(table.members[i] for bucket in buckets for i in table.backups[bucket])
        members = [member for member in members if member in holders]
    most = ctx.limits.head_bytes_max // 16  # a hash takes 9 bytes
    requests = [
        Request(table.endpoints[m][0], Kind.REMOVALS, wire.Removals(cursor.positions.get(m), most))
        for m in members
    ]
    silence_ns = (ctx.deadline - ctx.clock()) // 2
    responses: list[RequestResult] = yield Exchange(requests, ctx.deadline, None, silence_ns)
    revisions = [response.revision for response in responses if isinstance(response, Reply)]
    wants_any = cursor.buckets is None or bool(cursor.buckets)
    if wants_any and (not revisions or max(revisions) > table.revision):
        yield from ctx.refresh(
            {m: isinstance(response, Reply) for m, response in zip(members, responses, strict=True)}
        )
    removed = list(map(cursor.advance, members, responses))
    before, cursor.ring = cursor.ring, (table.cluster_id, table.revision)
    cursor.positions = {m: cursor.positions[m] for m in members if m in cursor.positions}
    hashes = [one for some in removed for one in some or ()]
    return RemovedKeys(hashes, before != cursor.ring or None in removed)
