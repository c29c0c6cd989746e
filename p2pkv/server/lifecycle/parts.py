"""Defines the interface between ``node.py``, which assembles a node, and startup and shutdown."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.cluster.membership.failure_detector import FailureDetector
from p2pkv.cluster.membership.fencing import Fencing
from p2pkv.cluster.membership.timer_coalescing import TimerCoalescer
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.records import Meta, Versioned, View
from p2pkv.cluster.planning.displacement import Responses
from p2pkv.cluster.planning.elected_planner import ElectedPlanner
from p2pkv.protocol import wire
from p2pkv.server.lifecycle.draining import LeftBehind
from p2pkv.server.lifecycle.etcd_switchover import EtcdSwitchover
from p2pkv.server.lifecycle.starting import FoundCluster
from p2pkv.server.lifecycle.warm_restart import WarmRestart
from p2pkv.server.replicas.copier import Copier
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.server.requests.handlers import Handlers
from p2pkv.server.requests.listeners import Listeners
from p2pkv.server.requests.one_sided import Fabric
from p2pkv.server.requests.sessions import Sessions
from p2pkv.store.store import Store
from p2pkv.transport.cluster_key import KeyFile
from p2pkv.types import BucketId, Member


class Resources(NamedTuple):
    """Resources that the lifecycle opens before the node's components, and closes after them."""

    authority: Authority
    meta: Meta
    member: Member
    warm_restart: WarmRestart
    fabric: Fabric | None
    store: Store
    listeners: Listeners
    stopping: asyncio.Event
    """A component sets this event to stop the node."""
    renewed: asyncio.Event
    """This event is set when the node's records may have to be written to etcd again."""
    following: EtcdSwitchover | None
    """Handles etcd take-overs. None unless ``p2pkv init`` created the cluster's etcd."""
    buckets_at_start: Mapping[BucketId, Versioned]
    """The bucket records from before this process registered."""


class NodeParts(NamedTuple):
    """The node's components that a drain, restart or shutdown needs."""

    cluster_view: ClusterView
    replicas: Replicas
    sessions: Sessions
    handlers: Handlers
    driver: AsyncDriver
    liveness: FailureDetector
    fencing: Fencing
    timer_coalescer: TimerCoalescer
    left_behind: LeftBehind
    copier: Copier
    planner: ElectedPlanner
    stats: Callable[[], wire.NodeStats]
    poll: Callable[[list[str]], Awaitable[Responses]]
    """Queries the nodes at these endpoints for their current metrics."""
    start: Callable[[], list[Coroutine[Any, Any, None]]]
    """Starts accepting requests, and returns the node's background tasks as coroutines."""
    close: Callable[[], Awaitable[None]]


class Assembler(NamedTuple):
    """The callbacks that build a node, in the order in which the lifecycle calls them."""

    bind_http: Callable[[], AbstractContextManager[object]]
    listen: Callable[[KeyFile, FoundCluster], Listeners]
    compose: Callable[[Resources, View], NodeParts]
