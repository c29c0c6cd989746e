"""The folders of a disk tier: whose they are, their locks and files. See docs/formats.md."""

from __future__ import annotations

import errno
import fcntl
import logging
import math
import os
import secrets
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import msgspec
import xxhash

from p2pkv import clock
from p2pkv.disk.blocks import DEVICES_MAX, Disk, Shape
from p2pkv.errors import ConfigError
from p2pkv.host import BOOT_ID, local_state
from p2pkv.host.node_lock import HostLock, NodeIdInUse

log = logging.getLogger("p2pkv.node")

FORMAT: Final = 1
IDENTITY, MARKS, SEGMENTS = "p2pkv.json", "p2pkv.marks", "p2pkv.segments"
RECEIPT: Final = "p2pkv.receipt"
SEGMENT_MIN, SEGMENT_MAX = 64 << 10, 64 << 20
SEGMENTS_WANTED: Final = 32
"""A small disk has smaller segments, so that not much of it gives way at once."""
PAGE: Final = 4096
SPARE: Final = 256
"""One part in so many is added for keys and footer. Else 64 MiB would hold one value of 32 MiB."""
PATIENCE_NS: Final = 5 * clock.SECOND_NS
BLOCKS_MAX: Final = 1 << 28
"""Bounds the index, however small the values are."""


class _Versioned(msgspec.Struct, frozen=True):
    format: int


class Identity(_Versioned, frozen=True):
    """What a folder says of itself. Those of one disk differ only in ``device``."""

    cluster: str
    node_id: str
    disk_id: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{16}$")]
    shape: Shape
    device: int = 0


class Testimony(NamedTuple):
    """What etcd knows of a node's disk; see ``server/disk_witness.py``."""

    receipt: int = 0
    failed: bytes = b""
    """The id of a disk."""


