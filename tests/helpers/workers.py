"""The pytest plugin that runs tests in parallel, in workers that are forked after collection.

pytest-xdist would import and collect all tests again in each worker.

A worker takes a whole file, since a file's tests share clusters. The ``timed`` tests come last, and
are handed out singly. When the run ends, for whatever reason, its remaining processes are killed.
"""

from __future__ import annotations

import ctypes
import faulthandler
import os
import signal
import sys
import tempfile
import threading
import time
import traceback
from collections import deque
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe, wait
from types import SimpleNamespace

import pytest
from process_tree import adopting_orphans, kill_descendants

WORKERS_PER_CORE = 3
"""Tests with processes wait for most of their time."""
WORKER_BYTES = 1 << 30
TEARDOWN_S = 15
"""An interrupted worker has this long to stop its clusters."""
EXIT_S = 120
"""A worker that has not exited after this long is killed, which fails the run."""


def worker_count(cores: int, free_bytes: float) -> int:
    return max(1, int(min(WORKERS_PER_CORE * cores, free_bytes / WORKER_BYTES)))


def parse_count(text: str) -> int:
    if text.isdecimal():
        return int(text)
    if text != "auto":
        raise pytest.UsageError(f"P2PKV_TEST_WORKERS or --workers = {text!r}: use a number or auto")
    from p2pkv.host import cores, free_memory

    return worker_count(cores.usable_cores(), free_memory.headroom())


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--workers", type=parse_count, help="a number of processes, or auto")


def pytest_configure(config: pytest.Config) -> None:
    config.option.workers = config.option.workers or 1
    if config.option.workers > 1:
        # The threads of torch and numpy would not survive the fork, and would spin on busy cores.
        os.environ["OMP_NUM_THREADS"] = "1"


def pytest_report_header(config: pytest.Config) -> str:
    return f"workers: {config.getoption('workers')}"


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    options = session.config.option
    if options.workers <= 1 or options.collectonly or options.usepdb or session.testsfailed:
        return None
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    pool = Pool(session)
    with adopting_orphans():
        try:
            pool.run()
        finally:
            try:
                pool.interrupt()
            finally:  # A second Ctrl-C skips the wait.
                kill_descendants()
    if session.shouldfail:
        raise session.Failed(session.shouldfail)
    return True


def batches(items: list[pytest.Item]) -> deque[list[int]]:
    """Returns the indexes of the tests, in the groups and the order in which workers take them."""
    files, timed = {}, []
    for index, item in enumerate(items):
        if item.get_closest_marker("timed") or item.get_closest_marker("long"):
            timed.append([index])
        else:
            files.setdefault(item.path, []).append(index)
    timed.sort(key=lambda batch: not items[batch[0]].get_closest_marker("slow"))
    return deque([*files.values(), *timed])


