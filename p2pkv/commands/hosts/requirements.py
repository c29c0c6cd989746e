"""Checks that a host can serve its engines, before ``init`` or ``join`` changes anything."""

from __future__ import annotations

import os
import pwd
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from p2pkv.commands.hosts.installation import Installation
from p2pkv.commands.output import USAGE, Failure, size
from p2pkv.config import DEFAULT_CLUSTER, NodeConfig
from p2pkv.host import SHM_DIRECTORY, local_state
from p2pkv.store import arena, kept_memory


def require_memory(config: NodeConfig) -> None:
    """Raises Failure unless the node fits into /dev/shm, counting its existing files as free."""
    needed = config.memory_limit_bytes + config.index_bytes
    free = shutil.disk_usage(SHM_DIRECTORY).free
    free += sum(512 * path.lstat().st_blocks for path in memory_files(config))
    if needed > free:
        raise Failure(
            f"the node and its index need {size(needed)}, but {SHM_DIRECTORY} has {size(free)} "
            "free: lower --memory, or enlarge it with `mount -o remount,size=SIZE "
            f"{SHM_DIRECTORY}` and in /etc/fstab (in a container, raise --shm-size)",
            USAGE,
        )


def memory_files(config: NodeConfig) -> list[Path]:
    """Returns the node's files in shared memory, whether it runs, has stopped or was killed."""
    own = (config.cluster, config.node_id)
    kept = [file.path for file in kept_memory.find_all() if (file.cluster, file.node_id) == own]
    return kept + arena.find_of(config.node_id)


def trial_in_the_way(host: Installation, config: NodeConfig) -> str:
    """Returns a message if clients would prefer a running ``p2pkv up`` to this cluster, or ""."""
    environs: dict[str, Mapping[str, str]] = {"": os.environ}
    if host.folders.is_system:
        for user in (host.record.user, os.environ.get("SUDO_USER", "")):
            with suppress(KeyError):
                environs[f" as {user}"] = {"HOME": pwd.getpwnam(user).pw_dir}
    for as_whom, environ in environs.items():
        for cluster in (DEFAULT_CLUSTER, config.cluster):
            if local_state.endpoints(cluster, environ):
                option = "" if cluster == DEFAULT_CLUSTER else f" --cluster {cluster}"
                return (
                    "a trial cluster from `p2pkv up` is running on this host, and engines would "
                    f"use it in place of this cluster: run `p2pkv down{option}`{as_whom} first"
                )
    return ""
