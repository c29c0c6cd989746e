"""Checks that a node has the cluster's shared secret, and reloads its key file when it changes."""

from __future__ import annotations

import asyncio
import logging
from random import SystemRandom

from p2pkv import clock
from p2pkv.calls.drivers.blocking_driver import SocketDriver
from p2pkv.calls.operations.routing import Router
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.cluster.metadata.records import FORMAT_WITH_TENANTS, Meta, View
from p2pkv.config import ClientConfig, NodeConfig, build
from p2pkv.errors import ConfigError
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Operation, Reply, Request, RequestResult
from p2pkv.server.background import revocations
from p2pkv.server.requests.listeners import Listeners
from p2pkv.server.requests.sessions import Sessions
from p2pkv.transport import tls
from p2pkv.transport.cluster_key import KeyFile, ids

log = logging.getLogger("p2pkv.node")

RELOAD_S = 0.5
ASKED_MAX = 3


async def prepare(
    config: NodeConfig, file: KeyFile, authority: Authority, meta: Meta, view: View
) -> None:
    """Validates the cluster key, and reapplies tenant revocations that etcd has lost.

    It runs before the node modifies its kept memory or binds a port. Raises ConfigError if the node
    must not join with its key, or without one.
    """
    file.set_has_tenants(meta.format_version == FORMAT_WITH_TENANTS)
    await asyncio.to_thread(check_fit, config, view)
    if file.path:
        copies = await asyncio.to_thread(revocations.saved, config.cluster, meta.cluster_id)
        await revocations.write_back(authority, copies, view.tenants)


def check_fit(config: NodeConfig, view: View) -> None:
    """Raises ConfigError if members reject this node's key or user, or ``encrypt`` is incompatible.

    Such a node would be given buckets that nobody can reach. Members that do not respond within a
    second are ignored.
    """
    others = [r.control[0] for n, r in view.nodes.items() if r.control and n != config.node_id]
    if not others:
        return
    seeds = SystemRandom().sample(others, min(len(others), ASKED_MAX))
    fields = {"cluster": config.cluster, "etcd": config.etcd, "key_file": config.key_file}
    fields |= {"insecure": config.insecure}
    bodies = [
        r.body for r in _query_nodes(build(ClientConfig, fields), seeds, wire.Kind.STATS) if r
    ]
    if bodies and all(map(wire.is_about_key, bodies)):
        raise ConfigError(
            f"cannot join cluster {config.cluster!r}: {bodies[0].message}", "key_file"
        )
    for stats in (body for body in bodies if isinstance(body, wire.NodeStats)):
        theirs = stats.labels.get("encrypt", "false")
        if {theirs, tls.encryption_of(config).setting} == {"true", "false"}:
            why = f"has encrypt = {theirs}; first set encrypt = accept on all nodes"
            if lack := tls.lack_of(config):
                why = f"requires encryption, since {lack}"
            elif lack := stats.labels.get("tls_lack", ""):
                why = f"cannot encrypt, and reports: {lack}"
            raise ConfigError(
                f"encrypt = {config.encrypt}: cannot join cluster {config.cluster!r}, where "
                f"{stats.member} {why}",
                "encrypt",
            )


def tenant_versions(config: ClientConfig, endpoints: list[str]) -> dict[str, int]:
    """Returns the tenants record version that each node has applied, or -1 if unknown.

    Blocks for at most one second.
    """
    replies = _query_nodes(config, endpoints, wire.Kind.STATS)
    stats: list[dict[str, str]] = [
        r.body.labels if r and r.kind == wire.Kind.NODE_STATS else {} for r in replies
    ]
    return {e: int(s.get("tenants_version", -1)) for e, s in zip(endpoints, stats, strict=True)}


def _query_nodes(config: ClientConfig, endpoints: list[str], kind: wire.Kind) -> list[Reply | None]:
    def exchange() -> Operation[list[RequestResult]]:
        requests = [Request(endpoint, kind, wire.Empty()) for endpoint in endpoints]
        responses: list[RequestResult] = yield Exchange(
            requests, clock.monotonic() + clock.SECOND_NS
        )
        return responses

    driver = SocketDriver(config, Router())
    try:
        return [a if isinstance(a, Reply) else None for a in driver.run(exchange())]
    finally:
        driver.close()


async def follow(file: KeyFile, listeners: Listeners, sessions: Sessions) -> None:
    """Reloads the key file, and makes peers whose key was removed authenticate again."""
    while file.path:
        await asyncio.sleep(RELOAD_S)
        before = file.keys
        if file.reload() != before:
            log.info("%s has changed; accepted now: %s", file, ", ".join(ids(file.keys)))
            listeners.guard.set_tenants(listeners.guard.tenants)
            enforce(listeners, sessions)
        listeners.gossip.follow_keys()
        listeners.control_messages.follow_keys()


def enforce(listeners: Listeners, sessions: Sessions) -> None:
    """Applies a change of the accepted keys or of the tenants to the peers that are connected."""
    listeners.server.drop_retired()
    sessions.follow_guard()
    listeners.data.drop_retired()
