"""Checks that a node's key fits the cluster, and follows changes of its key file."""

from __future__ import annotations

import asyncio
import logging
from random import sample

from p2pkv import clock
from p2pkv.config import ClientConfig, NodeConfig, build
from p2pkv.drivers.blocking_driver import SocketDriver
from p2pkv.errors import ConfigError
from p2pkv.operations.routing import Router
from p2pkv.placement.records import View
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Answer, Exchange, Operation, Reply, Request
from p2pkv.server.listeners import Listeners
from p2pkv.server.sessions import Sessions
from p2pkv.transport.cluster_key import KeyFile, ids

log = logging.getLogger("p2pkv.node")

RELOAD_S = 0.5
ASKED_MAX = 3


def check_fit(config: NodeConfig, view: View) -> None:
    """Raises ConfigError if the members refuse this node's key. Blocks for a second at most.

    Such a node would be given buckets that nobody can reach. Members that do not answer are
    ignored.
    """
    others = [r.control[0] for n, r in view.nodes.items() if r.control and n != config.node_id]
    if not others:
        return
    seeds = sample(others, min(len(others), ASKED_MAX))
    fields = {"cluster": config.cluster, "etcd": config.etcd, "key_file": config.key_file}
    driver = SocketDriver(build(ClientConfig, fields), Router())
    try:
        bodies = [answer.body for answer in driver.run(_ping(seeds)) if isinstance(answer, Reply)]
    finally:
        driver.close()
    if bodies and all(map(wire.is_about_key, bodies)):
        raise ConfigError(
            f"cannot join cluster {config.cluster!r}: {bodies[0].message}", "key_file"
        )


def _ping(endpoints: list[str]) -> Operation[list[Answer]]:
    pings = [Request(endpoint, wire.Kind.PING, wire.Empty()) for endpoint in endpoints]
    answers: list[Answer] = yield Exchange(pings, clock.monotonic() + clock.SECOND_NS)
    return answers


async def follow(file: KeyFile, listeners: Listeners, sessions: Sessions) -> None:
    """Reloads the key file, and makes peers whose key was removed prove another one."""
    while file.path:
        await asyncio.sleep(RELOAD_S)
        before = file.keys
        if file.reload() != before:
            log.info("%s has changed; accepted now: %s", file, ", ".join(ids(file.keys)))
            listeners.server.drop_retired()
            sessions.suspend_retired(file.keys)
        listeners.gossip.follow_keys()
        listeners.control_messages.follow_keys()
