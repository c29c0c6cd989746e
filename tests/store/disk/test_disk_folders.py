"""Disks in real folders, and the commands that look after them."""

from __future__ import annotations

import errno
import fcntl
import itertools
import json
import os
import resource
import struct
import subprocess
import sys
import zipfile
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import astuple
from typer.testing import CliRunner

from p2pkv import clock
from p2pkv.cli import app
from p2pkv.errors import ConfigError
from p2pkv.host.processes import python_command
from p2pkv.store.disk import folders, mounts
from p2pkv.store.disk.blocks import Block, WriteOutcome
from p2pkv.store.disk.listing import ListingPages

VALUES = {b"%d" % n: bytes([n]) * (n * 997) for n in range(40)}


@pytest.fixture
def paths(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return [tmp_path / "a", tmp_path / "b"]


def opened(paths, limit=4 << 20, **more):
    return closing(
        folders.open_disk(paths, limit, **{"cluster": "c", "node_id": "n"} | more, buckets=2)
    )


def fill(paths, values=VALUES, **more):
    with opened(paths, **more) as disk:
        for key, value in values.items():
            assert disk.write(Block(key, 0, 1, len(value)), value, 0) is WriteOutcome.BEGUN


def content(disk):
    blocks = list(disk.blocks(None, 0))
    values = {block.key: bytearray(block.size) for block in blocks}
    assert None not in disk.read(blocks, list(values.values()))
    return values


def command(name, paths):
    done = CliRunner().invoke(app, ["disk", name, "--json", *map(str, paths)])
    return done.exit_code, json.loads(done.stdout)


READS_AND_RESTS = """
import re, sys
from pathlib import Path
from p2pkv.store.disk import folders
from p2pkv.testing.waiting import wait_for

def held_kib():
    return int(re.search(r"RssAnon:\\s*(\\d+)", Path("/proc/self/status").read_text())[1])

bytearray(30 << 20)  # Once it has freed this, malloc keeps smaller buffers.
disk = folders.open_disk([Path(sys.argv[1])], 256 << 20, cluster="c", node_id="n", buckets=2)
(block,) = disk.blocks(None, 0)
value = bytearray(b"-") * block.size
before = held_kib()
for _ in range(8):
    assert disk.read([block], [value]) != [None]
wait_for(lambda: held_kib() < before + 4096, "the buffers are returned")
disk.close()
"""


@pytest.mark.processes
def test_an_idle_disk_returns_its_read_buffers_to_the_system(paths):
    fill(paths[:1], {b"large": bytes(6 << 20)}, limit=256 << 20)
    subprocess.run([sys.executable, "-c", READS_AND_RESTS, paths[0]], check=True, timeout=120)


@pytest.mark.parametrize("uring", [True, False])
def test_small_and_large_values_are_readable_after_reopening(paths, uring):
    values = VALUES | {b"long": bytes(range(251)) * 12_000}
    fill(paths, values, limit=128 << 20)
    with opened(paths[::-1], 128 << 20, uring=uring) as disk:
        assert content(disk) == values
        assert 0 < disk.estimate_ns(0) < disk.estimate_ns(1 << 50)


def test_the_disk_works_without_direct_io(paths, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EINVAL, "no direct I/O")

    monkeypatch.setattr(fcntl, "fcntl", refuse)
    fill(paths)
    with opened(paths) as disk:
        assert content(disk) == VALUES


KILLED = """
import os, resource, sys
from p2pkv.store.disk import blocks, folders
disk = folders.open_disk(sys.argv[2:], 4 << 20, cluster="c", node_id="n", buckets=2)
{before}
resource.setrlimit(resource.RLIMIT_FSIZE, (int(sys.argv[1]),) * 2)
disk.write(blocks.Block(b"new", 1, 1, 1), b"x", 0)
disk.flush()
disk.invalidate(0, b"7")
{after}
disk.metrics()
os.kill(os.getpid(), 9)
"""


def killed(paths, writable_bytes, before="", after=""):
    fill(paths)
    program = KILLED.format(before=before, after=after)
    arguments = [sys.executable, "-c", program, str(writable_bytes), *paths]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=60)
    assert done.returncode == -9, done.stderr
    return done.stderr


