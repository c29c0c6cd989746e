"""Looks blocks up in the shared-memory indexes of the local nodes.

It sends no message and takes no lock, so an engine's scheduler may call it. A node that is stopped,
gone or in the middle of an update cannot delay it: the blocks concerned are reported as ``ASK``.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise

from p2pkv.client_access import ASK, THERE, Router

Span = tuple[Sequence[bytes], Sequence[bytes]]
"""The key prefix of each shard, and the hashes of blocks that have these prefixes."""


def states_of(router: Router, spans: Sequence[Span], *, marks: bool) -> list[bytes]:
    """Returns ABSENT, THERE, ASK or NOT_IN_MEMORY for each block of each span, from one native
    call. With ``marks``, the blocks found count as used."""
    if tenant := router.tenant:
        spans = [([tenant + prefix for prefix in prefixes], names) for prefixes, names in spans]
    ends = [0, *accumulate(len(names) for _, names in spans)]
    states = router.published.blocks(spans, marks) if router.published else bytes([ASK]) * ends[-1]
    return [states[start:stop] for start, stop in pairwise(ends)]


def mark_keys(router: Router, keys: Sequence[bytes]) -> bool:
    """Marks values as used. Returns False unless all of them are in a local node's memory."""
    return states_of(router, [(keys, [b""])], marks=True)[0][0] == THERE
