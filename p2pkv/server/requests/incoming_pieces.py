"""Receives a piece of a large value directly into its final allocation.

Clients send such pieces in WRITE messages, and primaries in STAGE messages. Once the payload has
arrived, the request is validated and handled as usual, without a copy.
"""

from __future__ import annotations

from collections.abc import Callable

from p2pkv.protocol import wire
from p2pkv.server.requests.handlers import Handlers
from p2pkv.server.requests.sessions import Allocation
from p2pkv.store.objects import Object
from p2pkv.store.store import Store


class IncomingPiece:
    """Holds a reference to the value, so that its memory is not reused while bytes arrive."""

    def __init__(
        self, store: Store, item: Object, view: memoryview, allocation: Allocation | None
    ) -> None:
        self._store, self._item, self.view, self._allocation = store, item, view, allocation

    def end(self) -> None:
        """Releases the value. The connection must have stopped writing to ``view``."""
        if self._allocation is not None:
            self._allocation.drop_writer = None
        self._store.release_batch([self._item])


def begin_piece(
    handlers: Handlers, id: bytes, body: wire.Body, size: int, drop: Callable[[], None]
) -> IncomingPiece | None:
    """Prepares to receive the payload of session ``id``'s request directly into the arena.

    Returns None if that is not possible, and the caller must use a temporary buffer. ``drop``
    closes the connection, and is called if the allocation is removed during the transfer.
    """
    store, allocation, item, start = handlers.journal.store, None, None, 0
    if (session := handlers.sessions.get(id)) is None:
        return None
    if isinstance(body, wire.Stage):
        item, start = handlers.journal.oversized.continued_by(body, session.member), body.start
    elif isinstance(body, wire.Write):
        allocation = session.allocations.get(body.id)
        if allocation is not None and allocation.drop_writer is None:
            item, start = allocation.item, body.offset
    if item is None or start + size > item.size or store.acquire_batch([item])[0] is None:
        return None
    if allocation is not None:
        allocation.drop_writer = drop
    at = item.offset + start
    return IncomingPiece(store, item, store.arena.view[at : at + size], allocation)
