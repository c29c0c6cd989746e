from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import random
import resource
import signal
import stat
import subprocess
import sys
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from untimed import releases_the_gil

from p2pkv.errors import ConfigError
from p2pkv.host.processes import start_time
from p2pkv.store.arena import (
    BULK_BYTES,
    PROOF_BYTES,
    Arena,
    gets_huge_pages,
    gives_huge_pages,
    remove_stale,
)
from p2pkv.store.prefaulting import AHEAD_DIVISOR, STEP_BYTES, populate

MIB = 1 << 20
DEAD_PID = 2**22 + 1  # above the kernel's largest


@pytest.fixture
def arena() -> Iterator[Arena]:
    with Arena.create(4 * MIB, "test") as arena:
        yield arena


def random_bytes(size: int, seed: int = 1) -> bytes:
    return random.Random(seed).randbytes(size)


def test_the_file_is_private_and_named_after_the_process(arena: Arena) -> None:
    status = arena.path.stat()
    assert stat.S_IMODE(status.st_mode) == 0o600
    assert arena.size == len(arena.view) == 4 * MIB
    assert status.st_size == arena.size + PROOF_BYTES
    prefix = f"p2pkv-test-{os.getpid()}-{start_time(os.getpid())}-"
    assert arena.path.name.startswith(prefix)


def test_two_arenas_of_one_process_have_two_files(arena: Arena) -> None:
    with Arena.create(MIB, "test") as other:
        assert other.path != arena.path
        assert other.path.exists()
        assert arena.path.exists()


def test_written_bytes_are_visible_through_the_file_and_the_address(arena: Arena) -> None:
    arena.write(100, b"hello")
    assert arena.path.read_bytes()[100:105] == b"hello"
    assert ctypes.string_at(arena.address + 100, 5) == b"hello"


SIZES = [0, 1, 63, BULK_BYTES - 1, BULK_BYTES, BULK_BYTES + 1, 2 * MIB]


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("kind", [bytes, bytearray, memoryview])
def test_write_copies_any_buffer(arena: Arena, kind: type, size: int) -> None:
    data = random_bytes(size, seed=size)
    arena.write(77, kind(data))
    assert arena.view[77 : 77 + size] == data
    assert bytes(arena.view[:77]) == bytes(77)
    assert not any(arena.view[77 + size : 77 + size + 64])


def test_write_copies_a_read_only_slice_and_wider_items(arena: Arena) -> None:
    data = random_bytes(MIB)
    arena.write(0, memoryview(data)[3 : 3 + BULK_BYTES])
    assert arena.view[:BULK_BYTES] == data[3 : 3 + BULK_BYTES]
    arena.write(0, memoryview(data).cast("Q"))
    assert arena.view[:MIB] == data


@pytest.mark.parametrize("size", [64, BULK_BYTES])
def test_a_write_that_ends_at_the_end_fits_and_one_byte_more_does_not(
    arena: Arena, size: int
) -> None:
    data = random_bytes(size)
    arena.write(arena.size - size, data)
    assert arena.view[-size:] == data
    before = bytes(arena.view[-2 * size :])
    with pytest.raises(ValueError, match=f"{size} bytes at offset {arena.size - size + 1}"):
        arena.write(arena.size - size + 1, data)
    with pytest.raises(ValueError, match="at offset -1"):
        arena.write(-1, data)
    assert arena.view[-2 * size :] == before


@pytest.mark.parametrize("size", [128, 2 * BULK_BYTES])
def test_a_buffer_with_gaps_is_refused(arena: Arena, size: int) -> None:
    with pytest.raises(ValueError, match="not contiguous"):
        arena.write(0, memoryview(random_bytes(size))[::2])
    assert not any(arena.view[:size])


def test_a_large_write_lets_other_threads_run() -> None:
    with Arena.create(16 * MIB, "gil", prefault=True) as arena:
        source = bytearray(arena.size)
        assert releases_the_gil(lambda: arena.write(0, source))


def test_close_removes_the_file_and_may_be_called_again(arena: Arena) -> None:
    arena.close()
    assert not arena.path.exists()
    arena.close()
    with pytest.raises(ValueError, match="closed"):
        arena.write(0, b"x")
    with pytest.raises(ValueError, match="closed"):
        arena.write(0, bytes(BULK_BYTES))


def test_views_that_are_still_held_survive_the_close() -> None:
    arena = Arena.create(MIB, "held")
    arena.write(64, b"in flight")
    view = arena.view[64:73]
    whole = (ctypes.c_char * MIB).from_buffer(arena.view)
    arena.close()
    assert not arena.path.exists()
    assert bytes(view) == b"in flight"
    assert whole[64:73] == b"in flight"


