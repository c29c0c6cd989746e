"""Tells a directory whose drive is not mounted from one that is new or was emptied.

Both look empty. But a node that served from a new tier below the mount point would fill the wrong
drive, and make the blocks on the right one stale. So the node's state directory records how each
directory was mounted. Devices are not compared, since a cloud drive may be replaced at any boot.
"""

from __future__ import annotations

import logging
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import xxhash

from p2pkv.errors import ConfigError
from p2pkv.host import local_state

log = logging.getLogger("p2pkv.node")

MOUNTINFO: Final = Path("/proc/self/mountinfo")


class MountRecord(msgspec.Struct, frozen=True):
    """Where a directory was when its tier was last opened. Paths need not be valid UTF-8."""

    cluster: str
    node_id: str
    disk_id: str
    mount_point: bytes
    inner_path: bytes
    """The directory's path from the root of its file system."""


def record_path(folder: Path) -> Path:
    """Returns the file with the directory's record. Raises ConfigError if the user has no home."""
    return local_state.directory("disks") / f"{xxhash.xxh3_64_hexdigest(_real(folder))}.mount"


def remember(folder: Path, cluster: str, node_id: str, disk_id: str) -> None:
    """Durably records how the directory is mounted, if the state directory is writable."""
    try:
        record = MountRecord(cluster, node_id, disk_id, *_locate(folder, _mounts()))
        if record != _recorded(folder):
            with local_state.create("disks", record_path(folder).name, "wb") as file:
                file.write(msgspec.json.encode(record))
                file.flush()
                os.fsync(file.fileno())
    except (ConfigError, OSError) as e:
        log.info("the next start cannot check that the drive of %s is mounted: %s", folder, e)


def forget(folder: Path) -> None:
    with suppress(ConfigError, OSError):
        record_path(folder).unlink()


def missing_mount(folder: Path, cluster: str, node_id: str, found_id: str) -> str:
    """Returns the mount point that lacks the drive with this node's tier, or "".

    ``found_id`` is the id of the tier that the directory holds now, or "".
    """
    last, mounts = _recorded(folder), _mounts()
    if not (last and mounts) or (last.cluster, last.node_id) != (cluster, node_id):
        return ""
    _, inner_path = _locate(folder, mounts)
    if found_id == last.disk_id or inner_path == last.inner_path:
        return ""
    # A container's volume is always a mount. If the host's drive is missing, the volume comes from
    # the parent file system, in which its path is longer.
    is_missing = last.mount_point not in mounts or inner_path.endswith(last.inner_path)
    return os.fsdecode(last.mount_point) if is_missing else ""


def _recorded(folder: Path) -> MountRecord | None:
    try:
        return msgspec.json.decode(record_path(folder).read_bytes(), type=MountRecord)
    except (ConfigError, OSError, msgspec.DecodeError, UnicodeDecodeError):
        return None


def _real(folder: Path) -> bytes:
    return os.path.realpath(bytes(folder))


def _mounts() -> dict[bytes, bytes]:
    """Maps each mount point to the directory of its file system that is mounted there."""

    def path(field: bytes) -> bytes:
        return re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), field).rstrip(b"/")

    try:
        rows = [line.split(b" ") for line in MOUNTINFO.read_bytes().split(b"\n") if line]
    except OSError:
        return {}
    return {path(row[4]): path(row[3]) for row in rows}


def _locate(folder: Path, mounts: dict[bytes, bytes]) -> tuple[bytes, bytes]:
    """Returns the directory's mount point and inner path. The root directory is written as b""."""
    path = _real(folder)
    point = max((p for p in mounts if (path + b"/").startswith(p + b"/")), key=len, default=b"")
    return point, mounts.get(point, b"") + path[len(point) :]
