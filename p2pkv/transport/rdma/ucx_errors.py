"""How a UCX transfer fails, whether an event loop or a thread waits for it."""

from __future__ import annotations

from typing import Final

from p2pkv.errors import DeadlineExceeded, Unreachable

VERBS: Final = ("write", "read")


class PeerLost(Unreachable):
    """The peer died, cannot be reached, or its endpoint was closed under the batch."""

    def __init__(self, peer: str, message: str) -> None:
        super().__init__(f"peer {peer!r}: {message}")
        self.peer = peer


class TransferTimeout(DeadlineExceeded):
    """The batch was not done at its deadline; its endpoint was closed.

    ``memory_in_use``: UCX did not let go of the batch's memory in time either and may still access
    it. It stays registered, and must stay allocated, until the engine is closed.
    """

    def __init__(self, peer: str, message: str) -> None:
        super().__init__(f"peer {peer!r}: {message}")
        self.peer = peer
        self.memory_in_use = False
