"""Gathers what etcd and the nodes report about a cluster, for the commands."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from typing import Self, TypeVar

import msgspec

from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.calls.operations.routing import Router
from p2pkv.cluster.discovery import seeds
from p2pkv.cluster.discovery.first_node import no_such_cluster, whence
from p2pkv.cluster.etcd.term_files import can_move, in_term, take_over_advice, term_of
from p2pkv.cluster.metadata.authority import EtcdAuthority, clusters, discover
from p2pkv.cluster.metadata.records import View
from p2pkv.cluster.planning import usage_survey
from p2pkv.cluster.planning.forecast import Reports
from p2pkv.commands.hosts import settings
from p2pkv.commands.hosts.installation import NODE_SETTINGS
from p2pkv.commands.output import MISS, USAGE, Failure
from p2pkv.config import (
    ClientConfig,
    NodeConfig,
    config_sources,
    host_files,
    is_from_host_file,
    load,
)
from p2pkv.errors import AuthorityUnavailable, ClusterMismatch, ConfigError, Unreachable
from p2pkv.host import local_state
from p2pkv.protocol import wire
from p2pkv.protocol.release_0_12 import lists_engines
from p2pkv.protocol.requests import Nowhere
from p2pkv.protocol.wire import Kind
from p2pkv.server.monitoring.observation import Observation, control_endpoints
from p2pkv.server.monitoring.polling import Poller, document
from p2pkv.server.monitoring.reports import EngineList, KeyTrace, NodeResponse
from p2pkv.transport.cluster_key import KeyFile
from p2pkv.transport.zeromq import endpoint_of
from p2pkv.types import NodeId

T = TypeVar("T")


def tenant_of(config: ClientConfig) -> str:
    """Returns the name of the tenant whose key file this is, or "" for any other file."""
    with suppress(ConfigError):  # Callers that need the key report any error in its file.
        if file := KeyFile(config.key_file).tenant:
            return file.tenant
    return ""


def require_cluster_key(config: ClientConfig) -> None:
    """Raises Failure if the key file is a tenant's."""
    if tenant := tenant_of(config):
        raise Failure(
            f"this command needs the cluster's key, but key_file belongs to tenant {tenant!r}",
            USAGE,
        )


def read_view(config: ClientConfig) -> View:
    """Reads the cluster's records from etcd.

    Raises AuthorityUnavailable if etcd does not respond, and Failure if the configuration names no
    etcd, the key is a tenant's or the cluster does not exist.
    """
    require_cluster_key(config)
    return asyncio.run(_read_view(config))


async def _read_view(config: ClientConfig) -> View:
    if is_from_host_file(config) and (file := host_files.client_file()):
        raise Failure(
            "this needs etcd, to which clients have no access: as the user who ran `p2pkv init` or "
            f"`p2pkv join`, first run `set -a; . {file.parent}/p2pkv.env`",
            USAGE,
        )
    if config.etcd is None:
        raise Failure("this needs etcd: pass --etcd-endpoints instead of --seeds", USAGE)
    origin = config_sources.origins(config).get("etcd.endpoints", "")
    try:
        view = await discover(config.etcd, config.cluster)
    except (AuthorityUnavailable, ConfigError) as e:
        advice = f"; {take_over_advice(config.etcd)}" if can_move(config.etcd) else ""
        raise type(e)(f"{e}{whence(config.cluster, origin)}{advice}") from None
    if view.meta is None:
        names = await clusters(config.etcd)
        raise Failure(no_such_cluster(config.cluster, config.etcd, origin, names).why, MISS)
    return view


def change(config: ClientConfig, how: Callable[[EtcdAuthority], Awaitable[T]]) -> T:
    """Runs ``how`` to write an operator's change to etcd. Call ``read_view`` first, which checks
    that the cluster exists."""

    async def run() -> T:
        assert config.etcd is not None
        async with EtcdAuthority(config.etcd, config.cluster) as authority:
            return await how(authority)

    return asyncio.run(run())


