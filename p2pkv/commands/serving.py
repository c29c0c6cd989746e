"""Runs one node in this process, from startup until a signal stops it.

``server/lifecycle/life.py`` decides how the node handles a signal.
"""

from __future__ import annotations

import asyncio
import errno
import gc
import logging
import os
import sys

from p2pkv.commands.output import FAILED, OK, print_json
from p2pkv.config import NodeConfig
from p2pkv.host.systemd import Systemd
from p2pkv.node import Node
from p2pkv.node_thread import new_event_loop
from p2pkv.server.lifecycle.life import End, unless
from p2pkv.server.lifecycle.signals import StopSignals
from p2pkv.server.monitoring import logs, stderr

log = logging.getLogger("p2pkv.node")


def run(
    config: NodeConfig, as_json: bool, log_level: str = "info", log_format: str = "text"
) -> None:
    """Runs the node in this process, and exits the process when the node has exited."""
    logs.start(log_format, log_level, cluster=config.cluster, source=config.node_id)
    stderr.report_crashes()
    gc.freeze()  # Garbage collections then skip the imported modules.
    gc.enable()
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        end = runner.run(serve(config, as_json))
    if as_json:
        event = {"event": "stopped", "drained": end is End.DRAINED}
        print_json(event | {"restarting": True} if end is End.RESTARTING else event)
    sys.exit(FAILED if end.is_failure else OK)


async def serve(config: NodeConfig, as_json: bool) -> End:
    """Runs the node until a signal or a failure stops it, and returns how it stopped."""
    node, signals, systemd = Node(config), StopSignals(), Systemd()
    alive = asyncio.create_task(systemd.show_life())
    try:
        await unless(signals.leave, node.start(leave_at_exit=False))
        if not signals.leave.is_set():
            _announce(node, as_json)
            systemd.ready()
            await unless(signals.leave, node.wait())
        systemd.stopping()
        end = await node.lifecycle.leave(signals.hurry, systemd.closing)
    finally:
        signals.close()
        alive.cancel()
        systemd.close()
    log.info("stopped")
    return end


def _announce(node: Node, as_json: bool) -> None:
    log.info("%s serves at %s", node.member, node.endpoint)
    if node.http_url:
        log.info("status page and /metrics at %s", node.http_url)
    if as_json:
        event = {"event": "ready", "member": str(node.member), "endpoint": node.endpoint}
        try:
            print_json({**event, "pid": os.getpid(), "http": node.http_url or None})
        except OSError as e:  # Exiting because the log's disk is full would lose the cache.
            if e.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
