"""A node id belongs to one process of a host."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from p2pkv.errors import ConfigError
from p2pkv.host.node_lock import HostLock

HOLD = """
import ctypes, os, sys, time
from pathlib import Path
from p2pkv.host.node_lock import HostLock
lock = HostLock.acquire("c", "n", Path(sys.argv[1]))
if len(sys.argv) > 2:
    pid = os.fork() if sys.argv[2] == "python" else ctypes.PyDLL(None).fork()
    print(pid or "", end="", flush=True) if pid else time.sleep(60)
print(" held", flush=True)
time.sleep(60)
"""


def test_a_second_holder_is_told_who_has_it(tmp_path: Path) -> None:
    lock = HostLock.acquire("c", "n", tmp_path)
    with pytest.raises(ConfigError, match=rf"node_id = 'n'.*process {os.getpid()} "):
        HostLock.acquire("c", "n", tmp_path)
    lock.release()


def test_another_node_or_cluster_is_another_lock(tmp_path: Path) -> None:
    locks = [HostLock.acquire(*name, tmp_path) for name in (("c", "n"), ("c", "m"), ("d", "n"))]
    for lock in locks:
        lock.release()


def test_a_released_lock_leaves_no_file_and_can_be_taken_again(tmp_path: Path) -> None:
    for _ in range(2):
        lock = HostLock.acquire("c", "n", tmp_path)
        lock.release()
        lock.release()
        assert list(tmp_path.iterdir()) == []


@pytest.mark.processes
@pytest.mark.parametrize("paused", [False, True], ids=["running", "stopped"])
def test_a_live_process_keeps_it_and_a_killed_one_does_not(tmp_path: Path, paused: bool) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(tmp_path)], stdout=subprocess.PIPE, text=True
    )
    try:
        assert holder.stdout is not None
        assert holder.stdout.readline() == " held\n"
        if paused:
            holder.send_signal(signal.SIGSTOP)
        with pytest.raises(ConfigError, match=str(holder.pid)):
            HostLock.acquire("c", "n", tmp_path)
    finally:
        holder.kill()
        holder.communicate()
    HostLock.acquire("c", "n", tmp_path).release()


def test_a_file_that_vanished_before_it_was_locked_is_not_taken_for_the_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = HostLock.acquire("c", "n", tmp_path)
    real_open, opened = os.open, []

    def open_then_lose(path: Path, *args: int) -> int:
        fd = real_open(path, *args)
        if not opened:
            first.release()
        opened.append(fd)
        return fd

    monkeypatch.setattr(os, "open", open_then_lose)
    second = HostLock.acquire("c", "n", tmp_path)
    assert len(opened) == 2
    monkeypatch.undo()
    with pytest.raises(ConfigError):
        HostLock.acquire("c", "n", tmp_path)
    second.release()


@pytest.mark.processes
def test_what_killed_holders_left_goes_when_the_next_one_starts(tmp_path: Path) -> None:
    held = HostLock.acquire("c", "held", tmp_path)
    killed = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(tmp_path)], stdout=subprocess.PIPE, text=True
    )
    assert killed.stdout is not None
    assert killed.stdout.readline() == " held\n"
    killed.kill()
    killed.communicate()
    assert (tmp_path / ".p2pkv.c.n.lock").exists()
    other = HostLock.acquire("d", "other", tmp_path)
    assert {p.name for p in tmp_path.iterdir()} == {".p2pkv.c.held.lock", ".p2pkv.d.other.lock"}
    held.release()
    other.release()


@pytest.mark.processes
@pytest.mark.parametrize("fork", ["python", "c"])
def test_children_of_a_killed_holder_do_not_keep_it(tmp_path: Path, fork: str) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(tmp_path), fork], stdout=subprocess.PIPE, text=True
    )
    assert holder.stdout is not None
    child = int(holder.stdout.readline().split()[0])
    try:
        with pytest.raises(ConfigError, match=f"process {holder.pid} "):
            HostLock.acquire("c", "n", tmp_path)
        assert (tmp_path / ".p2pkv.c.n.lock").exists()
        holder.kill()
        holder.wait()
        lock = HostLock.acquire("c", "n", tmp_path)
        with pytest.raises(ConfigError, match=f"process {os.getpid()} "):
            HostLock.acquire("c", "n", tmp_path)
    finally:
        os.kill(child, signal.SIGKILL)
        holder.stdout.close()
    lock.release()
    assert list(tmp_path.iterdir()) == []


def test_a_holder_of_the_version_before_has_one_lock_and_is_respected(tmp_path: Path) -> None:
    """It wrote its process alone, and looks at no lock but ``flock``."""
    path = tmp_path / ".p2pkv.c.n.lock"
    with path.open("w+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write("123")
        file.flush()
        with pytest.raises(ConfigError, match="process 123 "):
            HostLock.acquire("c", "n", tmp_path)
        assert (tmp_path / ".p2pkv.c.n.lock").exists()
    lock = HostLock.acquire("c", "n", tmp_path)
    with path.open("w") as file, pytest.raises(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    lock.release()


def test_a_removed_lock_file_is_made_again(tmp_path: Path) -> None:
    lock = HostLock.acquire("c", "n", tmp_path)
    lock.path.unlink()
    lock.restore()
    with pytest.raises(ConfigError, match="must be unique"):
        HostLock.acquire("c", "n", tmp_path)
    lock.release()
    assert list(tmp_path.iterdir()) == []


def test_a_folder_that_cannot_be_written_is_not_blamed_on_another_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    tmp_path.chmod(0o555)
    user = os.geteuid()
    os.seteuid(user or 12345)
    try:
        with pytest.raises(PermissionError):
            HostLock.acquire("c", "n", Path())
    finally:
        os.seteuid(user)
