"""Valid calls that exceed the limits of a connection or a session, ``times`` times over.

As a program, it runs them with whichever release of p2pkv is on the path (``tests/upgrade``).
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
from every_way import LARGE, LIMITS, MEDIUM, MIB, WAYS, Caller, Way
from support import configured
from untimed import FOREVER_S

from p2pkv import AsyncClient, ClientConfig, __version__
from p2pkv.config import build
from p2pkv.protocol.requests import VIEWS_MAX
from p2pkv.server.requests.sessions import ALLOCS_MAX, TOKENS_MAX
from p2pkv.testing.waiting import wait_for

UCX_OVER_LOOPBACK = {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "lo"}
NODE = {"limits": LIMITS, "bucket_count": 16, "prefault": True}
ROOMY = NODE | {"memory_limit_bytes": 512 * MIB, "metadata_limit_bytes": 256 * MIB}
SMALL_MEMORY = 16 * MIB
CRAMPED = NODE | {"memory_limit_bytes": SMALL_MEMORY}
"""The checks in ``EVICTING`` need this node, and the others need the roomy one."""

DEFAULTS = ClientConfig().limits
VALUE_BYTES = 100


def name_of(way: Way) -> str:
    """Ways that differ only in the size of their value have the same name."""
    mode = "index" if way.index else "coalesced" if way.coalesced else "native"
    return f"{way.client}-{way.path}-{mode if way.native else 'python'}"


NAMED_WAYS = {name_of(way): way for way in reversed(WAYS)}


def client_options(way: Way) -> dict[str, Any]:
    path = "auto" if way.path == "shm" else way.path
    return {"path": path, "limits": LIMITS, "timeout_s": FOREVER_S}


def run(check: Any, way: Way, kv: Any, times: int) -> None:
    """Runs a check on an empty node, and asserts that it took the way's transport."""
    caller = Caller(way, kv, "first")
    wait_for(lambda: kv.put("first", b"") and caller.path == way.path, f"{way} connects")
    kv.delete_range("")
    check(kv, times)
    assert kv.put("first", b"") == 1
    assert caller.path == way.path


def together(kv: Any, name: str, calls: Sequence[tuple[Any, ...]], **options: Any) -> list[Any]:
    """Makes the calls concurrently: as tasks, or on more threads than a client has connections."""
    client = getattr(kv, "_client", kv)
    call = getattr(client, name)
    if not isinstance(client, AsyncClient):
        with ThreadPoolExecutor(2 * client._ops.config.connections_max) as threads:
            return list(threads.map(lambda arguments: call(*arguments, **options), calls))

    async def gathered() -> list[Any]:
        return await asyncio.gather(*[call(*arguments, **options) for arguments in calls])

    return kv._loop.run(gathered(), FOREVER_S)


def items_of(count: int) -> dict[bytes, bytes]:
    return {b"%d" % n: b"%*d" % (VALUE_BYTES, n) for n in range(count)}


def _beyond_allocations(times: int) -> int:
    """One message may use the connection's reservation, which is no allocation."""
    return times * ALLOCS_MAX + DEFAULTS.batch_keys_max


def one_batch(kv: Any, times: int) -> None:
    items = items_of(_beyond_allocations(times))
    keys = list(items)
    assert set(kv.batch_put(items)) == {1}
    assert kv.batch_get(keys) == list(items.values())
    assert kv.match_prefix(keys) == len(keys)
    assert all(kv.batch_delete(keys))
    assert not any(kv.batch_exists(keys))


def concurrent_batches(kv: Any, times: int) -> None:
    items = list(items_of(_beyond_allocations(times)).items())
    batches = [dict(items[at : at + 2000]) for at in range(0, len(items), 2000)]
    keys = [(list(batch),) for batch in batches]
    assert all(map(all, together(kv, "batch_put", [(batch,) for batch in batches])))
    assert together(kv, "batch_get", keys) == [list(batch.values()) for batch in batches]
    assert all(map(all, together(kv, "batch_delete", keys)))
    assert not list(kv.scan_keys())


def tensors(kv: Any, times: int) -> None:
    rows = np.arange(_beyond_allocations(times) * 16, dtype="i4").reshape(-1, 16)
    keys = [b"%d" % n for n in range(len(rows))]
    assert set(kv.batch_put_tensor(zip(keys, rows, strict=True))) == {1}
    assert np.array_equal(kv.batch_get_tensor(keys), rows)
    kv.batch_get_tensor(keys, outs=(outs := np.zeros_like(rows)))
    assert np.array_equal(outs, rows)


def concurrent_calls(kv: Any, times: int) -> None:
    """A node keeps the responses to twice as many writes as a session may have in flight."""
    items = items_of(times * 2 * DEFAULTS.inflight_max + 1)
    keys = [(key,) for key in items]
    assert set(together(kv, "put", list(items.items()))) == {1}
    assert together(kv, "get", keys) == list(items.values())
    together(kv, "expire", [(key, FOREVER_S) for key in items])
    assert all(together(kv, "delete", keys))


def views(kv: Any, times: int) -> None:
    items = items_of(times * VIEWS_MAX + 2000)
    keys = list(items)
    kv.batch_put(items)
    held = kv.batch_get(keys, zero_copy=True)
    held += kv.batch_get([*keys, b"missing"], zero_copy=True)
    held.append(kv.get(keys[0], zero_copy=True))
    assert held == [*items.values(), *items.values(), None, items[keys[0]]]
    assert all(view.readonly for view in held if view is not None)


def pins(kv: Any, times: int) -> None:
    items = items_of(times * DEFAULTS.batch_keys_max + 1)
    kv.batch_put(items)
    assert all(kv.pin(items))
    assert all(kv.unpin(items))


def large_gets(kv: Any, times: int) -> None:
    """Over a socket, each get of a value that exceeds a message holds a read token."""
    value, target = np.random.default_rng(0).bytes(LARGE), bytearray(LARGE)
    kv.put("large", value)
    assert set(together(kv, "get_into", [("large", target)] * (times * TOKENS_MAX + 99))) == {LARGE}
    assert target == value


def batch_beyond_memory(kv: Any, times: int) -> None:
    """A node cannot evict a value before its commit."""
    value = bytes(MEDIUM)
    keys = [b"%d" % n for n in range((times + 1) * SMALL_MEMORY // MEDIUM)]
    assert set(kv.batch_put(dict.fromkeys(keys, value))) == {1}
    assert set(kv.batch_get(keys)) == {None, value}


def large_puts_beyond_memory(kv: Any, times: int) -> None:
    value = bytes(LARGE)
    keys = [b"%d" % n for n in range((times + 1) * SMALL_MEMORY // LARGE)]
    assert set(together(kv, "put", [(key, value) for key in keys])) == {1}
    assert set(kv.batch_get(keys)) == {None, value}


EVICTING = [batch_beyond_memory, large_puts_beyond_memory]

if __name__ == "__main__":
    endpoint, cluster, name, *checks = sys.argv[1:]
    way, where = NAMED_WAYS[name], {"etcd": {"endpoints": [endpoint]}, "cluster": cluster}
    with configured(way.client, build(ClientConfig, where | client_options(way))) as client:
        for each in checks:
            run(globals()[each], way, client, 1)
    print(__version__)