@pytest.mark.processes
@pytest.mark.parametrize("change", ["none", "larger", "smaller", "another drive"])
def test_writes_and_invalidations_survive_a_killed_process(paths, tmp_path, change):
    killed(paths, 1 << 30)
    limit = {"larger": 8 << 20, "smaller": 3 << 20}.get(change, 4 << 20)
    with opened([*paths, tmp_path / "c"] if change == "another drive" else paths, limit) as disk:
        assert content(disk).keys() == VALUES.keys() ^ {b"7", b"new"}


@pytest.mark.processes
def test_a_new_limit_does_not_hide_that_a_killed_process_lost_writes(paths):
    killed(paths, 1 << 30)
    with (paths[0] / folders.MARKS).open("r+b") as marks:
        marks.seek(1024)  # These bytes are unused, but the digest covers them.
        marks.write(b"changed")
    with opened(paths, 8 << 20) as disk:
        assert content(disk).keys() == {b"new"}, "only the bucket without a delete is trusted"


@pytest.mark.processes
def test_an_invalidation_that_could_not_be_written_is_not_undone_by_a_restart(paths):
    assert killed(paths, 4096).count("is off") == 1
    with opened(paths) as disk:
        assert content(disk) == {}


@pytest.mark.processes
def test_an_unrecordable_disk_failure_logs_advice_to_run_disk_forget(paths):
    assert "p2pkv disk forget" in killed(paths, 0)


WITNESSED = """
import threading
settling = threading.Thread(target=disk.settle)
settling.start()
assert disk.await_failure()
settling.join(0.2)
assert not disk.settled
disk.witnessed()
assert disk.settled
"""


@pytest.mark.processes
def test_writes_wait_for_the_failure_recorder_if_no_file_is_writable(paths):
    log = killed(paths, 0, "disk.await_witness(True)", WITNESSED)
    assert "is off" in log
    assert "forget" not in log


def another_cluster(paths):
    return paths, {"cluster": "d"}


def a_missing_folder(paths):
    return paths[1:], {}


def an_emptied_identity(paths):
    (paths[0] / folders.IDENTITY).write_bytes(b"")
    return paths, {}


def a_limit_below_four_segments(paths):
    return paths, {"limit": 512 << 10}


@pytest.mark.parametrize(
    "change", [another_cluster, a_missing_folder, an_emptied_identity, a_limit_below_four_segments]
)
def test_an_incompatible_tier_is_wiped_only_with_disk_wipe_and_permanently(paths, change):
    fill(paths, limit=8 << 20)
    identity = (paths[0] / folders.IDENTITY).read_bytes()
    these, options = change(paths)
    options = {"limit": 8 << 20} | options
    with pytest.raises(ConfigError, match="disk_wipe"):
        opened(these, **options)
    (paths[0] / folders.IDENTITY).write_bytes(identity)
    with opened(paths, 8 << 20, wipe=True) as disk:
        assert content(disk) == VALUES
    change(paths)
    with opened(these, **options, wipe=True) as disk:
        assert content(disk) == {}
    with opened(paths, options["limit"], wipe=True) as disk:
        assert content(disk) == {}


