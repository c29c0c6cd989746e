"""Finds the threads that an object has left behind after it was closed."""

import threading

from p2pkv.testing.waiting import wait_for


def leftover_threads(before: set[threading.Thread]) -> set[str]:
    """Returns the names of the threads that run now, and did not run ``before``.

    By design, ``close`` does not wait for the thread that unmaps a node's memory. That one only has
    to end by itself.
    """
    new = set(threading.enumerate()) - before
    closing = {thread for thread in new if thread.name == "p2pkv-closing"}
    wait_for(lambda: closing.isdisjoint(threading.enumerate()), "the memory is unmapped")
    return {thread.name for thread in new - closing}