def test_the_arena_is_unmapped_when_the_last_view_is_released() -> None:
    def mapped() -> bool:
        return str(path) in Path("/proc/self/maps").read_text()

    arena = Arena.create(MIB, "last")
    path = arena.path
    view = arena.view[:8]
    arena.close()
    del arena
    assert mapped()
    view.release()
    del view
    assert not mapped()


def taken(arena: Arena) -> int:
    """Bytes of all pages of the file."""
    return arena.path.stat().st_blocks * 512


def test_only_the_first_pages_are_allocated_at_creation_unless_prefault_is_set() -> None:
    size = 16 * STEP_BYTES
    with Arena.create(size, "lazy") as lazy, Arena.create(size, prefault=True) as eager:
        assert STEP_BYTES <= lazy.reserve.taken <= size // AHEAD_DIVISOR
        assert taken(lazy) <= size // AHEAD_DIVISOR + mmap.PAGESIZE  # of the proof
        assert eager.reserve.taken == size
        assert taken(eager) == size + mmap.PAGESIZE


def test_the_index_pages_are_allocated_with_the_arena() -> None:
    with Arena.create(MIB, "index", index_bytes=3 * MIB) as arena:
        assert taken(arena) == 4 * MIB + mmap.PAGESIZE


@pytest.mark.parametrize("size", [0, -1])
def test_a_size_that_is_not_positive_is_refused(size: int) -> None:
    with pytest.raises(ConfigError, match=f"memory_limit_bytes = {size}: must be positive"):
        Arena.create(size)


def test_a_size_beyond_what_the_file_system_has_free_is_refused() -> None:
    figures = os.statvfs("/dev/shm")
    size = (figures.f_blocks + 1) * figures.f_frsize
    before = set(os.listdir("/dev/shm"))
    with pytest.raises(ConfigError, match=rf"memory_limit_bytes = {size}: /dev/shm has \d+ bytes"):
        Arena.create(size, "toolarge")
    assert not [n for n in set(os.listdir("/dev/shm")) - before if "toolarge" in n]


def test_a_full_file_system_raises_an_error_that_suggests_shm_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(fd: int, offset: int, size: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "posix_fallocate", full)
    said = r"memory_limit_bytes = 1048576: .* bytes free of .*No space left.*--shm-size"
    with pytest.raises(ConfigError, match=said):
        Arena.create(MIB, directory=tmp_path)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("prefault", [False, True])
def test_a_size_above_the_free_space_is_a_warning_or_with_prefault_an_error(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    prefault: bool,
) -> None:
    real = os.statvfs(tmp_path)
    blocks = 8 * MIB // real.f_frsize

    def busy(path: Any) -> Any:
        return types.SimpleNamespace(f_frsize=real.f_frsize, f_blocks=blocks, f_bavail=blocks // 4)

    monkeypatch.setattr(os, "statvfs", busy)
    said = f"memory_limit_bytes = {4 * MIB}: {tmp_path} has {2 * MIB} bytes free of {8 * MIB}"
    if prefault:
        with pytest.raises(ConfigError, match=said):
            Arena.create(4 * MIB, directory=tmp_path, prefault=True)
        return
    with Arena.create(4 * MIB, directory=tmp_path):
        assert said in caplog.text


@pytest.mark.parametrize("label", ["a/b", "x" * 65, "ä", "a b"])
def test_an_invalid_label_is_rejected(label: str) -> None:
    with pytest.raises(ConfigError, match="label"):
        Arena.create(MIB, label)


def test_the_error_for_a_missing_directory_names_it(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match="nowhere"):
        Arena.create(MIB, directory=tmp_path / "nowhere")


def test_nothing_is_left_behind_when_the_file_cannot_grow(tmp_path: Path) -> None:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (MIB + PROOF_BYTES, limits[1]))
    try:
        with pytest.raises(ConfigError, match=f"memory_limit_bytes = {MIB + 1}: .*too large"):
            Arena.create(MIB + 1, directory=tmp_path)
        Arena.create(MIB, directory=tmp_path).close()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert list(tmp_path.iterdir()) == []


