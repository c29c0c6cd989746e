"""A blocking client's read connections, by the buckets that their nodes answer for."""

from __future__ import annotations

from collections.abc import Mapping

from p2pkv import clock
from p2pkv._native.reads import Owners, ReadEnd, owners_of
from p2pkv.config import ClientConfig
from p2pkv.drivers.blocking_path import DataPath
from p2pkv.operations.routing import Router, Table
from p2pkv.protocol.requests import Lost, Peer

TIMEOUT_MIN_S = 0.001
"""So much time has what is left of a call at least: it says why there is no answer."""


class ReadRoutes:
    """Those of one channel.

    ``owners`` is made anew when a read by an operation shows that it misses a connection, or knows
    an old ring. Until then it is of less use, but not wrong: a node that no longer serves a bucket
    says so.
    """

    __slots__ = (
        "_any_copy",
        "_ends",
        "_paths",
        "_patience",
        "_router",
        "_table",
        "_timeout_s",
        "owners",
    )

    def __init__(
        self, config: ClientConfig, router: Router, paths: Mapping[Peer, DataPath]
    ) -> None:
        self.owners: Owners | None = None
        self._router = router
        self._paths = paths
        self._timeout_s = config.timeout_s
        self._any_copy = config.read == "any"
        self._patience = 0, 1
        self._table: Table | None = None
        self._ends: set[ReadEnd | None] = set()

    def learn(self, path: DataPath) -> None:
        """A read went over this path."""
        end, table = path.read_end, self._router.table
        if end is None or table is None or (end in self._ends and table is self._table):
            return
        paths = [self._paths.get(member) for member in table.members]
        ends = [path.read_end if path is not None else None for path in paths]
        timeout_ns = clock.seconds(self._timeout_s)
        patience_ns, part = table.patience(self._any_copy)
        if self._any_copy and table.backups:
            patience_ns = self._router.usual.overdue_ns(patience_ns)
        self._patience = patience_ns, part
        self.owners = owners_of(table.owners, ends, timeout_ns, patience_ns, part)
        self._table, self._ends = table, set(ends)

    def time_left(self, timeout: float | None) -> float | None:
        """For the rest of a call that ``owners`` did not answer whole."""
        if self.owners is None or self._table is None or not self.owners.take_late():
            return timeout
        patience_ns, part = self._patience
        whole = self._timeout_s if timeout is None else timeout
        waited, now = min(whole / part, patience_ns / clock.SECOND_NS), clock.monotonic()
        for peer, path in self._paths.items():
            if path.read_end is not None and path.read_end.torn:
                late = Lost("no answer", deadline=True)
                self._router.note(peer, late, now - clock.seconds(waited), now)
        return max(whole - waited, TIMEOUT_MIN_S)