def test_another_limit_or_more_folders_keep_the_newest_blocks(paths):
    """A segment takes one of these values, and the ring goes round in several shapes."""
    paths, kept, serial = [*paths, paths[0].with_name("c")], {}, itertools.count()
    for count, segments, more in [(1, 32, 45), (1, 40, 3), (2, 64, 70), (2, 9, 5), (3, 20, 30)]:
        kept = dict(list(kept.items())[-segments:])
        with opened(paths[:count][::-1], segments * (128 << 10)) as disk:
            assert content(disk) == kept
            assert not any(astuple(disk.losses())[:5])
            for n in itertools.islice(serial, more):
                key, value = b"%d" % n, bytes([n]) * 100_000
                assert disk.write(Block(key, 0, 1, len(value)), value, 0) is WriteOutcome.BEGUN
                disk.flush()
                kept[key] = value
            kept = dict(list(kept.items())[-segments:])
            assert content(disk) == kept
        assert folders.taken_bytes(paths) < (segments + 1) * (128 << 10)
    assert all(folders.taken_bytes([path]) for path in paths)


def write_segments(disk, numbers):
    for n in numbers:
        assert disk.write(Block(b"%d" % n, 0, 1, 100_000), bytes(100_000), 0) is WriteOutcome.BEGUN
        disk.flush()


@pytest.mark.parametrize(("before", "written"), [(1, 35), (2, 5), (2, 33), (3, 40)])
def test_added_drives_are_interleaved_with_the_existing_ones(paths, before, written):
    paths, each = [paths[0].with_name(name) for name in "abcd"], 36 // before
    with opened(paths[:before], 36 << 17) as disk:
        write_segments(disk, range(written))
    with opened(paths, 4 * each << 17) as disk:
        assert len(content(disk)) == min(written, 36)
    drives = [p % 32 for p in json.loads((paths[0] / folders.IDENTITY).read_text())["places"]]
    spread = [len(set(drives[slot : slot + 4])) for slot in range(len(drives) - 3)]
    assert min(spread) >= 3
    assert sum(spread) / len(spread) > 3.8


@pytest.mark.parametrize("seed", range(3))
def test_changes_that_follow_an_added_drive_lose_only_the_oldest_blocks(paths, seed):
    rng, paths = Random(seed), [paths[0].with_name(name) for name in "abcd"]
    held, end = [], 0
    for count, segments in [(1, 32), (1, 9), (2, 18), (2, 18), (2, 22), (3, 30), (3, 12), (4, 16)]:
        with opened(paths[:count], segments << 17) as disk:
            disk.trim()
            assert list(map(int, content(disk))) == held[-segments:]
            assert not end or not any(astuple(disk.losses()))
            write_segments(disk, range(end, end := end + rng.randint(3, 12)))
            least, held = len(held[-segments:]), list(map(int, content(disk)))
            assert held == list(range(end - len(held), end))
            assert len(held) >= least


@pytest.mark.parametrize("limit", [10**12, 9 * 10**12, 30 * 10**12, 120 * 10**12])
def test_a_new_disk_can_index_its_full_capacity_in_blocks_of_36_kib(limit):
    shape = folders.shape_for(limit, 8, 128)
    blocks = shape.segment_bytes // ((36 << 10) + 256)
    assert blocks <= shape.segment_blocks
    assert 48 * blocks * shape.segments <= limit // folders.INDEX_DIVISOR


def test_an_earlier_disk_keeps_the_limit_of_its_index(paths, monkeypatch):
    def blocks_kept(**more):
        with opened(paths[:1], **more) as disk:
            disk.drop(0)
            for n in range(120):
                disk.write(Block(b"%d" % n, 0, 1, 25_000), bytes(25_000), 0)
                disk.flush()
            return disk.count(0)

    monkeypatch.setattr(folders, "INDEX_MIN", 0)
    assert blocks_kept() > 105
    identity = json.loads((file := paths[0] / folders.IDENTITY).read_text())
    del identity["index_divisor"]
    file.write_text(json.dumps(identity))
    assert 80 < blocks_kept() < 90
    assert 80 < blocks_kept(cluster="another", wipe=True) < 90


def test_a_limit_above_the_largest_file_is_refused_for_that_and_harms_nothing(paths):
    fill(paths)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 30, limits[1]))
    try:
        for these in (paths, [paths[0].with_name("new")]):
            with pytest.raises(ConfigError, match=r"disk_limit.*more directories"):
                opened(these, 4 << 30)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    with opened(paths) as disk:
        assert content(disk) == VALUES


