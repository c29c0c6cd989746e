"""Finds a client's first node, through seed addresses or etcd, or explains why none was found.

Where gRPC is unsafe, as after a fork or under gevent, a helper process queries etcd. Since that is
slow to start, clients there first try the nodes that are already known.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import re
import threading
import time
from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import suppress
from importlib import import_module

import msgspec

from p2pkv.clock import SECOND_NS, monotonic, seconds
from p2pkv.cluster.discovery import seeds
from p2pkv.config import BY_DEFAULT, RUNS_HERE, ClientConfig, EtcdConfig, config_sources
from p2pkv.errors import AuthorityUnavailable, ConfigError, P2PKVError
from p2pkv.host import descriptors, grpc_use, local_state
from p2pkv.host.helper_process import HelperProcess
from p2pkv.host.interrupts import raise_if_interrupt
from p2pkv.protocol.requests import Found, Nowhere

LOOP_DESCRIPTORS = 3
NAMES_MAX = 10
"""The most cluster names that a message lists."""
ETCD_FRACTION = 0.9
"""The fraction of the discovery timeout that the etcd client gets. It times out first, because its
error names the cause."""
HELPER_POLL_S = 0.01
HELPER_TIMEOUT_MIN_S, HELPER_TIMEOUT_MAX_S = 1.0, 30.0
"""The bounds of the helper's timeout. Its result may serve a later call than the one that asked."""
HELPER_NODES_MAX = 1024
"""The helper returns at most this many endpoints, so that they fit into one message."""

_START = "start one with `p2pkv node`"
_SLOW = re.compile(r"deadline|leader|timed out|too many requests|no time|last: none", re.IGNORECASE)
"""Matches transient etcd errors, after which a retry may succeed."""

_known: dict[tuple[tuple[str, ...], str], list[str]] = {}
"""The last discovered node endpoints, keyed by etcd endpoints and cluster name."""
_helpers: dict[tuple[int, bytes], HelperProcess] = {}
"""The helpers, by their parent's process id and the encoded etcd settings and cluster name."""


def know(etcd: EtcdConfig, cluster: str, endpoints: list[str]) -> None:
    """Remembers the control endpoints of a cluster's nodes."""
    _known[etcd.endpoints, cluster] = endpoints


def known_nodes(config: ClientConfig, ring_endpoints: Iterable[str]) -> list[str]:
    """Returns the endpoints that a new client tries before etcd, if it would need the helper.

    ``ring_endpoints`` come from the client's last ring in the parent process.
    """
    if config.etcd is None or grpc_use.is_safe():
        return []
    etcd, _ = _etcd_now(config, config.etcd)
    return sorted({*ring_endpoints, *_known.get((etcd.endpoints, config.cluster), ())})


async def find(config: ClientConfig, deadline_ns: int) -> Found:
    """Returns the control endpoints of nodes, or why none are known.

    Raises ConfigError if etcd rejects this client.
    """
    if config.etcd is None:
        return await seeds.resolve(config.seeds, seconds_until(deadline_ns))
    etcd, origin = _etcd_now(config, config.etcd)
    if grpc_use.is_safe():
        return await _find_in_etcd(etcd, origin, config.cluster, deadline_ns)
    while True:
        if (found := _poll_helper(etcd, origin, config.cluster, deadline_ns)) is not None:
            return found
        await asyncio.sleep(HELPER_POLL_S)


async def _find_in_etcd(etcd: EtcdConfig, origin: str, cluster: str, deadline_ns: int) -> Found:
    try:
        return await _query_etcd(etcd, origin, cluster, deadline_ns)
    except AuthorityUnavailable as e:
        return Nowhere(f"{e}{whence(cluster, origin)}", passing=_SLOW.search(str(e)) is not None)
    except TimeoutError:
        return _timed_out(etcd, origin)
    except ConfigError as e:
        raise ConfigError(f"{e}{whence(cluster, origin)}", e.field) from None


def _poll_helper(etcd: EtcdConfig, origin: str, cluster: str, deadline_ns: int) -> Found | None:
    """Runs ``_find_in_etcd`` in the helper. Returns None while the caller should keep polling."""
    key = os.getpid(), msgspec.msgpack.encode((etcd, cluster))
    helper = _helpers.setdefault(key, HelperProcess(_find_for_parent))
    timeout_s = min(max(seconds_until(deadline_ns), HELPER_TIMEOUT_MIN_S), HELPER_TIMEOUT_MAX_S)
    try:
        response = helper.poll(pickle.dumps((etcd, origin, cluster, timeout_s)))
    except OSError as e:
        raise_if_interrupt(e)
        return Nowhere(
            f"the subprocess that queries {_name(etcd, origin)} after a fork or under gevent "
            f"failed ({e}): give the client seeds"
        )
    if response is None:
        return None if monotonic() < deadline_ns else _timed_out(etcd, origin)
    found: Found | P2PKVError = pickle.loads(response)
    if isinstance(found, P2PKVError):
        raise found
    if isinstance(found, list):
        know(etcd, cluster, found)
    return found


def _find_for_parent(request: bytes) -> bytes:
    import_module("p2pkv.cluster.metadata.authority")  # Loading gRPC must not use up the timeout.
    etcd, origin, cluster, timeout_s = pickle.loads(request)
    try:
        found = asyncio.run(_find_in_etcd(etcd, origin, cluster, monotonic() + seconds(timeout_s)))
    except P2PKVError as e:
        return pickle.dumps(e)
    return pickle.dumps(found[:HELPER_NODES_MAX] if isinstance(found, list) else found)


