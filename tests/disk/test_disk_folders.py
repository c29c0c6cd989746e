"""Disks in real folders, and the commands that look after them."""

from __future__ import annotations

import errno
import fcntl
import json
import subprocess
import sys
import zipfile
from contextlib import closing
from pathlib import Path

import pytest
from typer.testing import CliRunner

from p2pkv import clock
from p2pkv.cli import app
from p2pkv.commands.local_cluster import LocalCluster
from p2pkv.config import NodeConfig
from p2pkv.disk import folders
from p2pkv.disk.blocks import Answer, Block
from p2pkv.disk.pages import Pages
from p2pkv.errors import ConfigError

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
            assert disk.write(Block(key, 0, 1, len(value)), value, 0) is Answer.BEGUN


def content(disk):
    blocks = list(disk.blocks(None, 0))
    values = {block.key: bytearray(block.size) for block in blocks}
    assert None not in disk.read(blocks, list(values.values()))
    return values


def command(name, paths):
    done = CliRunner().invoke(app, ["disk", name, "--json", *map(str, paths)])
    return done.exit_code, json.loads(done.stdout)


@pytest.mark.parametrize("uring", [True, False])
def test_values_come_back_also_those_longer_than_a_run(paths, uring):
    values = VALUES | {b"long": bytes(range(251)) * 12_000}
    fill(paths, values, limit=128 << 20)
    with opened(paths[::-1], 128 << 20, uring=uring) as disk:
        assert content(disk) == values
        assert 0 < disk.estimate_ns(0) < disk.estimate_ns(1 << 50)


def test_it_does_without_direct_io(paths, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EINVAL, "no direct I/O")

    monkeypatch.setattr(fcntl, "fcntl", refuse)
    fill(paths)
    with opened(paths) as disk:
        assert content(disk) == VALUES


KILLED = """
import os, resource, sys
from p2pkv.disk import blocks, folders
disk = folders.open_disk(sys.argv[2:], 4 << 20, cluster="c", node_id="n", buckets=2)
{before}
resource.setrlimit(resource.RLIMIT_FSIZE, (int(sys.argv[1]),) * 2)
disk.write(blocks.Block(b"new", 1, 1, 1), b"x", 0)
disk.flush()
disk.void(0, b"7")
{after}
disk.figures()
os.kill(os.getpid(), 9)
"""


def killed(paths, writable_bytes, before="", after=""):
    fill(paths)
    program = KILLED.format(before=before, after=after)
    arguments = [sys.executable, "-c", program, str(writable_bytes), *paths]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=60)
    assert done.returncode == -9, done.stderr
    return done.stderr


def test_writes_and_voids_outlive_the_process(paths):
    killed(paths, 1 << 30)
    with opened(paths) as disk:
        assert content(disk).keys() == VALUES.keys() ^ {b"7", b"new"}


def test_a_void_that_the_system_refused_is_not_undone_by_a_restart(paths):
    assert killed(paths, 4096).count("is off") == 1
    with opened(paths) as disk:
        assert content(disk) == {}


def test_if_no_file_takes_the_tombstone_the_log_says_what_to_do(paths):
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


def test_then_writes_wait_for_a_witness_if_there_is_one(paths):
    log = killed(paths, 0, "disk.await_witness(True)", WITNESSED)
    assert "is off" in log
    assert "forget" not in log


@pytest.mark.parametrize(
    ("count", "change"), [(2, {"cluster": "d"}), (2, {"limit": 5 << 20}), (1, {})]
)
def test_after_a_change_it_is_empty_also_when_that_is_undone(paths, count, change):
    fill(paths)
    for these, options in ((paths[-count:], change), (paths, {})):
        with opened(these, **options) as disk:
            assert content(disk) == {}


@pytest.mark.parametrize(("receipt", "kept"), [(6, {}), (7, VALUES), (8, VALUES)])
def test_it_counts_only_if_etcd_has_its_receipt_or_a_later_one(paths, receipt, kept):
    fill(paths)
    folders.keep_receipt(paths[1], 7)
    for told in (receipt, 7):
        with opened(paths, testimony=folders.Testimony(told, b"another disk")) as disk:
            assert content(disk) == kept


def test_refusals_name_the_field_and_harm_nothing(paths):
    fill(paths)
    for why, these, options in [
        ("belongs to node 'n'", paths, {"node_id": "m"}),
        ("named twice", paths * 2, {}),
        ("can be written", [paths[0] / folders.MARKS], {}),
        ("1000: must be", paths, {"limit": 1000}),
    ]:
        with pytest.raises(ConfigError, match=f"disk_.*{why}"):
            opened(these, **options)
    assert command("check", paths[:1])[0] == 2
    with opened(paths) as disk:
        assert "in use" in command("forget", paths)[1]["message"]
        assert content(disk) == VALUES
    (paths[0] / folders.IDENTITY).write_text('{"format": 2}')
    with pytest.raises(ConfigError, match="later format 2"):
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
        disk.void_range(0, b"3")
        before = content(disk)
    code, compacted = command("compact", paths)
    assert (code, compacted["taken_bytes"] < checked["taken_bytes"]) == (0, True)
    with opened(paths) as disk:
        assert content(disk) == before

    (paths[0] / "other").touch()
    assert command("forget", paths)[0] == 0
    assert [file.name for file in paths[0].parent.rglob("*") if file.is_file()] == ["other"]


def test_the_index_takes_at_most_48_bytes_a_block(paths):
    count = 6200  # its table has just doubled
    fill(paths, {b"%d" % n: b"" for n in range(count)})
    with opened(paths) as disk:
        assert 40 * count < disk.figures().index_bytes <= 48 * count


def test_version_1_opens_for_ever(paths, monkeypatch):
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


def test_values_that_are_too_large_are_told_once(paths, caplog):
    with opened(paths) as disk:
        for _ in range(2):
            assert disk.write(Block(b"k", 0, 1, 1 << 20), bytes(1 << 20), 0) is Answer.TOO_LARGE
            disk.figures()
    assert caplog.text.count("do not fit into 128 KiB") == 1


def test_later_pages_read_no_key_again_and_know_of_changes(paths):
    fill(paths, dict.fromkeys([b"a", b"b", b"d", b"e", b"f"], b""))
    with opened(paths) as disk:
        pages = Pages(disk)
        assert [block.key for block in pages.first(1, [(0, b"")], b"", 0)] == [b"a"]
        reads = disk.figures().read_bytes
        disk.void(0, b"b")
        for key in b"c", b"d":
            disk.write(Block(key, 0, 2, 0), b"", 0)
        assert [block.key for block in pages.first(3, [(0, b"a")], b"", 0)] == [b"c", b"d", b"e"]
        assert disk.figures().read_bytes == reads


def test_the_nodes_of_up_have_a_folder_each():
    config = NodeConfig(node_id="n1", disk_path=("/a", "/b"), disk_limit=1 << 30)
    assert LocalCluster(config, 2, own_etcd=True)._config_of(1).disk_path == ("/a/n2", "/b/n2")
