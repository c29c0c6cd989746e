"""Stores the state of the clusters that ``p2pkv up`` runs on this machine.

The files are in ``$XDG_STATE_HOME/p2pkv/<cluster>`` (by default under ``~/.local/state``):
``state.json``, a log of each process, and ``lock``, which the process that runs the cluster holds
for as long as it lives. Only the lock determines whether the cluster is running, so stale files
from a crash are harmless. ``failure`` says why the last run stopped by itself. For any cluster,
local or not, ``nodes.json`` lists the nodes that a command saw last, for use when etcd is down.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import stat
import time
from collections.abc import Mapping
from pathlib import Path
from typing import IO

import msgspec

from p2pkv.errors import ConfigError
from p2pkv.host.processes import start_time
from p2pkv.types import NAME, NAME_IN_WORDS

LOOKING_S = 0.5
"""How long ``Lock.take`` retries, since checking whether a cluster runs briefly holds the lock."""
STATE_BYTES_MAX = 1 << 20


class ProcessIdentity(msgspec.Struct, frozen=True):
    """Identifies a process by its id and start time (clock ticks since boot), as ids are reused."""

    name: str
    pid: int
    started: int
    log: str

    @property
    def alive(self) -> bool:
        return start_time(self.pid) == self.started


class LocalState(msgspec.Struct, frozen=True):
    """The content of ``state.json``."""

    cluster: str
    pid: int
    endpoints: tuple[str, ...]
    processes: tuple[ProcessIdentity, ...] = ()
    ready: bool = False
    key_file: str = ""
    """The key of a cluster that is shared with other users."""


def directory(cluster: str) -> Path:
    """Returns the directory of the cluster's files. Raises ConfigError for an invalid name."""
    if not re.fullmatch(NAME, cluster) or cluster in (".", ".."):
        raise ConfigError(f"cluster = {cluster!r}: must be {NAME_IN_WORDS}", "cluster")
    found = _root(os.environ)
    if found is None:
        raise ConfigError(
            "this user has no home directory for the cluster's state: set XDG_STATE_HOME"
        )
    return found / cluster


def create(cluster: str, name: str, mode: str) -> IO[bytes]:
    """Opens one of the cluster's files for writing. Raises ConfigError."""
    path = directory(cluster) / name
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        return path.open(mode)
    except OSError as e:
        raise ConfigError(
            f"cannot write {path}: {e.strerror}; set XDG_STATE_HOME to a writable directory"
        ) from None


def _root(environ: Mapping[str, str]) -> Path | None:
    home = environ.get("XDG_STATE_HOME")
    if home:
        return Path(home) / "p2pkv"
    home = environ.get("HOME") or os.path.expanduser("~")
    return Path(home) / ".local" / "state" / "p2pkv" if home != "~" else None


class Lock:
    """The right to run a cluster here. Held until the process exits or ``release`` is called."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file

    @classmethod
    def take(cls, cluster: str) -> Lock | None:
        """Takes the cluster's lock. Returns None if another process holds it."""
        file = create(cluster, "lock", "ab")
        deadline = time.monotonic() + LOOKING_S
        while not _locked(file, fcntl.LOCK_EX):
            if time.monotonic() > deadline:
                file.close()
                return None
            time.sleep(0.01)
        return cls(file)

    def release(self) -> None:
        self._file.close()


def read(cluster: str) -> LocalState | None:
    """Returns the last state written, even if the cluster has stopped, or None if it is
    unreadable."""
    return _read(directory(cluster))


def _read(path: Path) -> LocalState | None:
    try:
        with _open_regular(path / "state.json") as file:
            return msgspec.json.decode(file.read(STATE_BYTES_MAX), type=LocalState)
    except (OSError, msgspec.DecodeError, RecursionError):
        return None


def _open_regular(path: Path) -> IO[bytes]:
    """Opens a regular file for reading.

    Raises OSError for a pipe or a device, since root also reads files that other users control.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(f"{path} is not a regular file")
    return os.fdopen(descriptor, "rb")


def write(state: LocalState) -> None:
    """Replaces ``state.json`` atomically."""
    path = directory(state.cluster) / "state.json"
    fresh = path.with_suffix(".new")
    fresh.write_bytes(msgspec.json.encode(state))
    fresh.replace(path)


def remove(cluster: str) -> None:
    (directory(cluster) / "state.json").unlink(missing_ok=True)


def running(cluster: str) -> LocalState | None:
    """Returns the cluster's state if it runs here now, and None otherwise."""
    path = directory(cluster)
    return _read(path) if _held(path / "lock") else None


def visible(cluster: str, environ: Mapping[str, str]) -> LocalState | None:
    """Works like ``running``, but for this environment, and for any name."""
    root = _root(environ)
    if root is None or not re.fullmatch(NAME, cluster) or not _held(root / cluster / "lock"):
        return None
    return _read(root / cluster)


def endpoints(cluster: str, environ: Mapping[str, str]) -> tuple[str, ...]:
    """Returns the etcd endpoints of the cluster if it can be seen to run here now, else ()."""
    return state.endpoints if (state := visible(cluster, environ)) else ()


def note_failure(cluster: str, why: str) -> None:
    """Records why the cluster has stopped by itself, or with "" that it has not."""
    with contextlib.suppress(ConfigError, OSError), create(cluster, "failure", "wb") as file:
        file.write(why.encode(errors="replace"))


def failure(cluster: str) -> str:
    with (
        contextlib.suppress(ConfigError, OSError),
        _open_regular(directory(cluster) / "failure") as file,
    ):
        return file.read(STATE_BYTES_MAX).decode(errors="replace")
    return ""


def clusters() -> list[str]:
    """Returns the names of the clusters that run here now."""
    root = _root(os.environ)
    try:
        found = sorted(path.parent.name for path in root.glob("*/lock")) if root else []
    except OSError:
        return []
    return [name for name in found if root and _held(root / name / "lock")]


def _held(lock: Path) -> bool:
    """Returns True if the lock is held, meaning that the cluster's supervisor is alive."""
    try:
        with _open_regular(lock) as file:
            return not _locked(file, fcntl.LOCK_SH)
    except OSError:
        return False


def _locked(file: IO[bytes], how: int) -> bool:
    try:
        fcntl.flock(file, how | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def left_behind(cluster: str) -> list[ProcessIdentity]:
    """Returns the cluster's surviving processes, for example after its supervisor was killed."""
    state = read(cluster)
    return [p for p in state.processes if p.alive] if state else []


class _Seen(msgspec.Struct):
    etcd: tuple[str, ...]
    nodes: list[str]


def note_nodes(cluster: str, etcd: tuple[str, ...], nodes: list[str]) -> None:
    """Saves the nodes' control endpoints for use when etcd is down. Write errors are ignored."""
    with contextlib.suppress(ConfigError, OSError), create(cluster, "nodes.json", "wb") as file:
        file.write(msgspec.json.encode(_Seen(etcd, nodes)))


def noted_nodes(cluster: str, etcd: tuple[str, ...]) -> list[str]:
    """Returns the endpoints that ``note_nodes`` saved last for this cluster and this etcd."""
    try:
        seen = msgspec.json.decode((directory(cluster) / "nodes.json").read_bytes(), type=_Seen)
    except (ConfigError, OSError, msgspec.DecodeError, RecursionError):
        return []
    return seen.nodes if seen.etcd == etcd else []
