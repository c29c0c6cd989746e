"""Persists tenant revocations outside etcd, so that restoring etcd cannot undo them.

A revocation removes a tenant, retires one of its access keys, or withdraws its right to use shared
memory and RDMA. If etcd is restored from an older backup, running nodes write the current tenant
record back to it (``cluster/metadata/metadata_restore.py``). In case etcd is restored while no node
is running, each node also keeps a copy of the record in a local file, and reapplies its revocations
at startup.
"""

from __future__ import annotations

import logging
import os
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from functools import reduce
from glob import glob
from pathlib import Path

import msgspec

from p2pkv.cluster.metadata.authority import Authority
from p2pkv.config import NodeConfig
from p2pkv.errors import ConfigError
from p2pkv.host import SHM_DIRECTORY, local_state
from p2pkv.protocol.tenants import Tenants, with_revocations

log = logging.getLogger("p2pkv.node")


def save(config: NodeConfig, cluster_id: str, tenants: Tenants) -> None:
    """Saves the tenants record locally if it may contain a revocation. Logs any failure.

    The file is not synced, because the event loop must not wait for a drive.
    """
    has_only_additions = tenants.version <= len(tenants.present) and not tenants.removed
    if has_only_additions and not any(tenant.generation for tenant in tenants.present):
        return
    failures = []
    for folder in _folders(config.cluster):
        try:
            _replace(folder / _file_name(cluster_id, config.node_id), msgspec.json.encode(tenants))
        except OSError as e:
            failures.append(f"{folder}: {e.strerror}")
        else:
            return
    log.warning(
        "this node cannot record tenant removals, key rotations and trust changes (%s), so "
        "restoring etcd could undo them; set XDG_STATE_HOME to a writable directory",
        "; ".join(failures),
    )


def saved(cluster: str, cluster_id: str) -> list[Tenants]:
    """Returns the tenants records saved by all local nodes, since a node's id may have changed."""
    records = []
    for folder in _folders(cluster):
        for name in glob(_file_name(cluster_id, "*"), root_dir=folder):
            path = folder / name
            try:
                # /dev/shm is world-writable, so ignore other users' files, which could otherwise
                # remove a tenant.
                if path.lstat().st_uid == os.geteuid():
                    records.append(msgspec.json.decode(path.read_bytes(), type=Tenants))
            except (OSError, ValueError, msgspec.DecodeError) as e:
                log.warning(
                    "ignoring %s, which cannot be read, so its revocations are not reapplied if "
                    "etcd has lost them: %s",
                    path,
                    e,
                )
    return records


async def write_back(authority: Authority, copies: list[Tenants], found: Tenants) -> None:
    """Reapplies in etcd the revocations that the local copies have and ``found`` lacks.

    Nothing else is taken from a copy, which may be much older than the record.
    """

    def revoke(record: Tenants) -> Tenants:
        return reduce(with_revocations, copies, record)

    if revoke(found) != found:
        log.warning(
            "etcd has lost tenant removals, key rotations or trust changes; reapplying them"
        )
        await authority.change_tenants(revoke)


def _folders(cluster: str) -> Iterator[Path]:
    """Yields the state directory, then /dev/shm, which may be a container's only writable one."""
    with suppress(ConfigError):
        yield local_state.directory(cluster)
    yield Path(SHM_DIRECTORY)


def _file_name(cluster_id: str, node: str) -> str:
    return f".p2pkv.{cluster_id}.{node}.tenants"


def _replace(path: Path, content: bytes) -> None:
    path.parent.mkdir(0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=path.parent) as private:
        fresh = Path(private, path.name)
        fresh.touch(0o600)
        fresh.write_bytes(content)
        fresh.replace(path)