def test_nfs_style_locks_exclude_only_other_openers(paths, monkeypatch):
    def flock(fd, how):
        kind = fcntl.F_UNLCK if how & fcntl.LOCK_UN else fcntl.F_WRLCK
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", kind, 0, 0, 0, 0))

    monkeypatch.setattr(fcntl, "flock", flock)
    fill(paths)
    with opened(paths) as disk, (paths[0] / ".p2pkv.disk.tier.lock").open("r+") as other:
        assert content(disk) == VALUES
        with pytest.raises(BlockingIOError):
            flock(other, fcntl.LOCK_EX)


@pytest.mark.parametrize("harm", ["header", "bucket", "live bits", "cut", "removed"])
def test_a_corrupt_marks_file_is_reported_once(paths, harm):
    fill(paths)
    marks = paths[0] / folders.MARKS
    content = bytearray(marks.read_bytes())
    rows = 3 * 4096
    if at := {"header": 20, "bucket": 4096 + 30, "live bits": rows + 17 * 8 + 8}.get(harm):
        content[at] ^= 4
    marks.write_bytes(content[:rows] if harm == "cut" else content)
    if harm == "removed":
        marks.unlink()
    code, checked = command("check", paths)
    assert (code, checked["damaged"], checked["blocks"] < len(VALUES)) == (1, True, True)
    assert command("check", paths)[0] == 0


def test_opening_logs_the_found_and_dropped_blocks(paths, caplog):
    fill(paths)
    with opened(paths) as disk:
        disk.write(Block(b"ends", 0, 1, 0, expires_at=1), b"", 0)
    caplog.clear()
    with caplog.at_level("INFO"), opened(paths):
        [line] = [line for line in caplog.messages if "found" in line]
    assert "40 blocks" in line
    assert "1 that had expired" in line


SMALL_DRIVE = """
import sys
from p2pkv import clock
from p2pkv.store.disk import blocks, folders
from p2pkv.store.disk.folders import Disk

def without_threads(name, shape, options, *more):
    return Disk(name, shape, options | {"threads": False}, *more)

folders.Disk = without_threads
for life in range(2):
    disk = folders.open_disk(sys.argv[1:], 8 << 20, cluster="c", node_id="n", buckets=1)
    assert disk.count(0) >= 6 * life
    now, pauses = clock.monotonic(), 0
    for n in range(100):
        key, value = b"%d %d" % (life, n), bytes([n]) * 200_000
        outcome = disk.write(blocks.Block(key, 0, 1, len(value)), value, now)
        assert outcome is blocks.WriteOutcome.BEGUN
        written = disk.metrics().written_bytes
        disk.flush()
        while disk.metrics().written_bytes < written + len(value):
            pauses += 1
            now += 61 * clock.SECOND_NS
            disk.work(now)
            disk.flush()
            assert pauses == 1
    found = list(disk.blocks(None, now))
    assert None not in disk.read(found, [bytearray(block.size) for block in found])
    assert found[-1].key == key and 8 <= len(found) <= 10 and disk.metrics().full
    disk.close()
"""


@pytest.mark.processes
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small drive needs root")
def test_a_drive_smaller_than_the_limit_holds_fewer_blocks_and_keeps_working(paths):
    paths[0].mkdir()
    script = 'mount -t tmpfs -o size=2m tmpfs "$2" || exit 77; exec "$0" -c "$1" "$2"'
    arguments = ["unshare", "-m", "sh", "-c", script, sys.executable, SMALL_DRIVE, paths[0]]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=60)
    if done.returncode == 77 or done.stderr.startswith("unshare"):
        pytest.skip(done.stderr)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(("receipt", "kept"), [(6, {}), (7, VALUES), (8, VALUES)])
