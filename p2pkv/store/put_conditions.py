"""Why a put with ``if_absent`` or ``write_once`` is refused, or changes nothing. Pure.

The store asks here before it gives room and again as it commits; for a bucket with several copies
``replicas.state_machine`` asks, since the value that a put meets may still be in the log. A value
that has expired is not there.

The short ways for puts (native code, ``Journal.may_propose``) do not ask, and refuse nothing: they
take only puts without ``if_absent`` that meet no write-once value, and leave the others to these.
"""

from __future__ import annotations

from p2pkv.protocol.wire import PutOptions, Status


def why_not_replaced(old_is_write_once: bool, put: PutOptions) -> Status | None:
    """What a put is told if the value that its key has stays; None: the put replaces it."""
    if put.if_absent:
        return Status.EXISTS
    if not old_is_write_once:
        return None
    # A second write-once put promises the same bytes, so it has what it wants.
    return Status.OK if put.write_once else Status.EXISTS
