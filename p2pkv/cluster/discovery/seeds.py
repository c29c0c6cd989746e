"""Resolves seeds, the node addresses through which a client finds the cluster without etcd.

Each discovery resolves a host name again, to all its addresses.
"""

from __future__ import annotations

import asyncio
import os
import socket
import threading
from collections.abc import Sequence
from concurrent.futures import Future, wait
from urllib.parse import urlsplit

from p2pkv.config.config_syntax import is_host_name
from p2pkv.protocol.requests import Found, Nowhere

RESOLVING_FRACTION = 0.5
"""The fraction of the discovery timeout for DNS resolution. The rest is for querying the nodes."""

Lookup = Future[Found]

_lookups: dict[tuple[int, str], Lookup] = {}
"""The DNS lookups whose result has not been consumed, by process id and seed. A lookup cannot be
cancelled, so discoveries share it, and an unresponsive name server blocks only one thread per name.
"""


def resolve_blocking(seeds: Sequence[str], timeout_s: float) -> Found:
    """Returns the endpoints of the seeds, or why there is none."""
    lookups = {seed: _look_up(seed) for seed in seeds}
    wait(lookups.values(), timeout_s * RESOLVING_FRACTION)
    return _take(lookups)


async def resolve(seeds: Sequence[str], timeout_s: float) -> Found:
    """Does what ``resolve_blocking`` does, without blocking the event loop."""
    lookups = {seed: _look_up(seed) for seed in seeds}
    if pending := [asyncio.wrap_future(one) for one in lookups.values() if not one.done()]:
        await asyncio.wait(pending, timeout=timeout_s * RESOLVING_FRACTION)
    return _take(lookups)


def _look_up(seed: str) -> Lookup:
    parts = urlsplit(seed)
    host, port = parts.hostname or "", parts.port or 0
    lookup: Lookup = Future()
    if not is_host_name(host):
        lookup.set_result([f"tcp://{parts.netloc}"])
        return lookup
    if (in_flight := _lookups.get((os.getpid(), seed))) is not None:
        return in_flight
    threading.Thread(
        target=lambda: lookup.set_result(_endpoints(host, port)), name="p2pkv-resolve", daemon=True
    ).start()
    return _lookups.setdefault((os.getpid(), seed), lookup)


def _endpoints(host: str, port: int) -> Found:
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, ValueError) as e:
        why = getattr(e, "strerror", None) or e
        return Nowhere(f"the name {host!r} cannot be resolved ({why}): correct seeds, or the DNS")
    addresses = [str(place[0]) for *_, place in found]
    return [f"tcp://[{a}]:{port}" if ":" in a else f"tcp://{a}:{port}" for a in addresses]


def _take(lookups: dict[str, Lookup]) -> Found:
    endpoints: list[str] = []
    failures: list[Nowhere] = []
    for seed, lookup in lookups.items():
        if not lookup.done():
            failures.append(Nowhere(f"the name in {seed} was not resolved in time", passing=True))
            continue
        _lookups.pop((os.getpid(), seed), None)
        if isinstance(found := lookup.result(), Nowhere):
            failures.append(found)
        else:
            endpoints += found
    if endpoints:
        return list(dict.fromkeys(endpoints))
    return Nowhere("; ".join(one.why for one in failures), any(one.passing for one in failures))
