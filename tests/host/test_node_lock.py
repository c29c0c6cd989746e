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
from p2pkv.host.node_lock import HostLock, remove_stale_locks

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


def test_acquiring_a_held_lock_fails_and_names_the_holders_pid(tmp_path: Path) -> None:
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
def test_a_live_process_keeps_the_lock_and_a_killed_one_releases_it(
    tmp_path: Path, paused: bool
) -> None:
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
def test_acquiring_a_lock_removes_the_lock_files_of_killed_holders(tmp_path: Path) -> None:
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
def test_children_of_a_killed_holder_do_not_keep_the_lock(tmp_path: Path, fork: str) -> None:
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


def test_the_lock_is_compatible_with_an_older_release_that_uses_only_flock(tmp_path: Path) -> None:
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


# -- proof of a neighbour's death

RECORD = """
import ctypes, os, sys, time
from pathlib import Path
from p2pkv.host.node_lock import HostLock
lock = HostLock.acquire("c", "n.x", Path(sys.argv[1]))
lock.record_boot(7)
print(flush=True)
for line in sys.stdin:
    print(eval(line), flush=True)
"""


class Neighbour:
    """A process that holds the lock of boot 7 of the node ``n.x``."""

    def __init__(self, directory):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.process = subprocess.Popen([sys.executable, "-c", RECORD, directory], **pipes)
        self.process.stdout.readline()
        self.path = directory / ".p2pkv.c.n.x.lock"

    def run(self, code):
        print(code, file=self.process.stdin, flush=True)
        return self.process.stdout.readline()

    def kill(self):
        self.process.kill()
        self.process.wait()


@pytest.fixture
def own(tmp_path):
    lock = HostLock.acquire("c", "own", tmp_path)
    yield lock
    lock.release()


@pytest.fixture
def neighbour(tmp_path):
    made = Neighbour(tmp_path)
    with made.process:
        yield made
        made.kill()


@pytest.mark.processes
def test_only_an_exit_proves_death_and_only_of_the_recorded_boot(own, neighbour, tmp_path):
    assert own.recorded_boots() == [("n.x", 7)]
    assert not own.has_ended("n.x", 7)
    neighbour.process.send_signal(signal.SIGSTOP)
    assert not own.has_ended("n.x", 7)
    assert neighbour.path.read_text() == f"{neighbour.process.pid} (fcntl)"  # As 0.9 reads it.
    neighbour.kill()
    other_cluster = HostLock.acquire("d", "own", tmp_path)  # It removes stale lock files.
    assert other_cluster.recorded_boots() == []
    other_cluster.release()
    assert (own.has_ended("n.x", 7), own.has_ended("n.x", 8)) == (True, False)
    own.remove_record("n.x", 7)
    assert list(tmp_path.iterdir()) == [own.path]


@pytest.mark.processes
@pytest.mark.parametrize("change", ["removed", "replaced", "symlink", "restored"])
def test_a_removed_or_replaced_lock_file_is_no_proof_of_death(own, neighbour, tmp_path, change):
    record, spare = Path(f"{neighbour.path}.7"), tmp_path / "spare"
    spare.hardlink_to(record)
    neighbour.path.unlink()
    if change == "replaced":
        neighbour.path.touch()
    elif change == "symlink":
        neighbour.path.symlink_to(spare)
    elif change == "restored":
        neighbour.run("lock.restore()")
        assert not record.samefile(spare)
    assert not own.has_ended("n.x", 7)
    neighbour.kill()
    assert own.has_ended("n.x", 7) == (change == "restored")


@pytest.mark.processes
@pytest.mark.parametrize("fork", ["os.fork()", "ctypes.PyDLL(None).fork()"])
def test_a_forked_child_never_makes_a_live_node_look_dead(own, neighbour, fork):
    neighbour.run(f"os.waitpid({fork} or (lock.release(), os._exit(0)), 0)")
    assert own.recorded_boots() == [("n.x", 7)]
    assert not own.has_ended("n.x", 7)
    # The child prints only after Python's handlers for a fork have run.
    child = int(neighbour.run(f"{fork} or print(os.getpid(), flush=True), time.sleep(60)"))
    try:
        neighbour.kill()
        assert own.has_ended("n.x", 7) == (fork == "os.fork()")
    finally:
        os.kill(child, signal.SIGKILL)


@pytest.mark.processes
def test_a_node_that_has_lost_its_fcntl_lock_is_not_taken_for_dead(own, neighbour):
    neighbour.run("lock.path.read_text()")
    assert not own.has_ended("n.x", 7)


@pytest.mark.processes
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_another_users_lock_file_is_no_proof_of_death(own, neighbour):
    neighbour.kill()
    os.chown(neighbour.path, 12345, -1)
    assert not own.has_ended("n.x", 7)


@pytest.mark.processes
def test_checking_a_node_of_the_same_process_leaves_its_lock_in_place(own, tmp_path):
    second = HostLock.acquire("c", "second", tmp_path)
    second.record_boot(1)
    assert not own.has_ended("second", 1)
    probe = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    tried = subprocess.run([sys.executable, "-c", probe, second.path], capture_output=True)
    assert b"BlockingIOError" in tried.stderr
    second.release()
    assert list(tmp_path.iterdir()) == [own.path]


@pytest.mark.processes
@pytest.mark.parametrize("is_old", [False, True])
def test_an_operator_or_old_age_removes_a_boot_record(neighbour, tmp_path, is_old):
    neighbour.kill()
    if is_old:
        os.utime(neighbour.path, (0, 0))
    remove_stale_locks(tmp_path, keeps_records=is_old)
    assert list(tmp_path.iterdir()) == []


def test_a_lock_file_that_is_removed_during_the_check_is_no_proof_of_death(
    own, tmp_path, monkeypatch
):
    (path := tmp_path / ".p2pkv.c.n.lock").touch()
    os.link(path, f"{path}.1")
    assert own.has_ended("n", 1)
    flock = fcntl.flock
    monkeypatch.setattr(fcntl, "flock", lambda *arguments: path.unlink() or flock(*arguments))
    assert not own.has_ended("n", 1)