def test_blocks_are_dropped_if_the_receipt_shows_an_etcd_rollback(paths, receipt, kept):
    fill(paths)
    folders.keep_receipt(paths[1], 7)
    for told in (receipt, 7):
        with opened(paths, trust_records=folders.DiskTrustRecords(told, b"another disk")) as disk:
            assert content(disk) == kept


def test_denied_access_to_its_records_in_etcd_erases_nothing(paths):
    fill(paths)
    with opened(paths, trust_records=None) as disk:
        assert content(disk) == VALUES, "it has never had access"
    folders.keep_receipt(paths[0], 7)
    with pytest.raises(ConfigError, match=r"denies access to \S+:disk/"):
        opened(paths, trust_records=None, wipe_unfit=True)
    with opened(paths, trust_records=folders.DiskTrustRecords(7)) as disk:
        assert content(disk) == VALUES
    with opened(paths, trust_records=None, wipe=True) as disk:
        assert not content(disk)


@pytest.mark.parametrize("in_container", [False, True])
@pytest.mark.parametrize("then", ["mounted", "reformatted", "moved", "new node", "wiped"])
def test_a_drive_that_is_not_mounted_gets_no_new_tier(paths, monkeypatch, in_container, then):
    point, aside = paths[0].with_name("nvme 0"), paths[1]
    folder, table = point / "tier", aside.with_name("mountinfo")
    monkeypatch.setattr(mounts, "MOUNTINFO", table)

    def set_mounted(mounted):
        rows = [("/", "/")]
        if mounted or in_container:
            rows.append(("/" if mounted else "/mnt/nvme", str(point).replace(" ", r"\040")))
        table.write_text("".join(f"2 1 8:0 {root} {at} rw - ext4 none rw\n" for root, at in rows))

    set_mounted(True)
    fill([folder])
    folder.rename(aside)
    set_mounted(False)
    with pytest.raises(ConfigError, match=f"not mounted at {point}"):
        opened([folder], wipe_unfit=True)
    assert not folder.exists()

    set_mounted(then in ("mounted", "reformatted"))
    if has_blocks := then in ("mounted", "moved"):
        aside.rename(folder)
    with opened([folder], node_id="m" if then == "new node" else "n", wipe=then == "wiped") as disk:
        assert content(disk) == (VALUES if has_blocks else {})


def test_refusals_name_the_field_and_harm_nothing(paths):
    fill(paths)
    for why, these, options in [
        ("belongs to node 'n'", paths, {"node_id": "m"}),
        ("named twice", paths * 2, {}),
        ("must be writable", [paths[0] / folders.MARKS], {}),
        ("1000: must be", paths, {"limit": 1000}),
    ]:
        with pytest.raises(ConfigError, match=f"disk_.*{why}"):
            opened(these, **options)
    assert command("check", paths[:1])[0] == 2
    with opened(paths) as disk:
        assert "in use" in command("forget", paths)[1]["message"]
        assert content(disk) == VALUES
    (paths[0] / folders.IDENTITY).write_text('{"format": 4}')
    with pytest.raises(ConfigError, match="newer format 4"):
        opened(paths)


def test_check_compact_and_forget(paths):
    fill(paths)
    file = paths[1] / folders.SEGMENTS
    with file.open("r+b") as segments:
        segments.seek(file.read_bytes().index(VALUES[b"5"]) + 9)
        segments.write(b"!")
    code, checked = command("check", paths)
    assert (code, checked["corrupt"], checked["blocks"]) == (1, 1, 39)

    with opened(paths) as disk:
        disk.invalidate_range(0, b"3")
        before = content(disk)
    code, compacted = command("compact", paths)
    assert (code, compacted["taken_bytes"] < checked["taken_bytes"]) == (0, True)
    with opened(paths) as disk:
        assert content(disk) == before

    (paths[0] / "other").touch()
    assert command("forget", paths)[0] == 0
    assert [file.name for file in paths[0].parent.rglob("*") if file.is_file()] == ["other"]


