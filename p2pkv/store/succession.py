"""Prepares a replica's disk for a handover, so that the bucket survives a crash right after it.

Once etcd names the successor as primary, the former primary drops the bucket. If the successor
crashes before it has learned of that, its disk has the only copy, and its next process must be able
to trust it. So the primary proposes the handover only after two requests (``Handover``):

1. While the primary still serves, the successor makes its blocks durable, and then stores the
   record that would promote it in the bucket's note (``recovery.Succession``).
2. Once the primary has paused, the successor commits the whole log. It responds when a primary
   could acknowledge those writes, which is at once unless one of them needs a sync.

Between the two, and after an abandoned handover, the disk may have values that an acknowledged
write has replaced. That is safe as long as etcd does not have the record. Only two proposals can
write it: a handover, which follows step 2, and the replica's own promotion, which follows
``withdraw``.

No call waits for the disk. The primary repeats its request until it has a response
(``cluster/membership/preparation.py``). A drive that hangs turns the disk off, which ends both
steps.
"""

from __future__ import annotations

from p2pkv.protocol.replica_messages import SyncSession
from p2pkv.store.recovery import Succession
from p2pkv.store.tier import Tier


class Successor:
    """The state of one bucket's preparation. Without a disk, the replica is always prepared."""

    def __init__(self, tier: Tier | None, bucket: int) -> None:
        self._tier = tier
        self._bucket = bucket
        self._session: SyncSession | None = None
        """The replication session of the last request. A new snapshot clears the note."""
        self._blocks_end: int | None = None
        """The disk's position before which blocks must be durable, or None once they are."""
        self._sync = 0

    def prepare(self, session: SyncSession, succession: Succession, is_final: bool) -> bool:
        """Advances the first step, or both if ``is_final``. Returns True if they are done."""
        if self._tier is None:
            return True
        disk = self._tier.disk
        if session != self._session:
            self._session, self._blocks_end = session, disk.end
        if self._blocks_end is not None:
            if not disk.persist(self._blocks_end):
                return False
            self._tier.recovery.expect_succession(self._bucket, succession)
        if is_final or self._blocks_end is not None:
            self._blocks_end, self._sync = None, disk.begin_sync(self._bucket)
        return disk.is_synced(self._sync)

    def withdraw(self, epoch: int) -> bool:
        """Undoes a preparation to succeed the primary of ``epoch``. True once that is durable."""
        if self._tier is None:
            return True
        if self._session is not None:
            self._sync = 0
            if self._session.epoch == epoch and self._blocks_end is None:
                self._tier.recovery.forget_succession(self._bucket)
                self._sync = self._tier.disk.begin_sync(self._bucket)
            self._session = None
        return self._tier.disk.is_synced(self._sync)
