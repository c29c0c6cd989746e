"""The subprocess that runs the checks of ``p2pkv doctor --gpu`` on one GPU.

``commands/gpu/processes.py`` starts it, and tells it which checks to run.
"""

from __future__ import annotations

import faulthandler
import json
import logging
import os
import pkgutil
import queue
import resource
import signal
import socket
import sys
import threading
import traceback
from contextlib import suppress
from typing import Any

import msgspec

from p2pkv.commands.gpu.plan import GpuSetup
from p2pkv.commands.gpu.processes import STACKS_SIGNAL


def main(descriptor: str, device: str, setup: str) -> None:
    faulthandler.enable()
    faulthandler.register(STACKS_SIGNAL)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # A dump would have all of the node's memory.
    logging.basicConfig(format="%(levelname)s %(name)s: %(message)s")
    parent = socket.socket(fileno=int(descriptor))
    parent.set_inheritable(False)
    orders: queue.SimpleQueue[str] = queue.SimpleQueue()
    threading.Thread(target=_listen, args=[parent, orders], daemon=True).start()

    def send(message: dict[str, Any]) -> None:
        parent.sendall(json.dumps(message).encode() + b"\n")

    try:
        from p2pkv.commands.gpu.checks.rank import GpuRank  # This fails without numpy.

        rank = GpuRank(msgspec.json.decode(setup, type=GpuSetup), int(device), send, orders.get)
        while True:
            rank.run(pkgutil.resolve_name(orders.get()))
            send({"done": True})
    except Exception as error:
        traceback.print_exc()
        send({"error": f"{type(error).__name__}: {error}".strip().splitlines()[0]})


def _listen(parent: socket.socket, orders: queue.SimpleQueue[str]) -> None:
    """Queues the parent's commands. If the parent dies, kills this process to free its GPU."""
    with suppress(OSError):
        for line in parent.makefile():
            orders.put(line.strip())
    os.killpg(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    main(*sys.argv[1:])
