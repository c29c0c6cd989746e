"""Handles SIGTERM and SIGINT for a node that runs as a standalone process."""

from __future__ import annotations

import asyncio
import signal


class StopSignals:
    """Turns SIGTERM and SIGINT into asyncio events for ``Lifecycle.leave``.

    Either signal sets ``leave``. SIGINT or a second SIGTERM also sets ``hurry``, which aborts the
    handover.
    """

    def __init__(self) -> None:
        self.leave = asyncio.Event()
        self.hurry = asyncio.Event()
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._on_terminate)
        loop.add_signal_handler(signal.SIGINT, self._on_interrupt)

    def close(self) -> None:
        """Ignores further signals, so that one cannot change the exit code after the node stops."""
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().remove_signal_handler(number)
            signal.signal(number, signal.SIG_IGN)

    def _on_terminate(self) -> None:
        if self.leave.is_set():
            self.hurry.set()
        self.leave.set()

    def _on_interrupt(self) -> None:
        self.hurry.set()
        self.leave.set()
