"""The clients that an embedded node provides to its host program.

An embedded node runs inside another program's process. Its clients find the cluster through this
node, and take from it the settings that nodes and clients have in common. The node closes them when
it stops, so the program does not have to.

A forked or unpickled copy of such a client reaches the node like any other process, and has no
reference to it.
"""

from __future__ import annotations

import threading
from typing import TypeVar
from weakref import WeakValueDictionary

from p2pkv.calls.operations.routing import RoutingTable
from p2pkv.client import BaseClient
from p2pkv.config import ClientConfig, NodeConfig, build, may_use_rdma
from p2pkv.errors import ClosedClient
from p2pkv.host.per_process import PerProcess

C = TypeVar("C", bound=BaseClient)

STOPPED = "the node of this client has stopped"

INHERITED = {*NodeConfig.__struct_fields__} & {*ClientConfig.__struct_fields__} - {"etcd"}
"""A setting that nodes and clients both have applies to a node's own clients too. The exception is
etcd, since they fetch the ring from their node."""


class _WithoutRdma(ClientConfig, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Rules RDMA out. No value of ``path`` does that without giving up shared memory too."""

    @property
    def ucx(self) -> str:
        return "off"


def client_config_of(
    node: NodeConfig, endpoint: str, key_file: str, timeout_s: float
) -> ClientConfig:
    """Returns the configuration with which a node, or the program that embeds it, calls nodes."""
    fields = {name: getattr(node, name) for name in INHERITED}
    fields |= {"seeds": [endpoint], "key_file": key_file, "timeout_s": timeout_s}
    uses_rdma = node.ucx != "off" and may_use_rdma(node)
    return build(ClientConfig if uses_rdma else _WithoutRdma, fields)


class EmbeddedClients(PerProcess):
    """Keeps one client for each class and timeout. Thread-safe.

    Programs write ``node.client().get(key)``, which must not open new connections each time. So the
    client that was handed out last stays open. Others are closed when the program drops them.
    """

    _PER_PROCESS = ("_lock",)

    def __init__(self) -> None:
        self._clients = WeakValueDictionary[tuple[type, float], BaseClient]()
        self._last: BaseClient | None = None
        self._closed = False
        self._reopen()

    def _reopen(self) -> None:
        self._lock = threading.RLock()  # A finalizer may interrupt ``get``, and call it again.
        self._follow_forks()

    def get(self, kind: type[C], config: ClientConfig, table: RoutingTable | None) -> C:
        """Return the client for ``config``. A new client starts with ``table`` as its ring.

        Raises ClosedClient once the node has stopped.
        """
        with self._lock:
            client = self._clients.get((kind, config.timeout_s))
            if not isinstance(client, kind):
                client = self._clients[kind, config.timeout_s] = kind._embedded(config, table)
            self._last = client
        if self._closed:  # Checked last, because ``close`` may have missed a client this new.
            self.close()
            raise ClosedClient(STOPPED)
        return client

    def close(self) -> None:
        """Close all clients. Their calls in flight fail instead of retrying.

        It waits for no lock: a signal handler may stop the node while its thread holds one.
        """
        self._closed = True
        for reference in self._clients.valuerefs():
            if (client := reference()) is not None:
                client._abort(STOPPED)
        self._last = None