class Pool:
    """Hands out the tests, and passes the workers' reports to this process's plugins."""

    def __init__(self, session: pytest.Session) -> None:
        self._session, self._config = session, session.config
        self._queue = batches(session.items)
        self._workers: dict[int, SimpleNamespace] = {}

    def run(self) -> None:
        while (self._queue or self._workers) and not self._session.shouldfail:
            while self._queue and len(self._workers) < self._config.option.workers:
                self._fork()
            ready = wait([w.pipe for w in self._workers.values() if not w.pipe.closed], 0.1)
            for worker in self._workers.values():
                if worker.pipe in ready:
                    self._receive(worker)
            for worker, code in self._reap():
                self._receive(worker)
                if code or worker.left:
                    self._report_crash(worker, code)

    def interrupt(self) -> None:
        for pid, worker in self._workers.items():
            os.kill(pid, signal.SIGINT)
            worker.pipe.close()
        deadline = time.monotonic() + TEARDOWN_S
        while self._workers and time.monotonic() < deadline:
            time.sleep(0.05)
            self._reap()

    def _fork(self) -> None:
        ours, theirs = Pipe()
        folder = self._config._tmp_path_factory.mktemp("w")
        sys.stdout.flush()
        if (pid := os.fork()) == 0:
            for pipe in (ours, *(worker.pipe for worker in self._workers.values())):
                pipe.close()
            Worker(self._session, theirs).run_and_exit(folder)
        theirs.close()
        self._workers[pid] = SimpleNamespace(pipe=ours, folder=folder, left=deque(), last=0)
        self._assign(self._workers[pid])

    def _assign(self, worker: SimpleNamespace) -> None:
        worker.left.extend(self._queue.popleft() if self._queue else [])
        worker.pipe.send(list(worker.left))

    def _receive(self, worker: SimpleNamespace) -> None:
        load = self._config.hook.pytest_report_from_serializable
        try:
            while not worker.pipe.closed and worker.pipe.poll():
                reports = [load(config=self._config, data=data) for data in worker.pipe.recv()]
                worker.last = worker.left.popleft()
                self._log(reports)
                if not worker.left:
                    self._assign(worker)
        except (EOFError, ConnectionError):
            worker.pipe.close()

    def _reap(self) -> list[tuple[SimpleNamespace, int]]:
        """Reaps workers and orphans. Returns the former, with their exit codes."""
        exited = []
        with suppress(ChildProcessError):
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                if worker := self._workers.pop(child[0], None):
                    exited.append((worker, os.waitstatus_to_exitcode(child[1])))
        return exited

    def _report_crash(self, worker: SimpleNamespace, code: int) -> None:
        when = "in" if worker.left else "after"
        item = self._session.items[worker.left.popleft() if worker.left else worker.last]
        if worker.left:
            self._queue.appendleft(list(worker.left))
        stack = (worker.folder / "crash").read_text().partition("\nExtension modules:")[0]
        text = f"the worker exited with code {code} {when} this test\n{stack}"
        self._log([pytest.TestReport(item.nodeid, item.location, {}, "failed", text, "call")])

    def _log(self, reports: list[pytest.TestReport]) -> None:
        hook, test = self._config.hook, reports[0]
        hook.pytest_runtest_logstart(nodeid=test.nodeid, location=test.location)
        for report in reports:
            hook.pytest_runtest_logreport(report=report)
        hook.pytest_runtest_logfinish(nodeid=test.nodeid, location=test.location)


class Worker:
    """Runs batches of tests until it gets an empty one, and sends each test's reports."""

    def __init__(self, session: pytest.Session, pipe: Connection) -> None:
        self._session, self._config, self._pipe = session, session.config, pipe
        self._reports: list[object] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        dump = self._config.hook.pytest_report_to_serializable
        self._reports.append(dump(config=self._config, report=report))

    def run_and_exit(self, folder) -> None:
        code, crash = 1, (folder / "crash").open("w", buffering=1)
        try:
            faulthandler.enable(crash)
            self._config._tmp_path_factory._basetemp = folder
            self._detach()
            try:
                self._run()
            finally:
                self._tear_down()
            code = 0
        except BaseException:
            traceback.print_exc(file=crash)
        finally:
            # Unlike os._exit, this finalizes the interpreter and the native libraries, so that a
            # crash there is reported. Unlike sys.exit, it does not unwind into the parent's pytest.
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(EXIT_S)
            ctypes.pythonapi.Py_Exit(code)

    def _tear_down(self) -> None:
        failed_threads = []
        threading.excepthook = failed_threads.append
        self._session._setupstate.teardown_exact(None)
        if (coverage := sys.modules.get("coverage")) and (running := coverage.Coverage.current()):
            running.stop()
            running.save()  # pytest-cov combines the files of all processes.
        if failed_threads:
            raise failed_threads[0].exc_value

    def _detach(self) -> None:
        """Stops sharing the session, the terminal reporter and the capture files of the parent."""
        # Linux shares out the cores by session (autogroup in sched(7)), and each node has one. In
        # a common session, all workers together would get as much time as a single node.
        os.setsid()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        plugins, writer = self._config.pluginmanager, self._config.get_terminal_writer()
        plugins.unregister(name="terminalreporter")
        plugins.register(type("Silent", (), {"_tw": writer})(), "terminalreporter")
        plugins.register(self)
        if self._config.option.capture == "fd":
            capture = plugins.get_plugin("capturemanager")
            capture.resume_global_capture()
            for stream in (sys.stdout, sys.stderr):
                with tempfile.TemporaryFile() as own:
                    os.dup2(own.fileno(), stream.fileno(), inheritable=False)
            capture.suspend_global_capture()

    def _run(self) -> None:
        while items := [self._session.items[index] for index in self._pipe.recv()]:
            # With the session as the next item, only the session's fixtures outlast the batch.
            for item, following in zip(items, [*items[1:], self._session], strict=True):
                self._config.hook.pytest_runtest_protocol(item=item, nextitem=following)
                self._pipe.send(self._reports)
                self._reports.clear()
