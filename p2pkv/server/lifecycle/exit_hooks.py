"""Shuts down embedded nodes gracefully when their program exits or receives SIGTERM.

SIGTERM is intercepted only while the program neither handles nor ignores it. The intercepting
handler is invisible to Python's ``signal`` module (``_native/sigterm.c``). It terminates the
process once the last node has stopped, or at the latest about ``drain_timeout_s`` plus ``STOP_S``
after the signal. A program with its own SIGTERM handler decides when to exit, and its nodes shut
down at that exit.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import math
import multiprocessing
import multiprocessing.util
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from p2pkv._native.library import lib
from p2pkv.config import NodeConfig
from p2pkv.host.forks import after_fork
from p2pkv.host.thread_pool import ThreadPool
from p2pkv.server.lifecycle.life import Lifecycle

log = logging.getLogger("p2pkv.node")

POLL_S = 0.2
"""How often a node checks for SIGTERM, and whether its default action has been restored."""
BEGIN_S = 5
"""The program exits anyway if no node starts leaving within this time (a blocked event loop)."""
STOP_S = 30
"""A node has this long to stop, in addition to ``drain_timeout_s``."""
LIMIT_MAX_S = 7 * 86400
"""The upper bound on the shutdown timeout, so that it cannot overflow a timer."""


class ExitHook:
    """Makes one node leave when its program exits. Create it on the node's event loop."""

    def __init__(self, config: NodeConfig, lifecycle: Lifecycle) -> None:
        self.limit_s = math.ceil(min(config.drain_timeout_s + STOP_S, LIMIT_MAX_S))
        self._name = config.node_id
        self._lifecycle = lifecycle
        self._loop = asyncio.get_running_loop()
        self._hurry = asyncio.Event()
        self._leaving: asyncio.Task[None] | None = None
        self._started, self._ended = threading.Event(), threading.Event()
        _program.add(self)
        self._look()

    def on_end(self) -> None:
        """Notes that the node has stopped. After SIGTERM, the process exits with its last node."""
        self._next_look.cancel()
        _program.remove(self)
        self._started.set()
        self._ended.set()

    def _look(self) -> None:
        self._next_look = self._loop.call_later(POLL_S, self._look)
        if signals := _program.signals():
            self._begin(hurry=signals > 1)

    def _begin(self, hurry: bool) -> None:
        if hurry:
            self._hurry.set()
        if self._leaving is None:
            self._leaving = self._loop.create_task(self._leave())
            self._started.set()

    async def _leave(self) -> None:
        try:
            await self._lifecycle.exit(self._hurry)
        except Exception as e:
            log.warning(
                "node %s did not shut down cleanly, so its values may be lost: %s", self._name, e
            )

    def begin_at_exit(self, hurry: bool) -> None:
        """Asks the node to leave, from outside its event loop."""
        with suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(self._loop.set_default_executor, ThreadPool())
            self._loop.call_soon_threadsafe(self._begin, hurry)

    def wait(self, since_s: float) -> None:
        """Waits until the node has stopped, and runs its event loop if nobody else does."""
        while not (self._ended.is_set() or self._loop.is_closed()):
            if time.monotonic() - since_s > (self.limit_s if self._started.is_set() else BEGIN_S):
                log.warning(
                    "the program is exiting before node %s has left the cluster, so its values may "
                    "be lost; stop the node before exiting",
                    self._name,
                )
                return
            if self._loop.is_running() or self._ended.is_set():
                self._ended.wait(POLL_S)
            else:
                self._loop.run_until_complete(asyncio.sleep(POLL_S))


class _Program:
    """The registry of this process's running nodes."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._lock = threading.RLock()
        self._nodes: list[ExitHook] = []
        self._had_node = self._is_postponed = False

    def add(self, node: ExitHook) -> None:
        with self._lock:
            self._nodes.append(node)
            if not self._had_node and _skips_atexit():
                multiprocessing.util.Finalize(None, self._on_worker_exit, exitpriority=0)
            self._had_node = True

    def remove(self, node: ExitHook) -> None:
        with self._lock:
            self._nodes.remove(node)
            if not self._nodes:
                lib.p2pkv_sigterm_release()

    def signals(self) -> int:
        """Returns the number of SIGTERMs received, and if any, grants the nodes time to stop."""
        with self._lock:
            count: int = lib.p2pkv_sigterm_watch(BEGIN_S)
            if count and not self._is_postponed:
                self._is_postponed = True
                lib.p2pkv_sigterm_postpone(max(node.limit_s for node in self._nodes))
        return count

    def leave(self, hurry: bool = False) -> None:
        """Stops all nodes concurrently, so that none hands its values to another of them."""
        nodes, now = list(self._nodes), time.monotonic()
        try:
            for node in nodes:
                node.begin_at_exit(hurry)
            for node in nodes:
                node.wait(now)
        except (KeyboardInterrupt, SystemExit):  # A signal handler requests the exit again.
            if not hurry:
                self.leave(hurry=True)
        with self._lock:
            lib.p2pkv_sigterm_release()

    def _on_worker_exit(self) -> None:
        """Stops the nodes of a forked worker after its other threads have finished.

        Older Pythons call this before they join the threads, so a new thread waits for them. Newer
        Pythons call it afterwards, and would not wait for a new thread.
        """
        if threading.main_thread().is_alive():
            threading.Thread(target=self._leave_last, name="p2pkv-exit", daemon=False).start()
        else:
            self.leave()

    def _leave_last(self) -> None:
        """Emulates ``atexit``: stops the nodes once all other non-daemon threads have finished."""
        me = threading.current_thread()
        while self._nodes and any(
            each is not me and not each.daemon and each.is_alive() for each in threading.enumerate()
        ):
            time.sleep(POLL_S)
        self.leave()


def _skips_atexit() -> bool:
    """Returns True in a forked worker of ``multiprocessing``, which exits by ``os._exit``."""
    is_worker = multiprocessing.parent_process() is not None
    return is_worker and multiprocessing.get_start_method(allow_none=True) != "spawn"


def _stop_loop_threads() -> None:
    for stop in _loop_threads.copy():
        stop()


_program = _Program()
_loop_threads: set[Callable[[], None]] = set()
"""A function for each ``NodeThread`` that stops its thread, once the nodes have left.

uvloop's callbacks crash the process if they run after the interpreter was finalized.
"""
atexit.register(_stop_loop_threads)
after_fork(_loop_threads.clear)
# ``atexit`` handlers run in reverse order, so those that the program registers later can still use
# its nodes.
atexit.register(_program.leave)
after_fork(_program.reset)
