"""Manages the disk tier directories of a ``p2pkv up`` cluster.

Each node has a subdirectory in each directory of ``disk_path``. After a restart, the values on disk
can be used only if etcd still has the metadata of their buckets. The etcd that ``p2pkv up`` starts
therefore keeps its data in the first directory of ``disk_path``.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import msgspec

from p2pkv.commands.output import USAGE, Failure, size
from p2pkv.config import NodeConfig
from p2pkv.config.config_sources import described
from p2pkv.host.node_lock import HostLock, NodeIdInUse

NODES_MAX = 64


class TrialLayout(msgspec.Struct, frozen=True):
    """The content of ``up.json``: the options with which the directories were last used."""

    cluster: str
    nodes: int
    replicas: int
    bucket_count: int
    disk_limit: int

    @property
    def fixed_options(self) -> str:
        """The options that must stay the same for the blocks to be found again."""
        return (
            f"--cluster {self.cluster} --nodes {self.nodes} --replicas {self.replicas} "
            f"--bucket-count {self.bucket_count}"
        )


def node_id(index: int) -> str:
    return f"n{index + 1}"


def paths_of(config: NodeConfig, index: int) -> tuple[str, ...]:
    """Returns the ``disk_path`` of one node."""
    return tuple(os.path.join(path, node_id(index)) for path in config.disk_path)


class LocalDisks:
    """Decides whether ``p2pkv up`` can reuse the disk tiers and etcd data of its previous run."""

    def __init__(self, config: NodeConfig, nodes: int) -> None:
        self._config = config
        self._root = Path(config.disk_path[0]).expanduser()
        self._etcd = self._root / "p2pkv.etcd"
        self._file = self._etcd / "up.json"
        self._wanted = TrialLayout(
            config.cluster, nodes, config.replication_factor, config.bucket_count, config.disk_limit
        )
        self._lock: HostLock | None = None

    def check(self) -> str:
        """Returns a warning if existing disk blocks will be dropped, and otherwise "".

        Raises Failure if the blocks cannot be used, unless ``disk_wipe`` allows dropping them.
        """
        tiers, last = self._tiers(), self._last()
        if not tiers:
            return ""
        if last and self._continues(last):
            if self._wanted.disk_limit >= last.disk_limit:
                return ""
            return (
                f"the disks had {size(last.disk_limit)} each, and now have "
                f"{size(self._wanted.disk_limit)}; the oldest blocks that no longer fit are lost"
            )
        if self._config.disk_wipe:
            return "the disks start empty, since their blocks belong to another cluster"
        problem = (
            f"holds the blocks of a cluster that needs the options {last.fixed_options}. Pass those"
            if last
            else "holds the blocks of a cluster whose etcd kept its data elsewhere. Specify that "
            "etcd with --etcd"
        )
        raise Failure(
            f"{described(self._config, 'disk_path')}: {problem}, or erase the blocks with "
            f"--disk-wipe, P2PKV_DISK_WIPE=true or `p2pkv disk forget {' '.join(tiers)}`",
            USAGE,
        )

    def open(self) -> Path:
        """Locks the directories, and returns etcd's data directory. Raises Failure or ConfigError.

        Erases the previous run's disk tiers and etcd data if this run cannot reuse them.
        """
        from p2pkv.store.disk.folders import forget

        where = described(self._config, "disk_path")
        try:
            self._root.mkdir(0o700, parents=True, exist_ok=True)
            self._lock = HostLock.acquire("disk", "up", self._root)
            self.check()
            tiers, last = self._tiers(), self._last()
            if not (tiers and last and self._continues(last)):
                forget(tiers)
                shutil.rmtree(self._etcd, ignore_errors=True)
            self._etcd.mkdir(0o700, exist_ok=True)
            fresh = self._file.with_suffix(".new")
            fresh.write_bytes(msgspec.json.encode(self._wanted))
            fresh.replace(self._file)
        except NodeIdInUse:
            raise Failure(f"{where}: is in use by another `p2pkv up`", USAGE) from None
        except OSError as e:
            raise Failure(f"{where}: must be a writable directory: {e}", USAGE) from None
        return self._etcd

    def close(self) -> None:
        if self._lock:
            self._lock.release()

    def _continues(self, last: TrialLayout) -> bool:
        return last.fixed_options == self._wanted.fixed_options

    def _tiers(self) -> list[str]:
        """Returns all node directories with a disk tier, including those of a larger earlier
        run."""
        from p2pkv.store.disk.folders import has_tier

        paths = (path for index in range(NODES_MAX) for path in paths_of(self._config, index))
        return [path for path in paths if has_tier(Path(path).expanduser())]

    def _last(self) -> TrialLayout | None:
        """Returns the previous run's options from ``up.json``, or None if that is unreadable."""
        try:
            return msgspec.json.decode(self._file.read_bytes(), type=TrialLayout)
        except (OSError, msgspec.DecodeError, RecursionError):
            return None