class ClusterObserver:
    """Takes repeated snapshots of a cluster.

    The first snapshot finds the nodes through etcd or the seeds. Later snapshots query the known
    nodes directly. The constructor raises Failure for a tenant's key.
    """

    def __init__(self, config: ClientConfig) -> None:
        require_cluster_key(config)
        self._config = config
        self._driver = AsyncDriver(config, Router())
        self._poller = Poller(self._driver, config.timeout_s)
        self._known: Sequence[str] = ()
        self._etcd_url = ""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *reason: object) -> None:
        self._poller.close()
        await self._driver.aclose()

    async def observe(self) -> Observation:
        """Returns the present state of the cluster.

        Raises the same errors as ``read_view``, except that an etcd outage raises
        AuthorityUnavailable only if no node's address is known. Also raises ClusterMismatch if no
        node accepts the key, and Unreachable if no seed can be resolved.
        """
        config = self._config
        seen = await self._by_nodes(self._known or await self._seeds())
        if config.etcd is not None and seen.view is None:
            seen = await self._by_etcd(config)
        elif _is_silent(seen) and (operator := _as_operator_of_host(config)):
            # No node responds, as after a power cut. Query etcd to see whether an etcd outage
            # prevents them from starting.
            seen = await self._by_etcd(operator, list(seen.answers))
        self._known = list(seen.answers) if seen.answering else ()
        for place, reply in seen.answers.items():
            if reply.wants_key and not seen.answering:
                raise ClusterMismatch(f"{place}: {reply.reason}")
        return seen

    async def _seeds(self) -> Sequence[str]:
        if not self._config.seeds:
            return ()
        found = await seeds.resolve(self._config.seeds, self._config.timeout_s)
        if isinstance(found, Nowhere):
            raise Unreachable(found.why)
        return found

    async def _by_etcd(self, config: ClientConfig, queried: Sequence[str] = ()) -> Observation:
        cluster, etcd = config.cluster, config.etcd
        assert etcd is not None
        self._etcd_url = in_term(etcd, term_of(etcd)).endpoints[0] if can_move(etcd) else ""
        try:
            view = await _read_view(config)
        except AuthorityUnavailable as e:
            known = {*local_state.noted_nodes(cluster, etcd.endpoints), *_node_here(cluster)}
            known.update(queried)
            if not known:
                raise AuthorityUnavailable(
                    f"{e}; use --seeds to query the nodes without etcd"
                ) from None
            return await self._by_nodes(sorted(known), str(e))
        places = list(control_endpoints(view).values())
        local_state.note_nodes(cluster, etcd.endpoints, places)
        return self._observation(view, await self.ask(places))

    async def _by_nodes(self, places: Sequence[str], etcd_error: str = "") -> Observation:
        """Takes a snapshot without etcd, using the metadata of the node that reached etcd last."""
        first = await self.ask(places)
        view, responses = await self._with_records(first)
        if _one_has_etcd(responses) and not _one_has_etcd(first):
            # The first nodes had stale metadata, but it listed a node that reaches etcd. Use that
            # node's metadata instead.
            view, responses = await self._with_records(responses)
        return self._observation(view, responses, etcd_error)

    async def _with_records(
        self, responses: dict[str, NodeResponse]
    ) -> tuple[View | None, dict[str, NodeResponse]]:
        """Fetches the freshest cluster metadata from the nodes in ``responses``.

        Returns it together with the responses of those nodes and of all nodes that it lists.
        """
        able = [place for place, reply in responses.items() if reply.report.events]
        view = None
        if able:
            best = min(able, key=lambda place: responses[place].metric("etcd_contact_age_s"))
            view = (await self._poller.inspect(best, records=True)).report.view
        if view is not None:
            own = [reply.label("endpoint") for reply in responses.values() if reply.stats]
            responses = await self.ask([*control_endpoints(view).values(), *own])
        return view, responses

    def _observation(
        self, view: View | None, responses: dict[str, NodeResponse], etcd_error: str = ""
    ) -> Observation:
        cluster, engines = self._config.cluster, dict(self._poller.engines)
        return Observation(
            cluster, view, responses, etcd_error, engines, time.time(), self._etcd_url
        )

    async def ask(self, endpoints: Sequence[str]) -> dict[str, NodeResponse]:
        return await self._poller.latest(endpoints)

    async def usage(self, view: View) -> dict[NodeId, wire.UsageReport]:
        timeout_s = min(self._config.timeout_s, usage_survey.SURVEY_S)
        return await usage_survey.survey(self._poller.ask, view, view.nodes, timeout_s)

    async def trace(self, seen: Observation, key: bytes) -> dict[str, KeyTrace]:
        """Queries every node for the key's history, because any node may once have held the key."""
        return await self._documents(seen, seen.answering, Kind.TRACE, wire.Trace(key), KeyTrace)

    async def engine_lists(self, query: wire.EngineQuery) -> dict[str, EngineList]:
        seen = await self.observe()
        nodes = [who for who, r in seen.answering.items() if r.stats and lists_engines(r.stats)]
        return await self._documents(seen, nodes, Kind.ENGINES, query, EngineList)

    async def _documents(
        self, seen: Observation, nodes: Collection[str], kind: Kind, body: wire.Body, form: type[T]
    ) -> dict[str, T]:
        queried = (self._poller.ask(seen.places[who], kind, body) for who in nodes)
        responses = zip(nodes, await asyncio.gather(*queried), strict=True)
        return {who: found for who, response in responses if (found := document(response, form))}


