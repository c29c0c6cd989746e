"""Starts the tests' nodes from one fork server, which spares each of them a second of imports."""

from __future__ import annotations

import atexit
import functools
import os
import signal
import subprocess
import tempfile
import threading
from pathlib import Path

from p2pkv.commands.fork_server import ForkServer, Launch
from p2pkv.testing.waiting import TIMEOUT_S, wait_for

_lock = threading.RLock()
"""A finalizer may ask for an exit code while its thread holds this."""


@functools.cache
def prepare() -> ForkServer:
    """Starts the server once. The first call belongs on the main thread, with which it ends."""
    assert threading.current_thread() is threading.main_thread()
    environ = {name: value for name, value in os.environ.items() if not name.startswith("P2PKV_")}
    environ["P2PKV_DIRECTORY"] = os.devnull  # No client may find a cluster of this machine.
    log = Path(tempfile.mkdtemp(prefix="p2pkv-forks-")) / "log"
    server = ForkServer(environ, log)

    @atexit.register
    def close() -> None:
        server.close()
        log.unlink()
        log.parent.rmdir()

    return server


class Forked:
    """A node's process, with those methods of ``subprocess.Popen`` that a cluster needs."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._code: int | None = None

    def poll(self) -> int | None:
        if self._code is None:  # A later node may get the same id.
            with _lock:
                self._code = prepare().exit_code(self.pid)
        return self._code

    def wait(self, timeout: float = TIMEOUT_S) -> int:
        try:
            wait_for(lambda: self.poll() is not None, "the process ends", timeout)
        except TimeoutError:
            raise subprocess.TimeoutExpired(str(self.pid), timeout) from None
        return self._code

    def kill(self) -> None:
        with _lock:
            prepare().send_signal(self.pid, signal.SIGKILL)


def start_node(name: str, log: Path, environ: dict[str, str]) -> Forked:
    with _lock:
        server = prepare()
        server.launch([Launch(name, str(log), environ)])
        assert name in server.pids, "the fork server has ended"
        return Forked(server.pids[name])
