"""Keeps track of etcd's alarms, for a node's report.

An etcd that is over its quota rejects writes, but still serves reads and renews the nodes' etcd
leases. A node that has nothing to write would therefore notice nothing until a failover is
rejected.
"""

from __future__ import annotations

import asyncio

from p2pkv.cluster.metadata.authority import Authority
from p2pkv.errors import AuthorityUnavailable, ConfigError, InvalidArgument

ASK_EVERY_S = 3.0
REFUSED_PAUSE_S = 600.0
"""The back-off after etcd rejects an alarm query. Some etcd versions report alarms only to their
root user, and log each rejected request."""


class EtcdAlarms:
    """Polls etcd for its alarms, and keeps the names from the last response in ``raised``."""

    def __init__(self, authority: Authority) -> None:
        self._authority = authority
        self.raised: list[str] = []

    async def run(self) -> None:
        while True:
            await asyncio.sleep(ASK_EVERY_S)
            try:
                self.raised = await self._authority.alarms()
            except AuthorityUnavailable:
                self.raised = []
            except (ConfigError, InvalidArgument):
                self.raised = []
                await asyncio.sleep(REFUSED_PAUSE_S)
