"""Manages the directories of a disk tier: their owner, locks and files. See docs/formats.md."""

from __future__ import annotations

import errno
import fcntl
import logging
import math
import mmap
import os
import secrets
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import msgspec
import xxhash
from msgspec.structs import astuple, replace

from p2pkv import clock
from p2pkv._native.library import ffi, lib
from p2pkv.errors import ConfigError
from p2pkv.host import BOOT_ID, SHM_DIRECTORY, local_state
from p2pkv.host.node_lock import HostLock, NodeIdInUse
from p2pkv.store.disk import mounts, reshaping
from p2pkv.store.disk.blocks import DEVICES_MAX, Disk, Shape
from p2pkv.store.disk.reshaping import PAGE

log = logging.getLogger("p2pkv.node")

FIRST_FORMAT: Final = 1
RESHAPED_FORMAT: Final = 2
FORMAT: Final = 3
"""The newest on-disk format.

Each disk is labelled with the oldest format that can describe it, so that earlier releases can open
most disks.
"""
IDENTITY, MARKS, SEGMENTS = "p2pkv.json", "p2pkv.marks", "p2pkv.segments"
RECEIPT, HELD = "p2pkv.receipt", "p2pkv.held"
NEW_IDENTITY, NEW_MARKS = f"{IDENTITY}.new", f"{MARKS}.new"
DIGESTS_BYTES: Final = 16
SEGMENTS_MIN: Final = 4
SEGMENT_MIN, SEGMENT_MAX = 64 << 10, 64 << 20
SEGMENTS_WANTED: Final = 32
"""The target segment count of a small disk, so that evicting one segment loses little data."""
SPARE: Final = 256
"""A segment gets 1/SPARE extra for keys and footer. Without that, 64 MiB would hold only one value
of 32 MiB."""
TIMEOUT_NS: Final = 5 * clock.SECOND_NS
"""How long writes wait for the record of a failure. A drive counts as failed if it hangs for six
times as long, which is also Linux's timeout for an NVMe command."""
BLOCKS_WANTED: Final = 1 << 28
"""The live bitmap of a new disk has bits for about this many blocks, which leaves room to grow."""
SEGMENT_BLOCKS_MIN: Final = SEGMENT_MAX // (32 << 10)
"""The minimum bitmap bits per segment, so that 32 KiB blocks can fill a large disk's segments."""
ENTRIES_MAX: Final = 1 << 32
"""The index's 32-bit links can address this many blocks, which limits how far a disk can grow."""
BUFFERED_MAX: Final = 32
"""Index addresses are also reserved for this many segments that are buffered for writing."""
INDEX_DIVISOR: Final = 768
"""A new disk's index may use ``disk_limit / INDEX_DIVISOR`` bytes, enough for 36 KiB blocks."""
INDEX_MIN: Final = 128 << 20
"""The lower bound of the default index memory limit."""


class _Versioned(msgspec.Struct, frozen=True):
    format: int


