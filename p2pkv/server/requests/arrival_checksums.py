"""Verifies the checksums of incoming values before they are stored.

This is off by default. It needs the node's setting ``checksums`` to be ``always`` or ``remote``,
and covers only values that arrive with a checksum. After a mismatch, a client resends its put once,
a snapshot restarts, and a backup continues without the key.

This module verifies the values that arrive in WRITE messages. That runs on the event loop, and
takes about 40 ms per GiB. Native code verifies the values of PUT requests, and those that clients
write directly into the node's memory. With ``remote``, it skips clients' writes through shared
memory.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.errors import ProtocolError
from p2pkv.protocol.wire import Checksums, Status
from p2pkv.store.objects import Object
from p2pkv.store.store import Store


class Arrivals:
    """Checks arriving values, and counts the corrupt ones.

    ``policy`` selects the values whose checksums are verified: none, values received in messages,
    or also values that clients wrote directly into the arena.
    """

    def __init__(self, store: Store, policy: Checksums) -> None:
        self.policy = policy
        self.corrupt_total = 0
        """The number of values that arrived with a wrong checksum."""
        self._store = store

    def corrupt_among(self, made: Sequence[Object | Status | None]) -> set[Object | Status | None]:
        """Aborts and returns the objects whose bytes do not match their checksums.

        Nothing is compared if the policy is NONE.
        """
        if self.policy < Checksums.SENT:
            return set()
        corrupt = self._store.corrupt_among([item for item in made if isinstance(item, Object)])
        self._store.abort_batch(corrupt)
        self.corrupt_total += len(corrupt)
        return set(corrupt)


def check_sums(sums: Sequence[int], keys: int) -> None:
    """Raises ProtocolError unless there is one checksum for each key, or none at all."""
    if len(sums) not in (0, keys):
        raise ProtocolError(f"{len(sums)} checksums for {keys} keys")


def note_sums(items: Sequence[Object | Status], sums: Sequence[int]) -> None:
    """Attaches to each allocated object the checksum that came with its value."""
    if not sums:
        return
    for item, checksum in zip(items, sums, strict=True):
        if isinstance(item, Object):
            item.checksum = checksum
