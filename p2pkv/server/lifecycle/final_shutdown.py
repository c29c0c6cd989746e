"""Performs a node's final shutdown steps, which complete even if etcd does not respond.

The steps close the node's components, try to deregister the node from etcd, and record which values
it may serve after a restart.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable

from p2pkv import clock
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.errors import P2PKVError
from p2pkv.host.thread_jobs import to_the_end
from p2pkv.server.lifecycle.exit_limits import EtcdBudget
from p2pkv.server.lifecycle.parts import NodeParts
from p2pkv.server.lifecycle.rollback_detection import RollbackDetector
from p2pkv.server.lifecycle.warm_restart import WarmRestart
from p2pkv.store.store import Store
from p2pkv.types import Member

log = logging.getLogger("p2pkv.node")


class FinalShutdown:
    """The shutdown steps, in order. The public attributes record how far the node got."""

    def __init__(
        self,
        authority: Authority,
        store: Store,
        warm_restart: WarmRestart,
        receipts: RollbackDetector,
        budget: EtcdBudget,
    ) -> None:
        self.member: Member | None = None
        self.parts: NodeParts | None = None
        self.in_order = False
        """True if the node has served, and was not stopped by an error."""
        self.keeps_memory = False
        self._authority = authority
        self._store = store
        self._warm_restart = warm_restart
        self._rollback_detector = receipts
        self._budget = budget

    async def close_parts(self) -> None:
        """Closes the node's components, and records the memory that clients may still access.

        It must run while the clients are still connected.
        """
        parts = self.parts
        assert parts is not None
        try:
            await parts.close()
            if self.keeps_memory:
                boot = parts.cluster_view.me.boot
                await to_the_end(self._warm_restart.freeze, self._store, boot)
        except BaseException:
            # The memory cannot be kept without a record of the regions that clients may still write
            # to.
            self.in_order = self.keeps_memory = False
            raise
        if not self._rollback_detector.are_allowed:
            return
        if self.keeps_memory or self._store.tier:
            await self._quietly(self._rollback_detector.take(parts.cluster_view.view))
        elif self._rollback_detector.last and not self._authority.superseded:
            await self._quietly(
                self._authority.disks.report_nothing_left(parts.cluster_view.me.node)
            )

    async def deregister(self) -> None:
        await self._quietly(self._authority.resign())
        await self._quietly(self._authority.deregister())

    async def leave_values(self) -> None:
        """Records which values the next process may serve. The store must no longer change."""
        store, warm_restart, parts = self._store, self._warm_restart, self.parts
        if parts is None:
            store.backlog.finish()
            # A start that has failed or was stopped leaves the memory for the next attempt.
            self.keeps_memory = warm_restart.adopted is not None
            if self.member:
                store.expect_inheritance(self.member.boot)
        elif self.in_order and (self.keeps_memory or store.tier):
            parts.replicas.bequeath(clock.monotonic())
            self._rollback_detector.taint_uncovered(parts.cluster_view.view)
        if self.keeps_memory:
            await to_the_end(warm_restart.list_values, store, self._rollback_detector.last)

    async def _quietly(self, call: Awaitable[None]) -> None:
        try:
            async with self._budget.timeout():
                await call
        except (P2PKVError, TimeoutError) as e:
            log.info("could not update etcd during shutdown: %s", str(e) or "the request timed out")