def find_blocking(config: ClientConfig, deadline_ns: int) -> Found:
    """Does what ``find`` does, but blocks. It may be called from inside another event loop."""
    if config.etcd is None:
        return seeds.resolve_blocking(config.seeds, seconds_until(deadline_ns))
    if not grpc_use.is_safe():
        etcd, origin = _etcd_now(config, config.etcd)
        while (result := _poll_helper(etcd, origin, config.cluster, deadline_ns)) is None:
            time.sleep(HELPER_POLL_S)
        return result
    descriptors.require(LOOP_DESCRIPTORS + grpc_use.DESCRIPTORS, "a connection to etcd")
    found: Future[Found] = Future()

    def run() -> None:
        try:
            found.set_result(asyncio.run(find(config, deadline_ns)))
        except P2PKVError as e:
            found.set_exception(e)

    thread = threading.Thread(target=run, name="p2pkv-discovery", daemon=True)
    thread.start()
    thread.join(seconds_until(deadline_ns) + 1.0)
    return found.result() if found.done() else too_late(config)


def too_late(config: ClientConfig) -> Found:
    """Returns the result of a discovery that timed out."""
    if config.etcd is None:
        return seeds.resolve_blocking(config.seeds, 0)
    return _timed_out(*_etcd_now(config, config.etcd))


def _timed_out(etcd: EtcdConfig, origin: str) -> Nowhere:
    return Nowhere(f"{_name(etcd, origin)} did not respond in time", passing=True)


def seconds_until(deadline_ns: int) -> float:
    """Returns the seconds that are left for a search, but at least 0.01."""
    return max((deadline_ns - monotonic()) / SECOND_NS, 0.01)


def _etcd_now(config: ClientConfig, etcd: EtcdConfig) -> tuple[EtcdConfig, str]:
    """Returns the etcd to query, and where its address came from.

    The address of a local cluster is looked up on each call, because ``p2pkv up`` picks a new port
    each time, and may run after the client was created. A client that has already found its cluster
    at the default address keeps that address.
    """
    origin = config_sources.origins(config).get("etcd.endpoints", "")
    unsettled = origin == BY_DEFAULT and (etcd.endpoints, config.cluster) not in _known
    if origin == RUNS_HERE or unsettled:
        endpoints = local_state.endpoints(config.cluster, os.environ)
        if endpoints:
            return msgspec.structs.replace(etcd, endpoints=endpoints), RUNS_HERE
    return etcd, origin


async def _query_etcd(etcd: EtcdConfig, origin: str, cluster: str, deadline_ns: int) -> Found:
    from p2pkv.cluster.metadata import authority

    left_s = seconds_until(deadline_ns)
    each_once_s = etcd.attempt_timeout_s * (len(etcd.endpoints) + 1)
    total_s = min(etcd.total_timeout_s, each_once_s, left_s * ETCD_FRACTION)
    etcd = msgspec.structs.replace(etcd, total_timeout_s=total_s)
    async with asyncio.timeout(left_s):
        view = await authority.discover_nodes(etcd, cluster)
    found = [record.control[0] for record in view.nodes.values() if record.control]
    if found:
        know(etcd, cluster, found)
        return found
    if view.meta is not None:
        return Nowhere(f"cluster {cluster!r} has no node in {_name(etcd, origin)}: {_START}", True)
    names: list[str] = []
    with suppress(P2PKVError, TimeoutError):
        async with asyncio.timeout(seconds_until(deadline_ns)):
            names = await authority.clusters(etcd)
    return no_such_cluster(cluster, etcd, origin, names)


def no_such_cluster(cluster: str, etcd: EtcdConfig, origin: str, names: list[str]) -> Nowhere:
    """Explains that etcd, whose address is from ``origin``, has only the clusters ``names``."""
    missing = f"there is no cluster {cluster!r} in {_name(etcd, origin)}"
    if not names or cluster in names:
        return Nowhere(f"{missing}: its first node creates it, so {_START}", passing=True)
    return Nowhere(f"{missing}, which has {_listed(names)}: set cluster (P2PKV_CLUSTER)")


def require_address(config: ClientConfig) -> None:
    """Raises ConfigError if the cluster's address is only the built-in default."""
    if config_sources.origins(config).get("etcd.endpoints") == BY_DEFAULT:
        raise ConfigError(
            f"no address is configured for cluster {config.cluster!r}: pass etcd_endpoints or "
            "seeds, set P2PKV_ETCD__ENDPOINTS or P2PKV_CONFIG, or start a cluster with `p2pkv up`"
            + _others_here(config.cluster, BY_DEFAULT),
            "etcd.endpoints",
        )


def _name(etcd: EtcdConfig, origin: str) -> str:
    endpoints = config_sources.shown("etcd.endpoints", ", ".join(etcd.endpoints)).strip("'")
    return f"etcd at {endpoints}" + (f" (from {origin})" if origin else "")


def whence(cluster: str, origin: str) -> str:
    """Returns a suffix for an error about etcd, which says where its address came from."""
    return f"; etcd's address is from {origin}{_others_here(cluster, origin)}" if origin else ""


def _others_here(cluster: str, origin: str) -> str:
    here = local_state.clusters() if origin in (RUNS_HERE, BY_DEFAULT) else []
    if origin == BY_DEFAULT and cluster not in here and (why := local_state.failure(cluster)):
        return f"; the cluster of `p2pkv up` has stopped, since {why}"
    if not here or cluster in here:
        return ""
    return f"; `p2pkv up` runs {_listed(here)} here, not {cluster!r}: set cluster (P2PKV_CLUSTER)"


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return ", ".join(map(repr, names[:NAMES_MAX])) + more
