"""Starts many nodes for the price of one import, which is half of the work of a node's start.

The fork server is a fresh process without threads. It imports the node's modules, reads a list of
``Launch`` from its standard input, and forks one node for each. On its standard output it reports
each node's process id, and later its exit code. It ends after the last node. The kernel kills it
when its parent dies, and the nodes when it dies itself.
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


class Launch(NamedTuple):
    """Describes one node to start. Its settings are in ``environ``."""

    node_id: str
    log: str
    environ: dict[str, str]


class ForkServer:
    """Starts the fork server and, through it, the nodes. Its own errors go to the first log."""

    def __init__(self, launches: Sequence[Launch]) -> None:
        self._codes: dict[int, int | None] = {}
        for launch in launches:
            Path(launch.log).write_bytes(b"")
        with open(launches[0].log, "ab") as log:
            self.process = subprocess.Popen(
                python_command(__name__),
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=launches[0].environ,
                # An interrupt at the terminal is for the parent, which ends the nodes in order.
                start_new_session=True,
                preexec_fn=dying_with_parent(),
            )
        assert self.process.stdin is not None
        with suppress(BrokenPipeError), self.process.stdin as orders:
            # Unlike JSON, a pickle can hold variables that are not valid UTF-8.
            left = pickle.dumps([tuple(launch) for launch in launches])
            while left:
                left = left[orders.write(left) :]
        while len(self._codes) < len(launches) and self._read(None):
            pass

    @property
    def pids(self) -> list[int]:
        """The nodes' process ids, in the order of the launches. Fewer if the server has failed."""
        return list(self._codes)

    def exit_code(self, pid: int, timeout_s: float = 0) -> int | None:
        """Returns a node's exit code, or minus the signal that ended it.

        Returns None if the node still runs after ``timeout_s``.
        """
        deadline = time.monotonic() + timeout_s
        while self._codes[pid] is None and self._read(max(0, deadline - time.monotonic())):
            pass
        return self._codes[pid]

    def send_signal(self, pid: int, number: int) -> None:
        """Sends a signal to a node, unless the node has ended."""
        if self.exit_code(pid) is None:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def close(self) -> None:
        """Kills the nodes that are left, and waits until they and the server have ended."""
        for pid in self.pids:
            self.send_signal(pid, signal.SIGKILL)
        while self._read(None):
            pass

    def _read(self, timeout_s: float | None) -> bool:
        """Takes one report. Returns False if none came in time, or the server has ended."""
        reports = self.process.stdout
        assert reports is not None
        if reports.closed:
            return False
        with selectors.PollSelector() as selector:
            selector.register(reports, selectors.EVENT_READ)
            if not selector.select(timeout_s):
                return False
        if line := reports.readline():
            pid, code = json.decode(line)
            self._codes[pid] = code
            return True
        reports.close()
        self.process.wait()
        self._codes |= {pid: -signal.SIGKILL for pid, code in self._codes.items() if code is None}
        return False


def main() -> None:
    gc.disable()  # Imports make no garbage. Each node enables the collector again.
    importlib.import_module("p2pkv.commands.serving")
    launches = [Launch(*fields) for fields in pickle.load(sys.stdin.buffer)]
    die_with_server = dying_with_parent()
    for launch in launches:
        if (pid := os.fork()) == 0:
            die_with_server()
            _become(launch)
            bare_node.main(as_json=True)
            return
        _report(pid, None)
    for _ in launches:
        pid, status = os.wait()
        _report(pid, os.waitstatus_to_exitcode(status))


def _report(pid: int, exit_code: int | None) -> None:
    os.write(STDOUT, json.encode((pid, exit_code)) + b"\n")


def _become(launch: Launch) -> None:
    """Gives a forked process the session, files, environment and title of its node."""
    os.setsid()
    with open(os.devnull, "rb") as nothing, open(launch.log, "ab") as log:
        os.dup2(nothing.fileno(), STDIN)
        os.dup2(log.fileno(), STDOUT)
        os.dup2(log.fileno(), STDERR)
    os.environ.clear()
    os.environ.update(launch.environ)
    _set_title(f"p2pkv node {launch.node_id}")


def _set_title(title: str) -> None:
    """Overwrites the command line that ``ps`` shows. Python works with a copy of it."""
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    start, end = int(fields[45]), int(fields[46])  # These are arg_start and arg_end of proc(5).
    if start and len(title) < end - start:
        ctypes.memmove(start, title.encode().ljust(end - start, b"\0"), end - start)


if __name__ == "__main__":
    main()
