"""A fork server for ``p2pkv up``, which imports the node's modules once for all nodes.

Imports take half of a node's startup time. The fork server is a fresh process without threads. It
imports the modules, reads lists of ``Launch`` from stdin, and forks the nodes. It reports each
node's process id, and later its exit code, on stdout. The server exits once stdin is closed and its
last node has exited.

For each list the server forks up to three session leaders per core (see setsid(2)), and these fork
the nodes. The number of sessions matters because Linux divides CPU time by session (autogroup in
sched(7)). With a session for each of many nodes, etcd would get too little CPU time to respond to
them. With one session for all, a single busy program would take as much CPU time as all nodes
together. The kernel kills the server, a session leader or a node when its parent dies.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import os
import pickle
import selectors
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec import json

from p2pkv.commands import bare_node
from p2pkv.host.orphans import dying_with_parent
from p2pkv.host.processes import python_command

STDIN, STDOUT, STDERR = range(3)
SESSIONS_PER_CORE = 3


class Launch(NamedTuple):
    """Describes one node to start. Its settings are in ``environ``, and it appends to ``log``."""

    node_id: str
    log: str
    environ: dict[str, str]


class ForkServer:
    """Starts the fork server, whose imports overlap with the caller's other setup.

    The server's stderr goes to ``log``. This class is not thread-safe.
    """

    def __init__(self, environ: dict[str, str], log: Path) -> None:
        self.pids: dict[str, int] = {}
        """The process ids of the nodes in the latest ``launch`` call, by node id."""
        self._codes: dict[int, int | None] = {}
        with log.open("wb") as errors:
            self.process = subprocess.Popen(
                python_command(__name__),
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=environ,
                # Only the parent should receive Ctrl-C, so that it can stop the nodes cleanly.
                start_new_session=True,
                preexec_fn=dying_with_parent(),
            )

    def launch(self, launches: Sequence[Launch]) -> None:
        """Starts the nodes, and waits for their process ids."""
        assert self.process.stdin is not None
        self.pids = {}
        with suppress(BrokenPipeError):
            # Unlike JSON, pickle supports environment variables that are not valid UTF-8.
            left = pickle.dumps([tuple(launch) for launch in launches])
            while left:
                left = left[self.process.stdin.write(left) :]
        while len(self.pids) < len(launches) and self._read(None):
            pass

    def exit_code(self, pid: int, timeout_s: float = 0) -> int | None:
        """Returns a node's exit code, or the negated number of the signal that killed it.

        Returns None if the node still runs after ``timeout_s``.
        """
        deadline = time.monotonic() + timeout_s
        while self._codes[pid] is None and self._read(max(0, deadline - time.monotonic())):
            pass
        return self._codes[pid]

    def send_signal(self, pid: int, number: int) -> None:
        """Sends a signal to a node, unless the node has exited."""
        if self.exit_code(pid) is None:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def close(self) -> None:
        """Kills the nodes that are left, and waits until they and the server have exited."""
        assert self.process.stdin is not None
        if not self._codes:  # It may still be importing.
            self.process.kill()
        self.process.stdin.close()
        for pid in list(self._codes):
            self.send_signal(pid, signal.SIGKILL)
        while self._read(None):
            pass

    def _read(self, timeout_s: float | None) -> bool:
        """Reads one start or exit report. Returns False on timeout, or if the server has exited."""
        reports = self.process.stdout
        assert reports is not None
        if reports.closed:
            return False
        with selectors.PollSelector() as selector:
            selector.register(reports, selectors.EVENT_READ)
            if not selector.select(timeout_s):
                return False
        if line := reports.readline():
            node_id, pid, code = json.decode(line)
            self._codes[pid] = code
            if code is None:
                self.pids[node_id] = pid
            return True
        reports.close()
        self.process.wait()
        self._codes |= {pid: -signal.SIGKILL for pid, code in self._codes.items() if code is None}
        return False


def main() -> None:
    gc.disable()  # Imports make no garbage. Each node enables the collector again.
    importlib.import_module("p2pkv.commands.serving")
    with suppress(ImportError):
        importlib.import_module("uvloop")  # A node imports it only when it makes its event loop.
    signal.signal(signal.SIGCHLD, lambda *_: _reap_leaders(os.WNOHANG))
    while sys.stdin.buffer.peek(1):  # type: ignore[union-attr]
        if _fork_sessions([Launch(*fields) for fields in pickle.load(sys.stdin.buffer)]):
            return
    _reap_leaders(0)


def _fork_sessions(launches: Sequence[Launch]) -> bool:
    """Forks the session leaders, which fork the nodes.

    Returns False in the server process, and True in each node's process once the node has stopped.
    """
    sessions = min(len(launches), SESSIONS_PER_CORE * len(os.sched_getaffinity(0)))
    # The nodes start together, once all have closed this pipe. Otherwise the first nodes would get
    # all buckets, and most buckets would have to move again.
    barrier = os.pipe()
    for number in range(sessions):
        if _fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            _lead_session(launches[number::sessions], barrier)
            return True
    for end in barrier:
        os.close(end)
    return False


def _reap_leaders(options: int) -> None:
    """Reaps exited session leaders, and exits the server if one has failed."""
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, options))[0]:
            if ended[1]:
                sys.exit("a session leader has died, so all nodes are stopping")


def _lead_session(launches: Sequence[Launch], barrier: tuple[int, int]) -> None:
    """Starts a new session, forks its nodes, and reports their process ids and exit codes.

    Returns only in a node's process, once that node has stopped.
    """
    os.setsid()
    node_ids = {}
    for launch in launches:
        if (pid := _fork()) == 0:
            _become(launch)
            os.close(barrier[1])
            os.read(barrier[0], 1)
            os.close(barrier[0])
            bare_node.main(as_json=True)
            return
        node_ids[pid] = launch.node_id
        _report(launch.node_id, pid, None)
    os.close(barrier[1])
    for _ in launches:
        pid, status = os.wait()
        _report(node_ids[pid], pid, os.waitstatus_to_exitcode(status))
    os._exit(0)  # Skip the needless cleanup, which would trigger copy-on-write of most pages.


def _fork() -> int:
    """Works like ``os.fork``, and the child dies with its parent."""
    die_with_parent = dying_with_parent()
    if (pid := os.fork()) == 0:
        die_with_parent()
    return pid


def _report(node_id: str, pid: int, exit_code: int | None) -> None:
    os.write(STDOUT, json.encode((node_id, pid, exit_code)) + b"\n")


def _become(launch: Launch) -> None:
    """Sets up a forked node's standard streams, environment and process title."""
    with open(os.devnull, "rb") as nothing, open(launch.log, "ab") as log:
        os.dup2(nothing.fileno(), STDIN)
        os.dup2(log.fileno(), STDOUT)
        os.dup2(log.fileno(), STDERR)
    os.environ.clear()
    os.environ.update(launch.environ)
    _set_title(f"p2pkv node {launch.node_id}")


def _set_title(title: str) -> None:
    """Overwrites argv to set the title that ``ps`` shows. This is safe, as Python has copied
    argv."""
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    start, end = int(fields[45]), int(fields[46])  # These are arg_start and arg_end of proc(5).
    if start and len(title) < end - start:
        ctypes.memmove(start, title.encode().ljust(end - start, b"\0"), end - start)


if __name__ == "__main__":
    main()