def shape_for(limit_bytes: int, devices: int, buckets: int) -> Shape:
    """The segments of a disk of this size. Raises ConfigError."""
    if not 1 <= devices <= DEVICES_MAX:
        raise ConfigError(f"disk_path: {devices} folders, must be 1 to {DEVICES_MAX}", "disk_path")
    least, most = 4 * devices * SEGMENT_MIN, BLOCKS_MAX // 32 * SEGMENT_MAX
    if not least <= limit_bytes <= most:
        raise ConfigError(f"disk_limit = {limit_bytes}: must be {least} to {most}", "disk_limit")
    size = _power_of_two(min(max(limit_bytes // SEGMENTS_WANTED, SEGMENT_MIN), SEGMENT_MAX))
    size += size // SPARE // PAGE * PAGE
    segments = limit_bytes // size
    blocks = _power_of_two(min(size // 256, BLOCKS_MAX // segments, 1 << 16))
    return Shape(buckets, devices, segments, size, blocks)


def open_disk(
    paths: Sequence[str | Path],
    limit_bytes: int,
    *,
    cluster: str,
    node_id: str,
    buckets: int,
    bytes_per_s: int = 0,
    writes_per_day: float = 0,
    uring: bool = True,
    testimony: Testimony | None = None,
) -> Disk:
    """A node's disk, which begins empty unless cluster, folders and shape are as before.

    ``cluster`` is the fingerprint; ``bytes_per_s`` is for all folders together. Raises ConfigError
    for a folder that is in use, another node's, of a later format, or cannot be written.
    """
    shape = shape_for(limit_bytes, len(paths), buckets)
    fresh = Identity(FORMAT, cluster, node_id, secrets.token_hex(8), shape)
    with _locked(paths, create=True) as (folders, held):
        found = {folder: _identity_of(folder) for folder in folders}
        for folder, its in found.items():
            if its and its.node_id != node_id:
                raise _refusal(
                    folder,
                    f"belongs to node {its.node_id!r}, not to {node_id!r}; set that node_id, "
                    f"choose another folder, or run `p2pkv disk forget {folder}`",
                )
        whole = _as_whole(found)
        why = _why_empty(whole, fresh, testimony or Testimony())
        if whole is None or why:
            if any(found.values()):
                log.warning("the disk tier begins empty: %s", why)
            _create(fresh, folders)
            whole = fresh, folders
        per_day = min(math.ceil(writes_per_day * limit_bytes), 1 << 63)
        return _open(*whole, held, bytes_per_s=bytes_per_s, bytes_per_day=per_day, uring=uring)


def keep_receipt(path: str | Path, receipt: int) -> None:
    """In any folder of an open disk. Waits. If the drive refuses it, the last one stays."""
    with suppress(OSError), ExitStack() as held:
        fd = _open_file(Path(path, RECEIPT).expanduser(), held)
        os.pwrite(fd, receipt.to_bytes(8, "little"), 0)
        os.fdatasync(fd)


def open_as_it_is(paths: Sequence[str | Path]) -> Disk:
    """The disk of a node that does not run, without budgets. Raises ConfigError."""
    with _locked(paths) as (folders, held):
        whole = _as_whole({folder: _identity_of(folder) for folder in folders})
        if whole is None:
            raise _refusal(_name(folders), "must be all the folders of one node's disk tier")
        return _open(*whole, held, uring=True)


def forget(paths: Sequence[str | Path]) -> None:
    """Removes the tier's files, and no others. Raises ConfigError."""
    with _locked(paths) as (folders, _):
        for folder in folders:
            _remove(folder)


def taken_bytes(paths: Sequence[str | Path]) -> int:
    """What the files take of their file systems."""
    files = [Path(path, name).expanduser() for path in paths for name in (MARKS, SEGMENTS)]
    return sum(file.stat().st_blocks * 512 for file in files if os.path.exists(file))


def _power_of_two(most: int) -> int:
    return 1 << most.bit_length() - 1


def _name(paths: Sequence[str | Path]) -> str:
    return ", ".join(map(str, paths))


def _refusal(folder: object, why: str) -> ConfigError:
    return ConfigError(f"disk_path = {str(folder)!r}: {why}", "disk_path")


@contextmanager
def _locked(
    paths: Sequence[str | Path], create: bool = False
) -> Iterator[tuple[list[Path], ExitStack]]:
    folders = [Path(path).expanduser() for path in paths]
    try:
        with ExitStack() as held:
            for folder in folders:
                if create:
                    folder.mkdir(0o700, parents=True, exist_ok=True)
                held.callback(HostLock.acquire("disk", "tier", folder).release)
            yield folders, held
    except NodeIdInUse:
        raise _refusal(
            folder, "is in use, or named twice; stop its node or choose another"
        ) from None
    except OSError as e:
        raise _refusal(_name(paths), f"must be folders that can be written: {e}") from None


def _identity_of(folder: Path) -> Identity | None:
    """None if there is none, or a crash has cut it short."""
    try:
        text = (folder / IDENTITY).read_bytes()
        if (version := msgspec.json.decode(text, type=_Versioned).format) > FORMAT:
            raise _refusal(
                folder,
                f"has the later format {version}; update p2pkv, "
                f"or run `p2pkv disk forget {folder}`",
            )
        return msgspec.json.decode(text, type=Identity)
    except (FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
        return None


def _as_whole(found: dict[Path, Identity | None]) -> tuple[Identity, list[Path]] | None:
    """The disk and its folders in their order, if these are all of them and no others."""
    folders = {identity: folder for folder, identity in found.items()}
    one = next(iter(folders), None)
    if one is None or one.shape.devices != len(found):
        return None
    parts = [msgspec.structs.replace(one, device=n) for n in range(len(found))]
    return (one, [folders[part] for part in parts]) if folders.keys() == set(parts) else None


def _why_empty(
    whole: tuple[Identity, list[Path]] | None, wanted: Identity, testimony: Testimony
) -> str:
    """Nothing, if its blocks may count."""
    if whole is None or (whole[0].cluster, whole[0].shape) != (wanted.cluster, wanted.shape):
        return "cluster, disk_path or disk_limit is new"
    if whole[0].disk_id.encode() == testimony.failed:
        return "it has failed before"
    if max(map(_receipt_in, whole[1])) > testimony.receipt:
        return "etcd has gone back behind what it knows, as after a restore"
    return ""


def _receipt_in(folder: Path) -> int:
    try:
        return int.from_bytes((folder / RECEIPT).read_bytes(), "little")
    except FileNotFoundError:
        return 0


def _witness_name(identity: Identity) -> str:
    return f"{identity.disk_id}.witness"


def _remove(folder: Path) -> None:
    identity = None
    with suppress(ConfigError):
        identity = _identity_of(folder)
    for name in (MARKS, SEGMENTS, IDENTITY, RECEIPT):
        (folder / name).unlink(missing_ok=True)
    _sync(folder)
    if identity and identity.device == 0:
        with suppress(ConfigError, OSError):
            (local_state.directory("disks") / _witness_name(identity)).unlink()


def _create(identity: Identity, folders: list[Path]) -> None:
    for device, folder in enumerate(folders):
        _remove(folder)
        its = msgspec.structs.replace(identity, device=device)
        (folder / IDENTITY).write_bytes(msgspec.json.encode(its))
        _sync(folder / IDENTITY)


def _sync(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def _open_file(path: Path, held: ExitStack) -> int:
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    held.callback(os.close, fd)
    _sync(path.parent)
    return fd


def _open_segments(folder: Path, shape: Shape, held: ExitStack) -> int:
    fd = _open_file(folder / SEGMENTS, held)
    size = math.ceil(shape.segments / shape.devices) * shape.segment_bytes
    os.ftruncate(fd, size)
    if size > (room := shutil.disk_usage(folder).free + taken_bytes([folder])):
        log.warning("%s has room for %d of its %d bytes: lower disk_limit", folder, room, size)
    try:
        fcntl.fcntl(fd, fcntl.F_SETFL, os.O_DIRECT)
    except OSError as e:
        if e.errno != errno.EINVAL:
            raise
        log.info("%s allows no direct I/O, so blocks pass through the page cache", folder)
    return fd


def _open_witness(identity: Identity, held: ExitStack) -> int:
    try:
        folder = local_state.directory("disks")
        folder.mkdir(0o700, parents=True, exist_ok=True)
        fd = _open_file(folder / _witness_name(identity), held)
        os.posix_fallocate(fd, 0, 1024)
    except (ConfigError, OSError) as e:
        log.info("a failure of the disk tier can be noted only on its own drive: %s", e)
        return -1
    return fd


def _host_boot() -> int:
    try:
        return xxhash.xxh3_64_intdigest(BOOT_ID.read_bytes())
    except OSError:  # then every start counts as one after a power cut
        return secrets.randbits(64)


def _open(identity: Identity, folders: list[Path], held: ExitStack, **more: int) -> Disk:
    options = {
        "files": [_open_segments(folder, identity.shape, held) for folder in folders],
        "marks": _open_file(folders[0] / MARKS, held),
        "witness": _open_witness(identity, held),
        "host_boot": _host_boot(),
        # The wall clock first: a pause between the two must not make it seem to go back later.
        "wall": time.time_ns(),
        "now": clock.monotonic(),
        "random": secrets.randbits(64),
        "patience": PATIENCE_NS,
        "threads": True,
    }
    release = held.pop_all().close
    return Disk(_name(folders), identity.shape, options | more, release, identity.disk_id)
