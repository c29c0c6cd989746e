"""Checks that gRPC can be used safely in this process, because gRPC has no such checks.

gRPC aborts the process if it cannot open a descriptor. In a process that was forked while gRPC was
in use, it consumes messages that are meant for the parent, which ends the parent's etcd session,
and its own fork handlers may crash the child. If threads are greenlets, its poller never lets
another greenlet run.
"""

from __future__ import annotations

import logging
import os
import sys
from traceback import walk_tb
from typing import Final
from weakref import WeakSet

from p2pkv.errors import ConfigError, ForkedClient
from p2pkv.host import descriptors
from p2pkv.host.forks import after_fork

DESCRIPTORS: Final = 16
"""gRPC takes 7 descriptors, and a socket for each address. The rest is spare for other threads."""

FORK_SUPPORT: Final = "GRPC_ENABLE_FORK_SUPPORT"
"""The environment variable that gRPC reads when it creates its first channel.

If it is unset, gRPC's Python layer assumes 0 while its C core assumes 1. That mismatch starts
threads in a forked child that never uses gRPC, so ``begin`` defaults it to 0.
"""

_users: WeakSet[object] = WeakSet()
_inherited = _was_used = _parent_has_used = False


def begin(user: object) -> None:
    """Checks that ``user`` may create channels now, and registers it.

    Raises TooManyOpenFiles, ForkedClient or ConfigError.
    """
    global _was_used
    if (patcher := thread_patcher()) is not None:
        raise ConfigError(
            f"cannot connect to etcd from this process: {patcher} has patched its threads, and "
            "gRPC would block all of them; run nodes in separate processes",
            "etcd.endpoints",
        )
    if _inherited:
        raise ForkedClient(
            "cannot connect to etcd from this process: it was forked from one that was connected "
            "to etcd; start it with multiprocessing's 'spawn' or 'forkserver'"
        )
    descriptors.require(DESCRIPTORS, "a connection to etcd")
    os.environ.setdefault(FORK_SUPPORT, "0")
    logging.getLogger("asyncio").addFilter(_matters)
    _users.add(user)
    _was_used = True


def end(user: object) -> None:
    """Unregisters ``user`` after it has closed its channels."""
    _users.discard(user)


def is_safe() -> bool:
    """Returns false if threads are greenlets, or if a parent used gRPC before it forked."""
    return not _parent_has_used and thread_patcher() is None


def thread_patcher() -> str | None:
    """Returns the name of the library that has replaced threads by greenlets, if one has."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        return "gevent"
    return "eventlet" if eventlet is not None and eventlet.is_monkey_patched("thread") else None


def _matters(record: logging.LogRecord) -> bool:
    """A log filter that returns false for two harmless errors of gRPC's poller.

    gRPC wakes all event loops of a process through one socket, and reading it fails in each loop
    but the first. It also fails when it delivers the end of a cancelled call to a loop that is
    closed.
    """
    _, error, traceback = record.exc_info or (None, None, None)
    harmless = isinstance(error, OSError) or str(error) == "Event loop is closed"
    # The message does not name the callback if another thread has just cancelled it.
    places = [str(record.msg), *(frame.f_code.co_name for frame, _ in walk_tb(traceback))]
    return not (harmless and any("PollerCompletionQueue" in place for place in places))


def _in_child() -> None:
    global _inherited, _parent_has_used
    # gRPC imports these modules when the program creates its first blocking channel or server.
    _parent_has_used = _was_used or "grpc._channel" in sys.modules or "grpc._server" in sys.modules
    _inherited = _inherited or bool(_users)


after_fork(_in_child)