def test_forget_accepts_the_missing_directory_of_a_replaced_drive(paths):
    fill(paths)
    paths[0].rename(paths[0].with_name("gone"))
    assert mounts.record_path(paths[0]).exists()
    assert command("forget", paths)[0] == 0
    assert not any(mounts.record_path(path).exists() for path in paths)
    assert (paths[0].exists(), list(paths[1].iterdir())) == (False, [])


def test_the_index_takes_at_most_48_bytes_a_block(paths):
    count = 6200  # its table has just doubled
    fill(paths, {b"%d" % n: b"" for n in range(count)})
    with opened(paths) as disk:
        assert 40 * count < disk.metrics().index_bytes <= 48 * count


def test_a_disk_of_format_1_is_still_readable(paths, monkeypatch):
    """Never make the sample anew. A killed process left it: with an unfinished segment, a void,
    a range mark, a dropped bucket and an expired block."""
    with zipfile.ZipFile(Path(__file__).with_name("version_1.zip")) as sample:
        sample.extractall(paths[0].parent)
    monkeypatch.setattr(folders, "BOOT_ID", paths[0].parent / "boot_id")
    with opened(paths, 512 << 10) as disk:
        assert content(disk) == {key: key * 1000 for key in (b"kept", b"ends late", b"unfinished")}
        assert disk.find(0, b"kept", 0) == Block(b"kept", 0, 7, 4000, 3, 0, 1 << 16)
        assert disk.find(0, b"ends late", 0).expires_at > clock.monotonic()
        assert disk.note(0).rstrip(b"\0") == b"a note"


@pytest.mark.parametrize(("mib", "count"), [(32, 2), (64, 1)])
def test_a_segment_holds_64_mib_of_values(paths, mib, count):
    values = {b"%d" % n: bytes(mib << 20) for n in range(count)} | {b"behind": b"them"}
    fill(paths, values, limit=2 << 30)
    with opened(paths, 2 << 30) as disk:
        assert {block.segment for block in disk.blocks(None, 0)} == {1}
        assert content(disk) == values
    folders.forget(paths)


def test_oversized_values_are_logged_once(paths, caplog):
    with opened(paths) as disk:
        for _ in range(2):
            assert (
                disk.write(Block(b"k", 0, 1, 1 << 20), bytes(1 << 20), 0) is WriteOutcome.TOO_LARGE
            )
            disk.metrics()
    assert caplog.text.count("do not fit into 128 KiB") == 1


def test_later_listing_pages_reflect_changes_without_reading_the_disk_again(paths):
    fill(paths, dict.fromkeys([b"a", b"b", b"d", b"e", b"f"], b""))
    with opened(paths) as disk:
        pages = ListingPages(disk)
        assert [block.key for block in pages.first(1, [(0, b"")], b"", 0)] == [b"a"]
        reads = disk.metrics().read_bytes
        disk.invalidate(0, b"b")
        for key in b"c", b"d":
            disk.write(Block(key, 0, 2, 0), b"", 0)
        assert [block.key for block in pages.first(3, [(0, b"a")], b"", 0)] == [b"c", b"d", b"e"]
        assert disk.metrics().read_bytes == reads


@pytest.mark.processes
def test_up_with_a_new_etcd_wipes_no_tier_without_disk_wipe(paths):
    tier = [paths[0] / "n2"]
    fill(tier, node_id="n2")
    variables = {"P2PKV_DISK_PATH": str(paths[0]), "P2PKV_DISK_LIMIT": "4MiB"}
    arguments = ["up", "--nodes=2", "--memory=16MiB", "--cluster=unasked"]
    done = subprocess.run(
        [*python_command("p2pkv.cli"), *arguments],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 2
    assert all(way in done.stderr for way in ("--etcd", "P2PKV_DISK_WIPE", "disk forget"))
    with opened(tier, node_id="n2") as disk:
        assert content(disk) == VALUES