class DiskIdentity(_Versioned, frozen=True):
    """Identifies a directory's disk and owner. The directories of one disk differ only in
    ``device``."""

    cluster: str
    node_id: str
    disk_id: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{16}$")]
    shape: Shape
    device: int = 0
    places: tuple[Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)], ...] = ()
    """After a resize, the physical location of each segment slot. See ``reshaping``."""
    first_kept: Annotated[int, msgspec.Meta(ge=0, lt=1 << 48)] = 0
    successors: tuple[int, ...] = ()
    """After a drive was added: for each segment from ``first_kept`` on, which one overwrites it."""
    index_divisor: Annotated[int, msgspec.Meta(ge=1)] = 1024
    """The default index memory limit is ``disk_limit`` divided by this.

    An existing disk keeps its divisor across upgrades, because its node's memory was sized for it.
    """

    @property
    def layout(self) -> reshaping.RingLayout:
        return reshaping.RingLayout(self.places, self.first_kept, self.successors)

    def index_bytes(self, limit_bytes: int) -> int:
        return max(limit_bytes // self.index_divisor, INDEX_MIN)

    def __post_init__(self) -> None:
        shape = self.shape
        if min(astuple(shape)) < 1 or shape.segments > ENTRIES_MAX // 32:
            raise ValueError(f"{shape} is impossible")
        if len(self.places) not in (0, shape.segments) or any(
            place % DEVICES_MAX >= shape.devices for place in self.places
        ):
            raise ValueError("the places do not fit the shape")
        last = self.first_kept + len(self.successors) - 1
        rising = all(
            a < b for a, b in pairwise((last, *self.successors, last + shape.segments + 1))
        )
        if not rising or bool(self.first_kept) != bool(self.successors):
            raise ValueError("the successors do not fit the shape")


class DiskTrustRecords(NamedTuple):
    """The etcd records that decide whether a disk's blocks can be trusted.

    ``receipt`` is the revision that detects an etcd rollback. See
    ``server/lifecycle/rollback_detection.py``.
    """

    receipt: int = 0
    failed: bytes = b""
    """The id of the disk that etcd records as failed, or empty."""
    carried_over: str = ""
    """The id of a disk that skips the rollback check, as ``Store.carry_over`` will filter it."""


def shape_for(limit_bytes: int, devices: int, buckets: int) -> Shape:
    """Returns the layout of a new disk of this size. Raises ConfigError if it is out of range."""
    if not 1 <= devices <= DEVICES_MAX:
        raise ConfigError(
            f"disk_path: {devices} directories, must be 1 to {DEVICES_MAX}", "disk_path"
        )
    least, most = SEGMENTS_MIN * devices * SEGMENT_MIN, BLOCKS_WANTED // 32 * SEGMENT_MAX
    if not least <= limit_bytes <= most:
        raise ConfigError(f"disk_limit = {limit_bytes}: must be {least} to {most}", "disk_limit")
    size = _power_of_two(min(max(limit_bytes // SEGMENTS_WANTED, SEGMENT_MIN), SEGMENT_MAX))
    size += size // SPARE // PAGE * PAGE
    segments = limit_bytes // size
    wanted = max(BLOCKS_WANTED // segments, SEGMENT_BLOCKS_MIN)
    possible = min(size // 256, ENTRIES_MAX // (segments + BUFFERED_MAX), 1 << 16)
    blocks = _power_of_two(min(wanted, possible))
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
    trust_records: DiskTrustRecords | None = None,
    index_limit_bytes: int = 0,
    wipe: bool = False,
    guarantees: Mapping[int, float] | None = None,
    wipe_unfit: bool = False,
) -> Disk:
    """Opens a node's disk tier, and logs what it contains.

    Existing blocks survive a changed limit or added directories. ``cluster`` is the cluster id.
    ``bytes_per_s`` limits the writes to all directories together. ``guarantees`` maps each tenant
    slot to the fraction of the new limit that the tenant keeps if the disk shrinks.

    Raises ConfigError if a directory is in use, belongs to another node, has a newer format, or is
    not writable. It is also raised if these arguments would lose the existing blocks, unless
    ``wipe`` or ``wipe_unfit`` is set. Only ``wipe`` also overrides a drive that is not mounted, and
    a ``trust_records`` of None (access denied) for a disk that has relied on one.
    """
    per_day = min(math.ceil(writes_per_day * limit_bytes), 1 << 63)
    shape = shape_for(limit_bytes, len(paths), buckets)
    identity = DiskIdentity(
        FIRST_FORMAT, cluster, node_id, secrets.token_hex(8), shape, index_divisor=INDEX_DIVISOR
    )
    if not wipe:
        _require_mounts(paths, cluster, node_id)
    with _locked(paths, create=True) as (folders, held):
        found = {folder: _identity_of(folder) for folder in folders}
        for folder, its in found.items():
            if its and its.node_id != node_id:
                raise _refusal(
                    folder,
                    f"belongs to node {its.node_id!r}, not to {node_id!r}; set that node_id, "
                    f"choose another directory, or run `p2pkv disk forget {folder}`",
                )
        whole = _as_whole({f: its for f, its in found.items() if its or has_tier(f)})
        is_new = not any(map(has_tier, folders))
        why = "" if is_new else _why_unfit(whole, identity, limit_bytes)
        if why and not (wipe or wipe_unfit):
            raise _refusal(
                _name(folders),
                f"{why}. Correct the settings, or discard the blocks with disk_wipe = true or "
                f"`p2pkv disk forget {' '.join(map(str, folders))}`",
            )
        if whole and not (is_new or why):
            why = _why_outdated(whole, trust_records)
            if why and trust_records is None and not wipe:
                raise _refusal(
                    _name(folders),
                    f"{why}. Give the node's etcd user read and write access to that prefix again, "
                    "or discard the blocks with disk_wipe = true or "
                    f"`p2pkv disk forget {' '.join(map(str, folders))}`",
                )
        if whole is None or is_new or why:
            _check_file_sizes(identity, folders)
            if whole:
                identity = replace(identity, index_divisor=whole[0].index_divisor)
            _create(identity, folders)
            opening = f"has dropped all its blocks: {why}" if why else "is new"
        else:
            index_bytes = index_limit_bytes or whole[0].index_bytes(limit_bytes)
            _move_guaranteed(*whole, guarantees or {}, limit_bytes, index_bytes, per_day)
            folders = whole[1] + [folder for folder in folders if folder not in whole[1]]
            identity, opening = _reshape(whole[0], folders, limit_bytes, held), ""
        for folder in folders:
            mounts.remember(folder, cluster, node_id, identity.disk_id)
        disk = _open(
            identity,
            folders,
            held,
            bytes_per_s=bytes_per_s,
            bytes_per_day=per_day,
            uring=uring,
            index_bytes_max=index_limit_bytes or identity.index_bytes(limit_bytes),
        )
    lossy = bool(why) if opening else any(astuple(disk.losses()))
    level = logging.WARNING if lossy else logging.INFO
    log.log(level, "the disk tier in %s %s", disk.name, opening or in_words(disk))
    return disk


def in_words(disk: Disk) -> str:
    """Returns the log text for a reopened disk: the blocks found, and those dropped by cause."""
    losses, metrics = disk.losses(), disk.metrics()
    if losses.failed:
        return "has dropped all its blocks: it failed during an earlier run"
    if losses.no_header:
        return f"has dropped all its blocks: {MARKS} is missing, or its header is damaged"
    causes = {
        "that had expired": losses.expired,
        "that were not synced when the host, the file system or the node failed": losses.unsynced,
        "beyond disk_index_limit_bytes": losses.unindexed,
        "that are damaged": losses.damaged,
    }
    dropped = [f"{count:,} {cause}" for cause, count in causes.items() if count]
    if losses.damaged_marks:
        dropped.append(f"those of {losses.damaged_marks:,} damaged or missing entries in {MARKS}")
    found = f"has found {metrics.blocks:,} blocks of {metrics.value_bytes >> 20:,} MiB"
    return f"{found}, and dropped {'; '.join(dropped) or 'none'}"


def keep_receipt(path: str | Path, receipt: int) -> None:
    """Durably writes the receipt (an etcd revision, to detect rollbacks) to a disk's directory.

    If the drive rejects the write, the previous receipt stays.
    """
    with suppress(OSError), ExitStack() as held:
        fd = _open_file(Path(path, RECEIPT).expanduser(), held)
        os.pwrite(fd, receipt.to_bytes(8, "little"), 0)
        os.fdatasync(fd)


def keep_held(paths: Sequence[str | Path], held: Set[int], buckets: int) -> None:
    """Records which buckets the node holds, for ``held_buckets``.

    The call blocks. The file is only informational: no block's validity depends on it.
    """
    content = bytes(bucket in held for bucket in range(buckets))
    for path in paths:
        with suppress(OSError), ExitStack() as opened:
            os.pwrite(_open_file(Path(path, HELD).expanduser(), opened), content, 0)


def held_buckets(paths: Sequence[str | Path], buckets: int) -> Sequence[int]:
    """Returns the buckets that the node held last, or all if it has not noted them."""
    for path in paths:
        with suppress(OSError):
            if len(content := Path(path, HELD).expanduser().read_bytes()) == buckets:
                return [bucket for bucket in range(buckets) if content[bucket]]
    return range(buckets)


def is_removed(path: str | Path) -> bool:
    """Returns True if an open disk's segments file was deleted from this directory. Blocks."""
    return _is_missing(Path(path, SEGMENTS))


def _is_missing(path: Path) -> bool:
    """Returns True if the path is known not to exist, as opposed to being inaccessible."""
    try:
        path.expanduser().stat()
    except OSError as e:
        return e.errno == errno.ENOENT
    return False


def open_as_it_is(paths: Sequence[str | Path]) -> Disk:
    """Opens the disk of a stopped node unchanged, without write budgets. Raises ConfigError."""
    with _locked(paths) as (folders, held):
        whole = _as_whole({folder: _identity_of(folder) for folder in folders})
        if whole is None:
            raise _refusal(_name(folders), "must be all the directories of one node's disk tier")
        return _open(*whole, held, uring=True)


def forget(paths: Sequence[str | Path]) -> None:
    """Removes the tier's files, and no others. Raises ConfigError.

    A directory may be missing, as on a replaced drive. Only its mount record is then removed.
    """
    missing = [path for path in paths if _is_missing(Path(path))]
    with _locked([path for path in paths if path not in missing]) as (folders, _):
        for folder in folders:
            _remove(folder)
    for path in missing:
        mounts.forget(Path(path).expanduser())


def taken_bytes(paths: Sequence[str | Path]) -> int:
    """Returns the bytes that the tier's files occupy on their file systems."""
    files = [Path(path, name).expanduser() for path in paths for name in (MARKS, SEGMENTS)]
    return sum(file.stat().st_blocks * 512 for file in files if os.path.exists(file))


def _power_of_two(most: int) -> int:
    return 1 << most.bit_length() - 1


def _name(paths: Sequence[str | Path]) -> str:
    return ", ".join(map(str, paths))


def _refusal(folder: object, why: str) -> ConfigError:
    return ConfigError(f"disk_path = {str(folder)!r}: {why}", "disk_path")


def _require_mounts(paths: Sequence[str | Path], cluster: str, node_id: str) -> None:
    """Raises ConfigError if a drive that held the node's tier is not mounted. Writes nothing."""
    for folder in (Path(path).expanduser() for path in paths):
        found = None
        with suppress(OSError):  # This access also triggers an automount.
            found = _identity_of(folder)
        if point := mounts.missing_mount(folder, cluster, node_id, found.disk_id if found else ""):
            raise _refusal(
                folder,
                f"the drive that held its blocks is not mounted at {point}. Mount it. If it is "
                f"permanently lost, set disk_wipe = true or delete {mounts.record_path(folder)}",
            )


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
        if e.errno == errno.ENOLCK:
            why = "is on a file system without locks; mount it with them, or choose a local drive"
            raise _refusal(folder, why) from None
        raise _refusal(_name(paths), f"must be writable directories: {e}") from None


def _identity_of(folder: Path) -> DiskIdentity | None:
    """Returns the directory's identity, or None if it has none or a crash has truncated it."""
    try:
        text = (folder / IDENTITY).read_bytes()
        if (version := msgspec.json.decode(text, type=_Versioned).format) > FORMAT:
            raise _refusal(
                folder,
                f"has the newer format {version}; upgrade p2pkv, or run "
                f"`p2pkv disk forget {folder}`",
            )
        return msgspec.json.decode(text, type=DiskIdentity)
    except (FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
        return None


def _as_whole(found: dict[Path, DiskIdentity | None]) -> tuple[DiskIdentity, list[Path]] | None:
    """Returns the disk's identity and its directories in order.

    Returns None unless ``found`` has all directories of one disk, and no others.
    """
    folders = {identity: folder for folder, identity in found.items()}
    one = next(iter(folders), None)
    if one is None or one.shape.devices != len(found):
        return None
    parts = [replace(one, device=n) for n in range(len(found))]
    return (one, [folders[part] for part in parts]) if folders.keys() == set(parts) else None


def has_tier(folder: Path) -> bool:
    """Returns False for a directory in which no disk was ever opened."""
    return (folder / MARKS).exists() or taken_bytes([folder]) > 0


def _why_unfit(
    whole: tuple[DiskIdentity, list[Path]] | None, wanted: DiskIdentity, limit_bytes: int
) -> str:
    """Returns why the blocks cannot be kept with these settings, or "" if they can."""
    if whole is None:
        return (
            f"a directory of the tier is missing or belongs to another tier, or its {IDENTITY} is "
            "damaged"
        )
    old = whole[0]
    if (old.cluster, old.shape.buckets) != (wanted.cluster, wanted.shape.buckets):
        return "the tier belongs to another cluster, or to one that was created in another etcd"
    size = old.shape.segment_bytes
    least, most = (
        SEGMENTS_MIN * size,
        (ENTRIES_MAX // old.shape.segment_blocks - BUFFERED_MAX) * size,
    )
    if not least <= limit_bytes <= most and old.shape != wanted.shape:
        return f"disk_limit = {limit_bytes}: the tier's segments allow only {least} to {most}"
    return ""


def _why_outdated(
    whole: tuple[DiskIdentity, list[Path]], trust_records: DiskTrustRecords | None
) -> str:
    """Returns why the disk's blocks may be stale, or "" if they can be trusted."""
    receipt = max(map(_receipt_in, whole[1]))
    if trust_records is None:
        denied = "etcd denies access to /p2pkv/CLUSTER:disk/, which shows if the blocks are current"
        return denied if receipt else ""
    if whole[0].disk_id.encode() == trust_records.failed:
        return "it failed during an earlier run"
    needs_receipt = whole[0].disk_id != trust_records.carried_over
    if needs_receipt and receipt > trust_records.receipt:
        return "etcd was rolled back (as by a restore), so they may be stale"
    return ""


def _move_guaranteed(
    old: DiskIdentity,
    folders: list[Path],
    guarantees: Mapping[int, float],
    limit_bytes: int,
    index_bytes: int,
    bytes_per_day: int,
) -> None:
    """Before the disk shrinks, copies guaranteed blocks out of the segments that it will drop."""
    segments = limit_bytes // old.shape.segment_bytes
    if segments >= old.shape.segments or not any(guarantees.values()):
        return
    options = {
        "threads": False,
        "bytes_per_day": bytes_per_day,
        "next_segments": segments,
        "next_index_bytes_max": index_bytes,
    }
    with ExitStack() as held, closing(_open(old, folders, held, **options)) as disk:
        message = (
            "the disk tier in %s %s; it is relocating the tenants' guaranteed blocks before it "
            "shrinks"
        )
        log.info(message, disk.name, in_words(disk))
        for bucket in range(old.shape.buckets):
            disk.hold(bucket, True)
        for slot, guarantee in guarantees.items():
            disk.set_share(slot, guarantee, 1)
        disk.work(clock.monotonic())


def _reshape(
    old: DiskIdentity, folders: list[Path], limit_bytes: int, held: ExitStack
) -> DiskIdentity:
    """Fits the disk to its limit and directories, and returns its new identity.

    A crash during the resize can lose blocks, but cannot resurrect invalidated ones. The marks
    file's header checksum covers the shape, so the file is rejected if it does not match the
    identity.
    """
    size = old.shape.segment_bytes
    shape = replace(old.shape, devices=len(folders), segments=limit_bytes // size)
    if shape == old.shape:
        return old
    marks, fresh = folders[0] / MARKS, folders[0] / NEW_MARKS
    content = marks.read_bytes() if marks.exists() else b""
    made = reshaping.reshape(content, old.shape, old.layout, shape)
    version = FORMAT if made.layout.successors else RESHAPED_FORMAT
    new = replace(old, format=version, shape=shape, **made.layout._asdict())
    _check_file_sizes(new, folders)
    with ExitStack() as briefly:
        files = [_open_file(folder / SEGMENTS, briefly) for folder in folders]
        for number, device in (divmod(place, DEVICES_MAX) for place in made.freed):
            lib.p2pkv_disk_punch(files[device], number * size, size)
    fresh.touch(0o600)
    fresh.write_bytes(made.marks)
    _sync(fresh)
    digests = _open_digests(old, held)
    before, after = (lib.p2pkv_disk_digest(each, len(each)) for each in (content, made.marks))
    if before in digests:  # The old file has lost no write, so the new one can be trusted too.
        digests[0], digests[1] = before, after
    _write_identities(new, folders)
    fresh.replace(marks)
    log.info(
        "the disk tier now has %d segments in %d directories; its %d oldest segments were evicted",
        shape.segments,
        shape.devices,
        len(made.freed),
    )
    return new


def _file_sizes(identity: DiskIdentity) -> list[int]:
    """Returns how long the segments' file of each directory must be."""
    sizes = [0] * identity.shape.devices
    for place in reshaping.places_of(identity.shape, identity.places):
        number, device = divmod(place, DEVICES_MAX)
        sizes[device] = max(sizes[device], (number + 1) * identity.shape.segment_bytes)
    return sizes


def _check_file_sizes(identity: DiskIdentity, folders: list[Path]) -> None:
    """Raises ConfigError if a segments file would exceed its file system's maximum file size."""
    for folder, size in zip(folders, _file_sizes(identity), strict=True):
        try:
            with tempfile.TemporaryFile(dir=folder) as probe:
                probe.truncate(size)
        except OSError as e:
            if e.errno == errno.EFBIG:
                raise ConfigError(
                    f"disk_limit: needs a file of {size >> 30:,} GiB in {folder}, which is more "
                    "than is allowed there (on ext4, 16 TiB); name more directories in disk_path, "
                    "which may be on the same drive, or lower disk_limit",
                    "disk_limit",
                ) from None


def _receipt_in(folder: Path) -> int:
    try:
        return int.from_bytes((folder / RECEIPT).read_bytes(), "little")
    except FileNotFoundError:
        return 0


def _witness_name(identity: DiskIdentity) -> str:
    return f"{identity.disk_id}.witness"


def _remove(folder: Path) -> None:
    identity = None
    with suppress(ConfigError):
        identity = _identity_of(folder)
    for name in (MARKS, SEGMENTS, IDENTITY, RECEIPT, HELD, NEW_IDENTITY, NEW_MARKS):
        (folder / name).unlink(missing_ok=True)
    _sync(folder)
    mounts.forget(folder)
    if identity and identity.device == 0:
        with suppress(OSError):
            _digests_path(identity).unlink()
        with suppress(ConfigError, OSError):
            (local_state.directory("disks") / _witness_name(identity)).unlink()


def _create(identity: DiskIdentity, folders: list[Path]) -> None:
    for folder in folders:
        _remove(folder)
    _write_identities(identity, folders)


def _write_identities(identity: DiskIdentity, folders: list[Path]) -> None:
    """Writes each directory's identity file.

    All temporary files are written before any is renamed, so a full drive leaves the old files
    intact.
    """
    for device, folder in enumerate(folders):
        (folder / NEW_IDENTITY).write_bytes(msgspec.json.encode(replace(identity, device=device)))
        _sync(folder / NEW_IDENTITY)
    for folder in folders:
        (folder / NEW_IDENTITY).replace(folder / IDENTITY)
        _sync(folder)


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


def _open_segments(folder: Path, size: int, held: ExitStack) -> int:
    fd = _open_file(folder / SEGMENTS, held)
    os.ftruncate(fd, size)
    try:
        fcntl.fcntl(fd, fcntl.F_SETFL, os.O_DIRECT)
    except OSError as e:
        if e.errno != errno.EINVAL:
            raise
        log.info("%s does not support direct I/O, so blocks pass through the page cache", folder)
    return fd


def _warn_of_small_drives(identity: DiskIdentity, folders: list[Path]) -> None:
    devices = Counter(p % DEVICES_MAX for p in reshaping.places_of(identity.shape, identity.places))
    for device, folder in enumerate(folders):
        needed = devices[device] * identity.shape.segment_bytes
        if needed > (space := shutil.disk_usage(folder).free + taken_bytes([folder])):
            message = (
                "%s has space for %d of its %d bytes, so the tier holds less than disk_limit; free "
                "space there, or lower disk_limit"
            )
            log.warning(message, folder, space, needed)


def _open_witness(identity: DiskIdentity, held: ExitStack) -> int:
    try:
        folder = local_state.directory("disks")
        folder.mkdir(0o700, parents=True, exist_ok=True)
        fd = _open_file(folder / _witness_name(identity), held)
        os.posix_fallocate(fd, 0, 1024)
    except (ConfigError, OSError) as e:
        log.info(
            "the state directory is not writable, so this host can record a disk tier failure only "
            "on the tier's own drive: %s",
            e,
        )
        return -1
    return fd


def _host_boot() -> int:
    try:
        return xxhash.xxh3_64_intdigest(BOOT_ID.read_bytes())
    except OSError:  # Without a boot id, every start is treated like one after a power cut.
        return secrets.randbits(64)


def _open_marks(folder: Path, shape: Shape, held: ExitStack) -> int:
    """Opens and preallocates the marks file, so that invalidations succeed on a full drive."""
    fd = _open_file(folder / MARKS, held)
    with suppress(OSError):  # The pages that the file already has may be enough.
        os.posix_fallocate(fd, 0, reshaping.marks_bytes(shape))
    return fd


def _digests_path(identity: DiskIdentity) -> Path:
    return Path(SHM_DIRECTORY, f".p2pkv.{identity.disk_id}.digests")


def _open_digests(identity: DiskIdentity, held: ExitStack) -> Any:
    """Maps the marks file's digests (``marks.c``) from /dev/shm.

    There they survive a killed process, without depending on any drive.
    """
    path = _digests_path(identity)
    try:
        with ExitStack() as briefly:
            fd = _open_file(path, briefly)
            os.posix_fallocate(fd, 0, DIGESTS_BYTES)
            memory = mmap.mmap(fd, DIGESTS_BYTES)
    except OSError as e:
        log.warning(
            "cannot create the disk tier's digest file, so killing this node can lose unsynced "
            "blocks, as a power cut does: %s",
            e,
        )
        return ffi.new("uint64_t[2]")
    held.callback(path.unlink, missing_ok=True)
    return ffi.from_buffer("uint64_t[]", memory)


def _open(identity: DiskIdentity, folders: list[Path], held: ExitStack, **more: int) -> Disk:
    marks = _open_marks(folders[0], identity.shape, held)
    _warn_of_small_drives(identity, folders)
    sized = zip(folders, _file_sizes(identity), strict=True)
    options = {
        "files": [_open_segments(folder, size, held) for folder, size in sized],
        "marks": marks,
        "witness": _open_witness(identity, held),
        "digests": _open_digests(identity, held),
        **identity.layout.options(),
        "host_boot": _host_boot(),
        # Read the wall clock first. Otherwise a pause between the two readings would overestimate
        # wall time, and the clock could later appear to go backwards.
        "wall": time.time_ns(),
        "now": clock.monotonic(),
        "random": secrets.randbits(64),
        "timeout_ns": TIMEOUT_NS,
        "threads": True,
    }
    release = held.pop_all().close
    return Disk(_name(folders), identity.shape, options | more, release, identity.disk_id)
