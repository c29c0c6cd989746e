"""Decides what to do with kept memory that has this node's names, but another cluster id.

The other cluster was either deleted and replaced by this one, or runs beside it with its own etcd,
like a second Helm release.

A starting node frees it only if the other cluster's etcd has this node's address or is unreachable.
It checks that at its first start in its cluster, or if the memory is older than both an hour and
``restart_timeout_s``. At that first start, it also frees the memory if the host has no room for
both.
"""

from __future__ import annotations

import asyncio
import os
import time
from urllib.parse import urlsplit

from p2pkv.config import NodeConfig
from p2pkv.host import SHM_DIRECTORY
from p2pkv.host.free_memory import headroom
from p2pkv.host.listening import is_any_listening
from p2pkv.store.kept_memory import ABANDONED_AFTER_S, Description


def etcd_addresses(config: NodeConfig) -> tuple[str, ...]:
    """Returns the node's etcd endpoints in a comparable form, without credentials."""
    places = (urlsplit(url).netloc.rpartition("@")[2].lower() for url in config.etcd.endpoints)
    return tuple(f"tcp://{place}".replace("//localhost:", "//127.0.0.1:") for place in places)


def has_other_etcd(kept: Description, config: NodeConfig) -> bool:
    """Returns True if the memory's cluster has an etcd of its own, which is up. The call blocks."""
    is_other = set(kept.etcd).isdisjoint(etcd_addresses(config))
    return is_other and asyncio.run(is_any_listening(kept.etcd))


def why_to_free(kept: Description, config: NodeConfig, is_first_start: bool) -> str:
    """Returns why another cluster's memory is freed, or "" if it stays. The call blocks.

    A node finds a replaced cluster's memory at its first start in the new cluster. Memory that
    appears later is from a cluster that ran at the same time, whose etcd may be restarting too.
    """
    is_abandoned = time.time() - kept.stopped_at > max(ABANDONED_AFTER_S, config.restart_timeout_s)
    if (is_first_start or is_abandoned) and not has_other_etcd(kept, config):
        return "it belongs to another cluster of this name, for which no running etcd was found"
    if is_first_start and _free_bytes() < config.memory_limit_bytes + config.index_bytes:
        return "it belongs to another cluster of this name, and the host has no room for both"
    return ""


def _free_bytes() -> float:
    usage = os.statvfs(SHM_DIRECTORY)
    # A file system that reports 0 blocks has no limit.
    return min(headroom(), usage.f_bavail * usage.f_frsize) if usage.f_blocks else headroom()
