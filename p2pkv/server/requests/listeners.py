"""A node's listening sockets.

They are bound before the node registers, and served once all of the node's components exist.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from p2pkv import clock
from p2pkv.cluster.metadata.records import NodeRecord, NodeSizing
from p2pkv.config import NodeConfig, config_sources
from p2pkv.errors import ConfigError
from p2pkv.host import descriptors
from p2pkv.host.cores import usable_cores
from p2pkv.host.forks import leave_ports
from p2pkv.server.requests.data_connections import DataServer
from p2pkv.server.requests.frontend import Frontend
from p2pkv.server.requests.handlers import Handlers
from p2pkv.server.requests.sessions import Sessions
from p2pkv.transport import batched_readers, tls
from p2pkv.transport.accepting import shortage
from p2pkv.transport.datagrams import GossipSocket
from p2pkv.transport.guard import AccessGuard
from p2pkv.transport.shared_memory import host_id
from p2pkv.transport.zeromq import endpoint_of, new_context
from p2pkv.transport.zmtp import ServerSocket
from p2pkv.types import BootId, Member

SESSIONS_SHARE = 0.25
"""The number of sessions is capped at this fraction of the open-file limit."""
CONTROL_SHARE = 0.4
"""Control connections may take this fraction of the limit of open files."""
DATA_SHARE = 0.3
"""The fraction of the open-file limit for data connections. Local clients get a little extra."""
LIMIT_SHOWN_NS = clock.seconds(600)
"""A limit counts as reached for this long after it has caused a rejection."""

Heard = tuple[Mapping[bytes, Callable[[bytes], None]], Callable[[Member], object]]
"""The handler of each kind of message, and the callback for a peer whose connection broke."""


def thread_count(config: NodeConfig, cores: int) -> int:
    """Returns the number of threads for data connections. One core is left to the event loop."""
    return config.read_threads and max(config.read_threads, min(cores - 1, config.read_threads_max))


class Listeners:
    """The listeners for control and data connections, and two sockets for messages of nodes.

    ``gossip`` carries liveness messages, and ``control_messages`` the messages of replicas.

    The constructor binds them all on ``config.bind``, and raises ConfigError if it cannot.
    ``token`` distinguishes the messages of this cluster's nodes from those of others.
    """

    def __init__(
        self,
        config: NodeConfig,
        guard: AccessGuard,
        token: bytes,
        gossip: Heard,
        control_messages: Heard,
    ) -> None:
        self.guard = guard
        files = descriptors.limit()
        self.sessions_max = min(config.sessions_max, int(SESSIONS_SHARE * files))
        """``config.sessions_max``, reduced if necessary to fit the open-file limit."""
        self.context = new_context()
        stall_ns = clock.seconds(config.read_deadline_s)
        self.server = ServerSocket(
            config.limits,
            stall_ns=stall_ns,
            connections_max=min(4 * config.sessions_max, int(CONTROL_SHARE * files)),
            guard=guard,
        )
        # Batched reads can delay both a gossip probe and its response, so they are enabled only if
        # the probe timeout is much longer than that delay.
        may_batch = config.swim.resolved().probe_timeout_s >= 10 * batched_readers.PAUSE_S
        self.gossip = GossipSocket(
            self.context, config.limits, token, *gossip, guard=guard, may_batch=may_batch
        )
        self.control_messages = GossipSocket(
            self.context,
            config.limits,
            token,
            *control_messages,
            guard=guard,
            port_name="replication",
        )
        self.data = DataServer(
            thread_count(config, usable_cores()),
            stall_ns,
            min(2 * config.sessions_max, int(DATA_SHARE * files)),
            guard,
            tls.encryption_of(config),
        )
        self._config = config
        self._frontend: Frontend | None = None
        self.ports: set[int] = set()
        leave_ports(self)
        try:
            self._bind()
        except BaseException:
            self.close()
            raise

    def _bind(self) -> None:
        self.control_endpoint = self._listen(self.server.bind, "control_port")
        self.gossip_endpoint = self._listen(self.gossip.bind, "gossip_port")
        self.control_messages_endpoint = self._listen(
            self.control_messages.bind, "replication_port"
        )
        self.data_endpoint = self._listen(self.data.bind, "data_port")

    def _listen(self, bind: Callable[[str, int], int], field: str) -> str:
        """Binds the port in the setting ``field``, and returns its endpoint.

        An error names the settings that led to it.
        """
        try:
            return self._endpoint(bind(self._config.bind, getattr(self._config, field)))
        except ConfigError as e:
            port = config_sources.described(self._config, field)
            address = config_sources.described(self._config, "bind")
            raise ConfigError(f"{e}: correct {port} or {address}", field) from None

    def _endpoint(self, port: int) -> str:
        self.ports.add(port)
        return endpoint_of(self._config.advertised, port)

    def record(self) -> NodeRecord:
        """Returns this node's etcd record. Registration later fills in the boot number."""
        config = self._config
        sizing = NodeSizing(is_automatic=config.has_automatic_weight, disk_bytes=config.disk_limit)
        return NodeRecord(
            boot=BootId(0),
            control=(self.control_endpoint,),
            gossip=(self.gossip_endpoint,),
            data=(self.data_endpoint,),
            replication=(self.control_messages_endpoint,),
            weight=config.weight,
            host=config.host,
            kernel=str(host_id() or ""),
            zone=config.zone,
            capacity_bytes=config.memory_limit_bytes,
            sizing=sizing,
        )

    def start(self, frontend: Frontend, handlers: Handlers) -> None:
        """Starts to serve all sockets."""
        self._frontend = frontend
        self.server.knows = frontend.knows
        self.server.on_close = handlers.sessions.disconnected
        handlers.sessions.connected = lambda: self.server.names() | self.data.session_ids()
        self.server.start(frontend.on_message)
        self.data.start(handlers)
        self.gossip.start()
        self.control_messages.start()

    def limits_reached(self, sessions: Sessions, now: int) -> list[str]:
        """Returns the names of the limits that have recently caused a rejection."""
        refused = {
            "sessions": sessions.refused_ns,
            "control connections": self.server.refused_ns,
            "data connections": self.data.refused_ns,
            "open files": shortage.last_ns,
        }
        names = [name for name, at in refused.items() if at and now - at < LIMIT_SHOWN_NS]
        return ["open files"] if names and self.sessions_max < self._config.sessions_max else names

    def transfers(self) -> list[tuple[bytes, int]]:
        """Returns (session id, time of last progress) for each partly transferred message."""
        return self.server.transfers() + self.data.transfers()

    def close(self) -> None:
        """Closes all sockets, lingering briefly to flush gossip and control messages."""
        self.guard.close()
        self.data.close()
        if self._frontend:
            self._frontend.send_byes()
        self.server.close()
        self.gossip.close()
        self.control_messages.close()
        self.context.term()
