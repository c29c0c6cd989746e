"""Kills a node in the middle of an engine's load through the Mooncake shim."""

import os
import select
import signal
import threading

from process_tree import pidfd_open

from p2pkv.config import CacheConfig


def kill_during(store, method, pid):
    """The next call of the store's method loads its first key, and the others from a dead node."""
    load, lock = getattr(store, method), threading.Lock()
    alive = [pidfd_open(pid)]

    def interrupted(*columns):
        with lock:
            first = load(*[column[:1] for column in columns]) if alive else []
            if alive:
                os.kill(pid, signal.SIGKILL)
                select.select(alive, [], [], 60)
                os.close(alive.pop())
                store._ready().config = CacheConfig()  # Calls that must fail get short timeouts.
        return first + load(*[column[len(first) :] for column in columns])

    setattr(store, method, interrupted)
