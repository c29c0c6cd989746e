"""What gRPC needs before it is used, as it does not say so itself.

It ends the process where it gets no descriptor. In a process that was forked while it was in use,
it takes what is meant for the parent, whose session in etcd ends by that; and its own handlers of
forks may end the child. Where threads are greenlets, its poller never lets another one run.
"""

from __future__ import annotations

import logging
import os
import sys
from typing import Final
from weakref import WeakSet

from p2pkv.errors import ConfigError, ForkedClient
from p2pkv.host import descriptors

DESCRIPTORS: Final = 16
"""Its own 7, sockets for each address of an endpoint, and some for other threads meanwhile."""

FORK_SUPPORT: Final = "GRPC_ENABLE_FORK_SUPPORT"
"""Read when the first channel is made. Python's part of gRPC takes it for 0 unless it is set, the
core for 1, and both together start threads in a child that was only forked."""

_users: WeakSet[object] = WeakSet()
_inherited = False


def begin(user: object) -> None:
    """``user`` is about to make channels. Raises TooManyOpenFiles, ForkedClient, ConfigError."""
    if (patcher := _thread_patcher()) is not None:
        raise ConfigError(
            f"etcd cannot be asked in this process: {patcher} has patched its threads, and gRPC "
            "would block all of them; give a client seeds (P2PKV_SEEDS) in place of "
            "etcd_endpoints, and run nodes in processes of their own",
            "etcd.endpoints",
        )
    if _inherited:
        raise ForkedClient(
            "etcd cannot be asked in this process: it was forked from one that was connected to "
            "etcd; start it by multiprocessing's 'spawn' or 'forkserver', or give a client seeds"
        )
    descriptors.require(DESCRIPTORS, "a connection to etcd")
    os.environ.setdefault(FORK_SUPPORT, "0")
    logging.getLogger("asyncio").addFilter(_matters)
    _users.add(user)


def end(user: object) -> None:
    """Its channels are closed."""
    _users.discard(user)


def _thread_patcher() -> str | None:
    """Returns the name of the library that has replaced threads by greenlets, if one has."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        return "gevent"
    return "eventlet" if eventlet is not None and eventlet.is_monkey_patched("thread") else None


def _matters(record: logging.LogRecord) -> bool:
    """gRPC wakes all loops of a process by one socket. It fails, without harm, in those that come
    second, and where it has the end of a cancelled call for a loop that is closed by now."""
    error = record.exc_info[1] if record.exc_info else None
    harmless = isinstance(error, OSError) or str(error) == "Event loop is closed"
    return not (harmless and "PollerCompletionQueue" in str(record.msg))


def _in_child() -> None:
    global _inherited
    _inherited = _inherited or bool(_users)


os.register_at_fork(after_in_child=_in_child)
