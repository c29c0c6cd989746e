"""Reads for a cache, which has no use for a miss that it must wait for.

A node that may not serve a bucket still answers for the write-once values that it holds, but cannot
tell whether any other key exists. A plain read asks again until its deadline. Within ``hits_only``,
such a key fails at once with ``Unconfirmed``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from p2pkv.errors import Stalled
from p2pkv.types import Member

BYPASSED: ContextVar[Collection[Member] | None] = ContextVar("bypassed", default=None)
"""Holds the argument of ``hits_only``, or None outside of it."""


class Unconfirmed(Stalled):
    """The node has answered. It has no write-once value of the key, and may not report a miss."""


def unconfirmed_by(node: object) -> Unconfirmed:
    return Unconfirmed(
        f"{node} answers only for the write-once values that it holds; `p2pkv status` tells "
        "whether etcd or another node is away"
    )


@contextmanager
def hits_only(bypassed: Collection[Member] = ()) -> Iterator[None]:
    """Applies to this thread's reads. Backups are asked in place of the ``bypassed`` nodes."""
    token = BYPASSED.set(bypassed)
    try:
        yield
    finally:
        BYPASSED.reset(token)
