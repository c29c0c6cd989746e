"""Runs one node in this process, from its start to the signal that ends it."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import faulthandler
import gc
import logging
import os
import signal
import sys
import time

from p2pkv.commands.output import FAILED, OK, print_json
from p2pkv.config import NodeConfig
from p2pkv.errors import ClosedClient
from p2pkv.monitoring import logs
from p2pkv.node import Node
from p2pkv.node_thread import new_event_loop

log = logging.getLogger("p2pkv.node")

STDERR = 2
TIMER_SLACK_S = 0.01
"""The event loop's timers may fire this much too early."""


class End(enum.Enum):
    DRAINED = "all buckets were handed over"
    RESTARTING = "it has stopped in order to come back"
    STOPPED = "it was told to stop at once, or was the last node"
    GAVE_UP = "others did not take its buckets within drain_timeout_s"
    LEFT_VALUES = "others took its buckets, but not all their values"


def run(
    config: NodeConfig, as_json: bool, log_level: str = "info", log_format: str = "text"
) -> None:
    """Runs the node in this process, and exits the process when the node has ended."""
    logs.start(log_format, log_level, cluster=config.cluster, source=config.node_id)
    faulthandler.enable(file=STDERR)  # If native code crashes, this prints where.
    gc.freeze()  # Garbage collections then skip the imported modules.
    gc.enable()
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        end = runner.run(serve(config, as_json))
    if as_json:
        event = {"event": "stopped", "drained": end is End.DRAINED}
        print_json(event | {"restarting": True} if end is End.RESTARTING else event)
    sys.exit(FAILED if end in (End.GAVE_UP, End.LEFT_VALUES) else OK)


async def serve(config: NodeConfig, as_json: bool) -> End:
    """Runs the node until a signal or a failure ends it, and returns how it ended."""
    node = Node(config)
    signals = _Signals()
    starting = asyncio.create_task(node.start())
    await _first(starting, signals.leave)
    if not starting.done():
        await asyncio.gather(node.stop(), starting)  # Both raise the error that ended the start.
        return End.RESTARTING if node.comes_back else End.STOPPED
    await starting
    _announce(node, as_json)
    running = asyncio.create_task(node.wait())
    await _first(running, signals.leave)
    end = End.STOPPED
    if not running.done() and not signals.stop.is_set():
        end = await (_prepare_restart if node.comes_back else _drain)(node, signals.stop)
    await node.stop()
    await running
    signals.close()
    log.info("stopped")
    return End.RESTARTING if node.comes_back else end


class _Signals:
    """Turns signals into two requests: ``leave`` hands buckets over first, ``stop`` does not."""

    def __init__(self) -> None:
        self.leave = asyncio.Event()
        self.stop = asyncio.Event()
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._on_terminate)
        loop.add_signal_handler(signal.SIGINT, self._on_interrupt)

    def close(self) -> None:
        """Ignores further signals, so that one cannot change the exit code after the node's end."""
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().remove_signal_handler(number)
            signal.signal(number, signal.SIG_IGN)

    def _on_terminate(self) -> None:
        if self.leave.is_set():
            self.stop.set()
        self.leave.set()

    def _on_interrupt(self) -> None:
        self.stop.set()
        self.leave.set()


async def _first(task: asyncio.Task[None] | asyncio.Task[bool], event: asyncio.Event) -> None:
    """Waits for the task or the event, whichever comes first."""
    waiting = asyncio.create_task(event.wait())
    await asyncio.wait({task, waiting}, return_when=asyncio.FIRST_COMPLETED)
    waiting.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await waiting


def _announce(node: Node, as_json: bool) -> None:
    log.info("%s serves at %s", node.member, node.endpoint)
    if node.http_url:
        log.info("status page and /metrics at %s", node.http_url)
    if as_json:
        event = {"event": "ready", "member": str(node.member), "endpoint": node.endpoint}
        print_json({**event, "pid": os.getpid(), "http": node.http_url or None})


async def _outcome(task: asyncio.Task[bool], stop: asyncio.Event) -> bool | None:
    """Returns the task's result, or cancels it and returns None if ``stop`` is set first."""
    await _first(task, stop)
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        return await task
    return None


async def _prepare_restart(node: Node, stop: asyncio.Event) -> End:
    wait_s = node.config.restart_timeout_s
    log.info("stopping in order to come back within %g s; a second signal stops at once", wait_s)
    with contextlib.suppress(ClosedClient):  # The node has just stopped by itself.
        await _outcome(asyncio.create_task(node.prepare_restart()), stop)
    return End.STOPPED


async def _drain(node: Node, stop: asyncio.Event) -> End:
    log.info("handing the buckets over; a second signal stops at once")
    disk_s = node.stats().figures.get("disk_value_bytes", 0) / node.config.move_bytes_per_s
    if disk_s > node.config.drain_timeout_s:
        log.warning("the disk needs %d s to move, more than drain_timeout_s: see disk.md", disk_s)
    deadline = time.monotonic() + node.config.drain_timeout_s
    drained = await _outcome(asyncio.create_task(node.drain()), stop)
    if drained is None:
        return End.STOPPED
    if drained:
        return End.DRAINED
    metrics = node.stats().figures
    held, left = int(metrics["buckets_owned"]), int(metrics["drain_values_left_behind"])
    if left and not held:
        log.warning("%d values were not handed over: others had no space or no disk for them", left)
        return End.LEFT_VALUES
    but = ", but for what is on disk if this node is back in time" * bool(node.config.disk_path)
    log.warning("%d buckets were not handed over; what they held is lost%s", held, but)
    return End.GAVE_UP if time.monotonic() >= deadline - TIMER_SLACK_S else End.STOPPED
