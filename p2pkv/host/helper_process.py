"""Runs a function in a new interpreter, which inherits no state from this process.

Starting an interpreter is slow. So a request continues after its caller has timed out, and the next
caller gets the response. The helper also stays for a few seconds, to serve retries.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from p2pkv.host.forks import leave_socket

IDLE_S: Final = 5
"""The helper exits after this long without a request, or as soon as its parent has exited."""
REQUEST_MAX_S: Final = 60
"""The helper kills itself if one request takes longer."""
MESSAGE_BYTES_MAX: Final = 128 << 10


class HelperProcess:
    """Calls a module-level function in a subprocess, which it starts on demand. Thread-safe.

    Requests travel over a socket, so they may contain secrets. They must be interchangeable, since
    a caller may get the response to another caller's request.
    """

    def __init__(self, function: Callable[[bytes], bytes]) -> None:
        self._program = (
            f"from {function.__module__} import {function.__name__} as function; "
            f"from {__name__} import serve; serve(function)"
        )
        self._lock = threading.RLock()
        self._socket: socket.socket | None = None
        self._is_pending = self._has_responded = False

    def poll(self, request: bytes) -> bytes | None:
        """Sends ``request`` unless one is in flight, and returns the response if it has arrived.

        Raises OSError if the helper cannot run.
        """
        with self._lock:
            sock = self._socket = self._socket or self._start()
            try:
                if not self._is_pending:
                    sock.send(request, socket.MSG_NOSIGNAL)
                    self._is_pending = True
                response = sock.recv(MESSAGE_BYTES_MAX)
            except BlockingIOError:
                return None
            except ConnectionError:
                response = b""
            self._is_pending = False
            if response:
                self._has_responded = True
                return response
            self._socket = None
            self._close_socket()
            if not self._has_responded:
                raise OSError(f"{_interpreter()} exited without a response; see its error output")
            return None  # It was idle for too long, and the next call starts another.

    def _start(self) -> socket.socket:
        # Servers set their search path in code, and an editable install is not on it at all.
        path = os.pathsep.join(map(str, [*sys.path, Path(__file__).parents[2]]))
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            try:
                process = subprocess.Popen(
                    [_interpreter(), "-P", "-c", self._program],
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    env=os.environ | {"PYTHONPATH": path},
                    start_new_session=True,  # Ctrl-C is meant for the program.
                )
            except BaseException:
                ours.close()
                raise
        with suppress(RuntimeError):  # Without a thread, a later Popen reaps the process.
            threading.Thread(target=process.wait, name="p2pkv-helper", daemon=True).start()
        leave_socket(ours)
        self._close_socket = weakref.finalize(self, ours.close)  # This also runs at exit.
        ours.setblocking(False)
        self._has_responded = False
        return ours


def _interpreter() -> str:
    """Returns Python's path. In a program that embeds it, ``sys.executable`` is that program."""
    if os.path.basename(sys.executable or "").startswith("python"):
        return sys.executable
    name = f"bin/python{sys.version_info.major}.{sys.version_info.minor}"
    own = os.path.join(sys.exec_prefix, name)
    return own if os.path.exists(own) else os.path.join(sys.base_exec_prefix, name)


def serve(function: Callable[[bytes], bytes]) -> None:
    """The helper's main loop."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    with socket.socket(fileno=0) as sock, suppress(TimeoutError, ConnectionError):
        sock.settimeout(IDLE_S)
        while request := sock.recv(MESSAGE_BYTES_MAX):
            signal.alarm(REQUEST_MAX_S)
            sock.send(function(request))
