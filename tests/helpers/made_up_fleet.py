"""Makes up the reports of a large fleet, and serves them on loopback by the control protocol."""

import hashlib
import threading
import time
from contextlib import contextmanager

import msgspec
import zmq

from p2pkv.cluster.metadata.records import BucketRecord, Meta, NodeRecord, Restart, Versioned, View
from p2pkv.protocol import wire
from p2pkv.protocol.wire import Kind
from p2pkv.server.monitoring.observation import Observation
from p2pkv.server.monitoring.overview import NODE_METRICS
from p2pkv.server.monitoring.reports import Event, NodeReport, NodeResponse
from p2pkv.transport.zeromq import new_context
from p2pkv.types import Member

BUCKETS = 4096
PROBED = 16
FIGURES = {f"a_metric_that_is_not_shown_{n}": 1.0 for n in range(250)}
FIGURES |= dict.fromkeys(NODE_METRICS, 0.0) | {"memory_limit_bytes": 2.0**38}
ABILITIES = wire.Abilities(
    key_bytes_max=1024,
    value_bytes_max=1 << 20,
    batch_keys_max=1024,
    message_bytes_max=1 << 26,
    inflight_max=64,
    host=1,
    protocol=2,
)


def name_of(number):
    return f"gpu-{hashlib.sha256(b'%d' % number).hexdigest()[:8]}.eu-west.compute.internal"


def fleet(count, away=0, how="silent", endpoints=None):
    """Returns an observation in which the last nodes are "silent", "dead" or "restarting"."""
    members = [Member(name_of(n), 1) for n in range(count)]
    endpoints = endpoints or [f"tcp://127.0.0.1:{n + 1}" for n in range(count)]
    present, absent = members[: count - away], members[count - away :]
    view = View(meta=Meta(bucket_count=BUCKETS, hash_scheme="h", cluster_id="f"))
    for bucket in range(BUCKETS):
        owner = members[bucket % count]
        place = {"primary": owner, "in_sync": (owner,), "assigned": (owner.node,)}
        view.buckets[bucket] = Versioned(BucketRecord(epoch=1, generation=1, **place), 1)
    opinions = [f"{m}=alive" for m in present] + [f"{m}=dead" for m in absent]
    events = [Event(1e9, "info", "node_joined", f"{m.node} joined", str(m)) for m in members[:30]]
    answers = {}
    for n, (member, endpoint) in enumerate(zip(members, endpoints, strict=True)):
        view.boots[member.node] = 1
        if n < len(present) or how == "silent":
            view.nodes[member.node] = NodeRecord(boot=1, control=(endpoint,))
            answers[endpoint] = NodeResponse(None, "no answer in time")
        elif how == "restarting":
            view.restarts[member.node] = Restart(boot=1, until=time.time() + 10 * (count - n))
        if n < len(present):
            labels = {"serving": "true", "version": "1", "host": member.node, "endpoint": endpoint}
            labels["members"] = ",".join(opinions[n + 1 :] + opinions[:n])
            probed = (present[(n + 1 + i) % len(present)] for i in range(PROBED))
            report = NodeReport(
                round_trips_s=dict.fromkeys(map(str, probed), 0.001),
                dead=absent if how == "dead" else [],
                events=events,
            )
            stats = wire.NodeStats(member, labels, dict(FIGURES))
            answers[endpoint] = NodeResponse(stats, report=report)
    return Observation("default", view, answers, time=time.time())


def _reply(seen, said, head):
    if head.kind == Kind.HELLO:
        return Kind.WELCOME, wire.Welcome(said.stats.member, 60_000, ABILITIES)
    if head.kind == Kind.STATS:
        return Kind.NODE_STATS, said.stats
    if head.kind == Kind.INSPECT:
        report = msgspec.structs.replace(said.report, view=seen.view if head.body.records else None)
        return Kind.DOCUMENT, wire.Document(msgspec.msgpack.encode(report))
    return Kind.PONG, wire.Empty()


@contextmanager
def served(count, away=0, how="silent"):
    """Yields the observation that the fleet's ports give, and a list of the requests' kinds."""
    context, poller, stop, asked = new_context(), zmq.Poller(), threading.Event(), []
    endpoints = {}
    for _ in range(count):
        socket = context.socket(zmq.ROUTER)
        socket.router_handover = 1
        socket.bind("tcp://127.0.0.1:*")
        endpoints[socket] = socket.last_endpoint.decode()
        poller.register(socket, zmq.POLLIN)
    seen = fleet(count, away, how, list(endpoints.values()))

    def serve():
        while not stop.is_set():
            for socket, _ in poller.poll(100):
                sender, frame = socket.recv_multipart()
                head, said = wire.decode(frame, 1 << 20), seen.answers[endpoints[socket]]
                asked.append(head.kind)
                if said.stats and head.kind != Kind.BYE:
                    kind, body = _reply(seen, said, head)
                    socket.send_multipart([sender, wire.encode(kind, head.request, 0, body)])

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield seen, asked
    finally:
        stop.set()
        thread.join()
        context.destroy(0)
