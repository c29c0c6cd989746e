"""What a program drops without closing it is given back all the same, and nobody waits for that.

The garbage collector may come to it in any thread, whatever locks that holds at the moment. So what
may take time is done *aside*, on a thread of its own.
"""

from __future__ import annotations

import _thread
import logging
import os
import sys
import threading
import warnings
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import zmq

from p2pkv.host import descriptors

log = logging.getLogger(__name__)

DESCRIPTORS: Final = 12
"""Of a context (six) and a monitored socket (four), and some for other threads meanwhile."""


def aside(end: Callable[[], object]) -> None:
    """Run it on a thread that nobody waits for, at the interpreter's exit neither.

    ``threading`` waits for a thread to begin, and takes locks that the caller may have: so another
    thread starts it.
    """
    if not sys.is_finalizing():
        with suppress(RuntimeError):  # no more threads, since the process ends
            _thread.start_new_thread(_start, (end,))


def _start(end: Callable[[], object]) -> None:
    with suppress(RuntimeError):
        threading.Thread(target=_run, args=(end,), name="p2pkv-closing", daemon=True).start()


def _run(end: Callable[[], object]) -> None:
    try:
        end()
    except Exception:
        log.warning("what was dropped could not be closed in order", exc_info=True)


def watch(
    owner: object, end: Callable[[], object], warn: bool = True
) -> weakref.finalize[..., Any]:
    """Call ``end`` once nobody uses ``owner`` any more, in whatever thread that is noticed.

    ``end`` must not know the owner, and must not wait. To be detached when the owner is closed. At
    the interpreter's exit, and in a forked process, nothing is done. With ``warn``, dropping the
    owner also issues a ResourceWarning.
    """
    watching = weakref.finalize(owner, _drop, end, type(owner).__name__, os.getpid(), warn)
    watching.atexit = False
    return watching


def _drop(end: Callable[[], object], name: str, pid: int, warn: bool) -> None:
    if os.getpid() != pid:
        return
    end()
    if warn:
        warnings.warn(f"{name} was dropped without being closed", ResourceWarning, stacklevel=3)


class _Socket(zmq.Socket[bytes]):
    """One that may be dropped while it is monitored.

    What it has to tell goes to a socket that is dropped with it. If that went first, the thread
    that does everything for the context would wait for another for ever.
    """

    def close(self, linger: int | None = None) -> None:
        monitor = self._monitor_socket  # kept until nothing is told any more
        if monitor is not None and not self.closed and self.context.usable:
            self.disable_monitor()
        super().close(linger)


class ZmqContext(zmq.Context[zmq.Socket[bytes]]):
    """A context that may be dropped while sockets are open, also in one reference cycle with them.

    That of ``zmq`` waits then for sockets that it does not know any more. Raises TooManyOpenFiles
    without room for a first connection: ``zmq`` would end the process.
    """

    _socket_class = _Socket
    _made_by = 0
    """The process."""

    def __init__(self) -> None:
        descriptors.require(DESCRIPTORS, "a connection to a node")
        self._made_by = os.getpid()
        super().__init__()

    @property
    def usable(self) -> bool:
        """Whether this is the process that made it."""
        return os.getpid() == self._made_by

    def __del__(self) -> None:
        if self._made_by and not self.closed and self.usable:
            aside(self.term)
