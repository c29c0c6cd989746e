"""Embeds a node in a blocking program by running the node's event loop on a dedicated thread."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from contextlib import suppress
from types import TracebackType
from typing import Any, Self, TypeVar

from p2pkv.client import TIMEOUT_S, Client
from p2pkv.clock import Seconds
from p2pkv.config import NodeConfig
from p2pkv.errors import ClosedClient, ForkedClient
from p2pkv.host.finalizers import defer_if_on_own_thread
from p2pkv.host.thread_pool import ThreadPool
from p2pkv.node import Node
from p2pkv.server.lifecycle.exit_hooks import _loop_threads

T = TypeVar("T")

_EXIT_WAIT_S = 2.0
"""The program's exit waits this long for a blocked event loop to stop."""


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop: uvloop's if that is installed, and otherwise asyncio's."""
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    return loop


class NodeThread:
    """Runs a ``Node`` for a program that has no event loop.

    ``with NodeThread(config) as node:`` serves the node's buckets until the block exits, and raises
    the same errors as ``Node.start``. A node that was started serves until ``leave`` or ``stop`` is
    called, whether or not the program keeps this object. It leaves the cluster when the program
    exits.

    The garbage collector may run a ``__del__`` on one of p2pkv's threads, which cannot wait for the
    node. There, ``leave``, ``stop``, ``drain`` and ``prepare_restart`` return immediately, the last
    two with False, and are carried out in order in the background.

    A request from such a ``__del__`` blocks the thread. If that is the node's own thread, the node
    stalls until the call times out, so pass the work to a thread of your own through a
    ``queue.SimpleQueue``. p2pkv recognizes its threads by the prefix ``p2pkv-``, so do not give
    that to yours.

    At the end of ``with``, at exit and at SIGTERM, the node waits at most 5 s for etcd or dead
    peers, and 15 s for a paused peer. It logs a warning if buckets are lost. Keeping its memory and
    flushing the disk may take longer. A handover costs CPU time per bucket, so test fixtures shut
    down faster with ``bucket_count=64``.
    """

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._loop = new_event_loop()
        self._loop.set_default_executor(ThreadPool(thread_name_prefix="p2pkv-jobs"))
        self._thread = threading.Thread(target=self._run, name="p2pkv-node", daemon=True)
        self._pid = os.getpid()
        self._node: Node | None = None
        self._ended_at_exit = False
        """Later ``atexit`` handlers may still call this object, but its event loop is closed."""

    @property
    def node(self) -> Node:
        """The running node, which belongs to the thread's event loop. Raises ClosedClient if the
        node is not running."""
        if self._node is None:
            raise ClosedClient("the node is not running")
        return self._node

    def start(self) -> None:
        """Join the cluster, and return once the node serves requests."""
        self._thread.start()
        _loop_threads.add(self._end_at_exit)
        try:
            self._call(self._start)
        except BaseException:
            self._end()
            raise

    async def _start(self) -> None:
        node = Node(self._config)
        await node.start()
        self._node = node

    def client(self, timeout: Seconds = TIMEOUT_S) -> Client:
        """Return a thread-safe blocking client. See ``Node.client``."""
        return self.node._client(Client, timeout)

    def drain(self, timeout_s: Seconds | None = None) -> bool:
        """Hand all buckets over to the other nodes. See ``Node.drain``."""
        node = self._own_node()
        if self._ended_at_exit or defer_if_on_own_thread(lambda: self.drain(timeout_s)):
            return False
        return self._call(lambda: node.drain(timeout_s))

    def prepare_restart(self) -> bool:
        """Announce a restart, and hand buckets to their backups. See ``Node.prepare_restart``."""
        node = self._own_node()
        if defer_if_on_own_thread(self.prepare_restart):
            return False
        return self._call(node.prepare_restart)

    def _own_node(self) -> Node:
        node = self.node
        if os.getpid() != self._pid:
            raise ForkedClient("the node runs in the parent process")
        return node

    def leave(self) -> None:
        """Leave the cluster gracefully, like ``Node.leave``. Does nothing in a forked process."""
        self._leave_by(Node.leave)

    def _leave_by(self, leave: Callable[[Node], Coroutine[Any, Any, None]]) -> None:
        if self._ended_at_exit or defer_if_on_own_thread(lambda: self._leave_by(leave)):
            return
        try:
            if (node := self._node) is not None and os.getpid() == self._pid:
                with suppress(CancelledError):  # Stopped by another thread or a signal.
                    self._call(lambda: leave(node))
        finally:
            self.stop()

    def stop(self) -> None:
        """Leave immediately, as ``Node.stop`` does. In a forked process this does nothing."""
        if os.getpid() != self._pid or defer_if_on_own_thread(self.stop):
            return
        node, self._node = self._node, None
        if node is not None and not self._ended_at_exit:
            try:
                self._call(node.stop)
            finally:
                self._end()

    def _call(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        if self._ended_at_exit:
            raise ClosedClient("the node is not running")
        return asyncio.run_coroutine_threadsafe(make(), self._loop).result()

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_forever()
        finally:
            while tasks := asyncio.all_tasks(self._loop):  # The stopped node will not finish them.
                for task in tasks:
                    task.cancel()
                self._loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
            self._loop.run_until_complete(self._loop.shutdown_asyncgens())
            self._loop.close()

    def _end(self, timeout_s: float | None = None) -> None:
        with suppress(KeyError):  # A second ``stop`` would interrupt the loop's cleanup.
            _loop_threads.remove(self._end_at_exit)
            self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(timeout_s)

    def _end_at_exit(self) -> None:
        self._ended_at_exit = True
        self._end(_EXIT_WAIT_S)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._leave_by(lambda node: node.__aexit__(kind, error, trace))