def _is_silent(seen: Observation) -> bool:
    return not any(reply.stats or reply.refuses for reply in seen.answers.values())


def _as_operator_of_host(config: ClientConfig) -> ClientConfig | None:
    """Returns a client configuration for the etcd that ``p2pkv init`` installed.

    Returns None unless ``config`` comes from this host's installation, and the user can read the
    node's settings and etcd's TLS key.
    """
    if is_from_host_file(config) and (file := host_files.client_file()):
        with suppress(OSError, Failure, ConfigError):
            variables = settings.read_variables(file.with_name(NODE_SETTINGS))
            node = load(NodeConfig, {"etcd.total_timeout_s": config.timeout_s}, environ=variables)
            if can_move(node.etcd) and os.access(node.etcd.key_file, os.R_OK):
                return settings.as_operator(node)
    return None


def _one_has_etcd(responses: dict[str, NodeResponse]) -> bool:
    return any(reply.stats and not reply.report.without_etcd for reply in responses.values())


def _node_here(cluster: str) -> list[str]:
    """Returns the endpoint of this host's node, if the environment or the file sets its port."""
    with suppress(ConfigError):
        node = load(NodeConfig, {})
        if node.cluster == cluster and node.control_port:
            return [endpoint_of(node.advertised, node.control_port)]
    return []


def observe(config: ClientConfig) -> Observation:
    """Observes the cluster once. ``ClusterObserver.observe`` says what it raises."""
    return asyncio.run(_once(config, ClusterObserver.observe))


def engine_lists(config: ClientConfig, query: wire.EngineQuery) -> dict[str, EngineList]:
    return asyncio.run(_once(config, lambda observer: observer.engine_lists(query)))


def ask_nodes(config: ClientConfig, endpoints: Sequence[str]) -> dict[str, NodeResponse]:
    return asyncio.run(_once(config, lambda observer: observer.ask(endpoints)))


def forecast(
    config: ClientConfig,
    view: View,
    node: NodeId,
    how: Callable[[View, NodeId, Reports], Awaitable[T]],
) -> T:
    """Calls a function of ``cluster/planning/forecast.py`` with the nodes' present usage."""

    async def run(observer: ClusterObserver) -> T:
        return await how(view, node, await observer.usage(view))

    return asyncio.run(_once(config, run))


async def _once(config: ClientConfig, how: Callable[[ClusterObserver], Awaitable[T]]) -> T:
    async with ClusterObserver(config) as observer:
        return await how(observer)


class RingPart(msgspec.Struct):
    """Counts the buckets that one node owns, is assigned, is receiving and is handing over."""

    owned: int = 0
    assigned: int = 0
    """The number of buckets for which the planner has chosen this node as primary."""
    arriving: int = 0
    leaving: int = 0


def ring_parts(view: View) -> dict[NodeId, RingPart]:
    """Returns each node's part of the ring, including nodes that are gone but still own buckets."""
    result = {node: RingPart() for node in sorted(view.nodes)}
    for versioned in view.buckets.values():
        record = versioned.record
        owner = result.setdefault(record.primary.node, RingPart())
        owner.owned += 1
        target = result.setdefault(record.assigned[0], RingPart()) if record.assigned else None
        if target is not None:
            target.assigned += 1
        if target is not None and target is not owner:
            owner.leaving += 1
            target.arriving += 1
    return result
