"""Thousands of messages that are right in form and senseless in content, on all ways into a node.

Beside them honest clients are at work, whose every call must succeed and be right. Afterwards both
nodes live, and nothing stays taken. ``P2PKV_MUTATED`` says how many messages there are.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import struct
from multiprocessing import get_context
from typing import Any, Self

import psutil
import zmq
from clusters import Cluster
from mutated import GOSSIP, Mutations
from seeds import new_seed
from support import Traffic, figure

from p2pkv.cluster.metadata.records import View
from p2pkv.errors import ProtocolError
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol import versions, wire
from p2pkv.protocol.wire import Kind
from p2pkv.testing.waiting import wait_for
from p2pkv.transport import stream
from p2pkv.transport.zeromq import new_client_id, new_session
from p2pkv.types import Member, NodeId

MESSAGES = int(os.environ.get("P2PKV_MUTATED", "1000"))
PER_SESSION = 200
MiB = 1 << 20


class Attacker:
    """Sends them to one node: by a session, its data connection, and what only nodes use."""

    def __init__(self, cluster: str, view: View, node: NodeId, seed: int) -> None:
        members = [Member(n, r.boot) for n, r in view.nodes.items()]
        assert view.meta is not None
        self.mutations = Mutations(seed, members, view.meta.bucket_count)
        self._random = self.mutations.random
        self._cluster = cluster
        self._token = view.meta.cluster_id.encode()
        self._record = view.nodes[node]
        self._context: zmq.Context[Any] = zmq.Context()
        self._control: zmq.Socket[bytes] | None = None
        self._data: socket.socket | None = None
        self._welcome: wire.Welcome | None = None
        self._session = b""
        self._posts = [
            (self._push(self._record.gossip[0]), [k for k in GOSSIP if k != b"r"]),
            (self._push(self._record.replication[0]), [b"r"]),
        ]

    def _push(self, endpoint: str) -> zmq.Socket[bytes]:
        made: zmq.Socket[bytes] = self._context.socket(zmq.PUSH)
        made.setsockopt(zmq.SNDTIMEO, 5000)
        made.connect(endpoint)
        return made

    def run(self, count: int) -> None:
        ways = [self._ask, self._ask, self._stream, self._stream, self._gossip]
        # What a message draws depends on the answers that have come. With a seed of its own, it
        # does not change all later ones.
        for i, seed in enumerate([self._random.getrandbits(64) for _ in range(count)]):
            self._random.seed(seed)
            if i % PER_SESSION == 0:
                self._begin()
            self._random.choice(ways)()
            self._listen()

    # -- sessions

    def _begin(self) -> None:
        self._end()
        self._session = new_session(new_client_id(b"C"))
        self._control = control = self._context.socket(zmq.DEALER)
        control.setsockopt(zmq.ROUTING_ID, self._session)
        control.setsockopt(zmq.SNDTIMEO, 5000)
        control.connect(self._record.control[0])
        member = self.mutations.stranger() if self._random.random() < 0.5 else None
        control.send(
            wire.encode(Kind.HELLO, 0, 0, wire.Hello(self._cluster, member), versions.HELLO_FLAGS)
        )
        assert control.poll(10_000), "a session is still begun"
        self._welcome = wire.decode(control.recv_multipart()[0], 1 << 25).body

    def _end(self) -> None:
        if self._data is not None:
            self._data.close()
            self._data = None
        if self._control is not None:
            self._control.send(wire.encode(Kind.BYE, 0, 0, wire.Empty()))
            self._control.close(1000)
            self._control = None

    # -- one message

    def _head(self) -> tuple[bytes, list[bytes]]:
        kind, body, payload = self.mutations.request()
        number = self._random.randrange(1, 1 << 20)
        return wire.PREFIX.pack(wire.VERSION, kind, 0, number, 0) + body, payload

    def _ask(self) -> None:
        head, payload = self._head()
        assert self._control is not None
        self._control.send_multipart([head, *payload])

    def _stream(self) -> None:
        head, payload = self._head()
        sizes = struct.pack("<IQ", len(head), sum(map(len, payload)))
        try:
            if self._data is None:
                assert self._welcome is not None
                self._data = socket.create_connection(stream.parse_endpoint(self._welcome.data[0]))
                self._data.settimeout(5)
                self._data.sendall(stream.preface(self._session, self._welcome.token))
            self._data.sendall(b"".join([sizes, head, *payload]))
        except OSError:  # closed, after nonsense
            self._data = None

    def _gossip(self) -> None:
        post, kinds = self._random.choice(self._posts)
        kind = self._random.choice(kinds)
        post.send_multipart([self._token, kind, self.mutations.gossip(kind)])

    # -- answers

    def _listen(self) -> None:
        """Read what came, and keep the ids that it names."""
        assert self._control is not None
        while self._control.poll(0):
            self._learn(self._control.recv_multipart()[0])
        if self._data is None or not select.select([self._data], [], [], 0)[0]:
            return
        with contextlib.suppress(OSError):
            data = self._data.recv(MiB)
            if not data:
                self._data.close()
                self._data = None
            elif len(data) > stream.SIZES.size:
                size, _ = stream.SIZES.unpack_from(data)
                self._learn(data[stream.SIZES.size : stream.SIZES.size + size])

    def _learn(self, head: bytes) -> None:
        with contextlib.suppress(ProtocolError):
            self.mutations.learn(wire.decode(head, 1 << 25).body)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._end()
        for post, _ in self._posts:
            post.close(1000)
        self._context.term()


def attack(cluster: str, view: View, seed: int, count: int) -> None:
    """In a process of its own, as the honest clients keep this one busy."""
    with Attacker(cluster, view, NodeId("n0"), seed) as attacker:
        attacker.run(count)


TAKEN = ("allocations", "memory_retiring_bytes", "values_staged")


def test_fuzzed_messages_cause_no_crash_leak_or_failed_client_call(etcd: EtcdCluster) -> None:
    seed = new_seed()
    times: dict[str, Any] = {"session_ttl_s": 3.0, "alloc_deadline_s": 1.0, "read_deadline_s": 1.0}
    with Cluster(2, etcd=etcd, replication_factor=2, rebuild_delay_s=0.5, **times) as cluster:
        with Traffic(cluster, seed, keys=60, copies=(2,)) as traffic:
            process = psutil.Process(cluster["n0"].pid)
            with get_context("spawn").Pool(1) as attackers:
                attackers.apply(attack, (cluster.name, cluster.view(), seed, MESSAGES // 4))
                before = process.memory_info().rss, process.num_fds()
                rest = MESSAGES - MESSAGES // 4
                attackers.apply(attack, (cluster.name, cluster.view(), seed + 1, rest))
            traffic.go_on(20)
        with cluster.client() as kv:
            for name in TAKEN:
                wait_for(lambda name=name: figure(kv, name) == 0, f"{name} is 0 again")  # type: ignore[misc]
            assert figure(kv, "buckets_lacking_copies") == 0
            assert figure(kv, "buckets_promoted_total") == 0
            wait_for(lambda: figure(kv, "members_seen") == 4, "each is known to live")
        wait_for(lambda: process.num_fds() <= before[1] + 8, "the connections are closed")
        assert process.memory_info().rss < before[0] + 64 * MiB
        for node in cluster:
            assert node.serves
            assert "Traceback" not in node.log(1 << 24), node.log(1 << 14)
        cluster["n1"].kill()  # room is kept for a peer as long as it is connected
        cluster["n1"].expire()
        with cluster.client() as kv:
            wait_for(lambda: figure(kv, "memory_rooms_bytes") == 0, "no room is kept")
