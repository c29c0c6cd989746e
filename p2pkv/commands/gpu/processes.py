"""Runs a check in one subprocess per GPU, like an engine's ranks, and survives their failures.

Each subprocess has a socket to the parent. It reads lines that hold either a check's function name
or ``go``, which releases it from a barrier. It writes JSON lines: ``{"row": ...}`` for a result,
``{"waits": true}`` on reaching a barrier, and ``{"done": true}`` at the end of the check. A
subprocess that writes ``{"error": ...}`` is killed, because its CUDA context may be corrupt.
"""

from __future__ import annotations

import json
import os
import selectors
import signal
import socket
import subprocess
import tempfile
import time
from contextlib import suppress
from typing import Any

import msgspec

from p2pkv.commands.gpu.plan import GpuCheck, GpuSetup
from p2pkv.commands.gpu.rows import GpuRow, failure
from p2pkv.host.processes import python_command

STACKS_SIGNAL = signal.SIGUSR1
"""The signal that makes a check's subprocess dump its threads' stack traces to its log."""
STACKS_S = 1.0
POLL_S = 0.2
END_S = 30.0
LOG_LINES_MAX = 200
LOG_BYTES_MAX = 64 << 10


class _Process:
    def __init__(self, gpu: int, setup: GpuSetup) -> None:
        self.gpu = gpu
        self.socket, theirs = socket.socketpair()
        self._log = tempfile.TemporaryFile("a+b")  # noqa: SIM115 - ``close`` closes it.
        self._log_start = 0
        self._unread = b""
        arguments = [str(theirs.fileno()), str(gpu), msgspec.json.encode(setup).decode()]
        with theirs:
            self.child = subprocess.Popen(
                [*python_command("p2pkv.commands.gpu.checks"), *arguments],
                stdin=subprocess.DEVNULL,
                stdout=self._log,
                stderr=self._log,
                env={**os.environ, "PYTHONUNBUFFERED": "1"},
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )
        self.socket.setblocking(False)

    def send(self, line: str) -> None:
        with suppress(OSError):  # ``messages`` reports its exit.
            self.socket.sendall(line.encode() + b"\n")

    def messages(self) -> list[dict[str, Any]]:
        """Returns new messages from the subprocess, followed by an error if it has exited."""
        code = self.child.poll()
        with suppress(OSError):
            while data := self.socket.recv(1 << 16):
                self._unread += data
        *lines, self._unread = self._unread.split(b"\n")
        messages = [json.loads(line) for line in lines]
        if code is not None:
            how = f"on signal {-code}" if code < 0 else f"with code {code}"
            messages.append({"error": f"its process exited {how}"})
        return messages

    def take_log(self) -> list[str]:
        """Returns the end of what the process has printed since the last call."""
        end = os.fstat(self._log.fileno()).st_size
        start, self._log_start = max(self._log_start, end - LOG_BYTES_MAX), end
        text = os.pread(self._log.fileno(), end - start, start).decode(errors="replace")
        return text.splitlines()[-LOG_LINES_MAX:]

    def kill(self) -> None:
        """Kills the whole process group, including any compilers that an engine has started."""
        if self.child.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self.child.pid, signal.SIGKILL)

    def close(self, until: float) -> None:
        # A process that hangs in the driver may never exit.
        with suppress(subprocess.TimeoutExpired):
            self.child.wait(max(0.0, until - time.monotonic()))
        self.socket.close()
        self._log.close()


class GpuProcesses:
    """One subprocess per GPU. They are reused between checks, and all replaced if one fails."""

    def __init__(self, setup: GpuSetup, gpus: int) -> None:
        self._setup, self._gpus = setup, gpus
        self._processes: list[_Process] = []
        self.logs: dict[str, list[str]] = {}
        """The output of successful checks, keyed by check name and GPU."""

    def run(self, check: GpuCheck) -> list[tuple[int, GpuRow]]:
        """Returns the rows of a check, each with the number of its GPU."""
        if not check.on_each_gpu:
            self.close()
        for gpu in range(len(self._processes), self._gpus if check.on_each_gpu else 1):
            self._processes.append(_Process(gpu, self._setup))
        for process in self._processes:
            process.send(check.function)
        rows = self._follow(check)
        if not check.on_each_gpu or any("error" in row for _, row in rows):
            self.close()
        return rows

    def _follow(self, check: GpuCheck) -> list[tuple[int, GpuRow]]:
        rows: list[tuple[int, GpuRow]] = []
        working, waiting = list(self._processes), list[_Process]()
        deadline = time.monotonic() + check.limit_s

        def fail(process: _Process, error: str) -> None:
            rows.append((process.gpu, failure(check.name, error, process.take_log())))
            process.kill()
            working.remove(process)

        while working:
            _await_messages(working)
            for process in list(working):
                for message in process.messages():
                    if "row" in message:
                        rows.append((process.gpu, message["row"]))
                        continue
                    if "error" in message:
                        fail(process, message["error"])
                        break
                    working.remove(process)
                    if "waits" in message:
                        waiting.append(process)
                    elif log := process.take_log():
                        self.logs[f"{check.name}, GPU {process.gpu}"] = log
                    break
            if working and time.monotonic() > deadline:
                for process in working:
                    process.child.send_signal(STACKS_SIGNAL)
                time.sleep(STACKS_S)
                for process in list(working):
                    fail(process, f"it did not finish within {check.limit_s:g} s")
                deadline = time.monotonic() + check.limit_s  # Restart it for those at the barrier.
            if not working:
                working, waiting = waiting, []
                for process in working:
                    process.send("go")
        return rows

    def close(self) -> None:
        processes, self._processes = self._processes, []
        for process in processes:
            process.kill()
        until = time.monotonic() + END_S
        for process in processes:
            process.close(until)


def _await_messages(processes: list[_Process]) -> None:
    with selectors.PollSelector() as selector:
        for process in processes:
            selector.register(process.socket, selectors.EVENT_READ)
        selector.select(POLL_S)