def test_a_file_that_was_removed_before_it_was_locked_is_made_anew(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another process may take a file for a dead one's in the instant before it is locked."""
    flock = fcntl.flock
    taken: list[Path] = []

    def meddle(fd: int, operation: int) -> None:
        if not taken:
            taken.extend(tmp_path.iterdir())
            taken[0].unlink()
        flock(fd, operation)

    monkeypatch.setattr(fcntl, "flock", meddle)
    with Arena.create(MIB, directory=tmp_path) as arena:
        assert list(tmp_path.iterdir()) == [arena.path] != taken


def test_files_that_are_always_removed_are_an_error_in_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def remove_all(fd: int, operation: int) -> None:
        for path in tmp_path.iterdir():
            path.unlink()

    monkeypatch.setattr(fcntl, "flock", remove_all)
    with pytest.raises(ConfigError, match="another process immediately removes"):
        Arena.create(MIB, directory=tmp_path)


def test_unavailable_huge_pages_cause_a_fallback_and_a_warning_with_the_mount_option(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with Arena.create(4 * MIB, huge_pages=True) as arena:
        arena.write(0, b"x")
        assert arena.view[0] == ord("x")
    warned = "remount,huge=advise" in caplog.text
    assert warned != gets_huge_pages()


def test_other_threads_run_while_memory_is_prefaulted(monkeypatch: pytest.MonkeyPatch) -> None:
    """They would stand still for as long as it takes, if the GIL were kept."""
    taken: list[int] = []

    def noted(address: int, size: int) -> int:
        taken.append(size)
        return populate(address, size)

    monkeypatch.setattr("p2pkv.store.prefaulting.populate", noted)
    with Arena.create(64 * MIB, "prefault", prefault=True) as arena:
        assert arena.path.stat().st_blocks * 512 >= sum(taken) == arena.size
        assert releases_the_gil(lambda: populate(arena.address, arena.size))


@pytest.mark.parametrize(
    ("chosen", "option", "given"),
    [
        ("never", ",huge=advise", True),
        ("advise", "", False),
        ("force", "", True),
        ("deny", ",huge=always", False),
    ],
)
def test_the_mount_decides_on_huge_pages(tmp_path, chosen, option, given) -> None:
    switch, mounts, device = tmp_path / "switch", tmp_path / "mounts", tmp_path.stat().st_dev
    switch.write_text(f"always [{chosen}] within_size")
    mounts.write_text(
        "7 1 4095:1 / /other rw - tmpfs tmpfs rw,huge=always\n"
        f"8 1 {os.major(device)}:{os.minor(device)} / /dev/shm rw - tmpfs tmpfs rw{option}\n"
    )
    assert gives_huge_pages(tmp_path, switch, mounts) is given
    assert not gives_huge_pages(tmp_path, tmp_path / "missing", mounts)


CHILD = """
import sys, time
from p2pkv.store.arena import Arena
arena = Arena.create(1 << 20, "child", directory=sys.argv[1])
print(arena.path, flush=True)
time.sleep(600)
"""


def child(directory: Path) -> tuple[subprocess.Popen[str], Path]:
    process = subprocess.Popen(
        [sys.executable, "-c", CHILD, str(directory)], stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    return process, Path(process.stdout.readline().strip())


@pytest.mark.processes
def test_the_file_of_a_killed_process_is_removed_at_the_next_start(tmp_path: Path) -> None:
    process, path = child(tmp_path)
    with process:
        assert path.exists()
        assert remove_stale(tmp_path) == []
        process.send_signal(signal.SIGKILL)
    assert path.exists()
    with Arena.create(MIB, directory=tmp_path) as arena:
        assert not path.exists()
        assert arena.path.exists()


@pytest.mark.processes
def test_the_file_of_a_stopped_process_stays(tmp_path: Path) -> None:
    process, path = child(tmp_path)
    with process:
        process.send_signal(signal.SIGSTOP)
        assert remove_stale(tmp_path) == []
        process.kill()
    assert remove_stale(tmp_path) == [path]


def test_a_reused_pid_does_not_protect_a_file(tmp_path: Path) -> None:
    stale = tmp_path / f"p2pkv-x-{os.getpid()}-{(start_time(os.getpid()) or 0) + 1}-0"
    stale.touch()
    assert remove_stale(tmp_path) == [stale]


@pytest.mark.processes
def test_a_locked_file_stays_although_its_process_cannot_be_seen(tmp_path: Path) -> None:
    """As with containers that share /dev/shm but not their process ids."""
    process, path = child(tmp_path)
    with process:
        renamed = path.rename(tmp_path / f"p2pkv-other-{DEAD_PID}-1-0")
        assert remove_stale(tmp_path) == []
        assert renamed.exists()
        process.kill()
    assert remove_stale(tmp_path) == [renamed]


def test_files_of_others_are_left_alone(tmp_path: Path) -> None:
    names = [f"p2pkv-{DEAD_PID}-1-0", f"other-{DEAD_PID}-1-0", f"p2pkv-x-{DEAD_PID}-1-0.bak"]
    for name in names:
        (tmp_path / name).touch()
    (tmp_path / f"p2pkv-link-{DEAD_PID}-1-0").symlink_to(tmp_path / names[0])
    (tmp_path / f"p2pkv-dir-{DEAD_PID}-1-0").mkdir()
    assert remove_stale(tmp_path) == []
    assert len(list(tmp_path.iterdir())) == 5
