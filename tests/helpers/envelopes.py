"""``kv_hints`` with the fields of the engines' classes, and a flood that shows what they pin."""

from __future__ import annotations

import secrets
from types import SimpleNamespace
from typing import Any

from clusters import Cluster

MEMORY_BYTES = 16 << 20
"""The memory of a node that ``flood`` can fill."""


def action(kind: str, version: Any = "1.0", **payload: Any) -> SimpleNamespace:
    return SimpleNamespace(
        action_id=secrets.token_hex(), action_type=kind, action_version=version, payload=payload
    )


def retain(lease: Any, ttl_s: Any = None) -> SimpleNamespace:
    return action("cpu.retain", lease_id=lease, ttl_s=ttl_s)


def release(lease: str) -> SimpleNamespace:
    return action("cpu.release", lease_id=lease)


def fetch(hashes: Any, **more: Any) -> SimpleNamespace:
    return action("kv.fetch", block_hashes=hashes, **more)


def envelope(*given: Any, **fields: Any) -> SimpleNamespace:
    usual = {"protocol_version": "0.1", "message_id": secrets.token_hex(), "actions": list(given)}
    return SimpleNamespace(**usual | fields)


def as_json(hints: SimpleNamespace) -> dict[str, Any]:
    return vars(hints) | {"actions": list(map(vars, hints.actions))}


def flood(cluster: Cluster, prefix: str = "kv:") -> set[bytes]:
    """Has the nodes evict all that they may. Returns the keys with the prefix that are left.

    The flood is read, or eviction would prefer it to values that were read once.
    """
    value = bytes(64 << 10)
    with cluster.client(timeout=60.0) as kv:
        for turn in range(6 * len(kv.stats()) * MEMORY_BYTES // (16 * len(value))):
            keys = [f"flood/{turn}/{i}" for i in range(16)]
            kv.batch_put(dict.fromkeys(keys, value))
            kv.prefetch(keys)
        kv.delete_range("flood/")
        return {key for key, _ in kv.scan_keys(prefix)}
