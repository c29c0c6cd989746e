"""A stderr that nobody reads blocks neither a node nor its exit."""

import fcntl
import os
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest
from clusters import Cluster, NodeProcess

from p2pkv.testing.waiting import TIMEOUT_S

pytestmark = pytest.mark.processes

LINES = 10_000
START = """
import ctypes, logging, os, resource
from p2pkv.server.monitoring import logs, stderr
logs.start("text")
stderr.report_crashes()
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
"""
FLOOD = f"for n in range({LINES}): logging.warning('x' * (9000 if n < 50 else 9) + ' %d', n)\n"
CHANNELS = {
    "pipe": os.pipe,
    "socket": lambda: [end.detach() for end in socket.socketpair()],
    "terminal": os.openpty,
}


@contextmanager
def running(program, channel="pipe"):
    """Yields the process, and the reading end of its stderr."""
    ours, theirs = CHANNELS[channel]()
    command = [sys.executable, "-c", START + program]
    with (
        open(ours) as log,
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=theirs
        ) as p,
    ):
        os.close(theirs)
        try:
            yield p, log
        finally:
            p.kill()


@pytest.mark.parametrize("channel", CHANNELS)
def test_each_line_arrives_whole_and_in_order_or_is_counted(channel):
    program = FLOOD + "print(logs.stderr.dropped_lines(), flush=True); input()"
    with running(program, channel) as (process, log):
        dropped = int(process.stdout.readline())
        lines = [log.readline().split() for _ in range(LINES - dropped)]
    numbers = [int(words[-1]) for words in lines]
    assert dropped > 0
    assert (numbers, numbers[-1]) == (sorted(set(numbers)), LINES - 1)
    assert {(len(words), len(words[-2])) for words in lines} == {(6, 9), (6, 9000)}


@pytest.mark.timed
def test_an_exit_writes_the_queued_lines_and_the_traceback():
    program = FLOOD + "import atexit; atexit.register(print, flush=True); 1 / 0"
    with running(program) as (process, log):
        process.stdout.readline()
        assert log.read().endswith("ZeroDivisionError: division by zero\n")


def test_the_line_before_a_native_crash_is_written():
    with running("logging.warning('last line'); os.abort()") as (_, log):
        assert "last line\nFatal Python error" in log.read()


@pytest.mark.parametrize(
    ("end", "code"),
    [("1 / 0", 1), ("os.abort()", -signal.SIGABRT), ("ctypes.string_at(0)", -signal.SIGSEGV)],
)
@pytest.mark.parametrize("channel", ["pipe", "socket"])
def test_a_crash_does_not_hang(channel, end, code):
    """The stack is deep, so that its traceback does not fit into the rest of a socket's buffer."""
    crash = f"descend = lambda n: descend(n - 1) if n else {end}\ndescend(90)"
    with running(FLOOD + crash, channel) as (process, _):
        assert process.wait(TIMEOUT_S) == code


def test_a_node_starts_serves_and_stops_with_its_output_on_a_full_pipe(monkeypatch):
    ours, theirs = os.pipe()
    os.write(theirs, bytes(fcntl.fcntl(theirs, fcntl.F_GETPIPE_SZ)))
    program = START + FLOOD + "from p2pkv.cli import main; main()"

    def spawn(_, environ):
        command = [sys.executable, "-c", program, "node", "--json"]
        return subprocess.Popen(command, env=environ, stdout=theirs, stderr=theirs)

    monkeypatch.setattr(NodeProcess, "_spawn", spawn)
    with open(ours), open(theirs, "w"), Cluster(0) as cluster:
        node = cluster.add_node(wait=False)
        cluster.wait(lambda: cluster.view().buckets, "the node has buckets")
        with cluster.client() as kv:
            kv.put("key", b"value")
            assert kv.get("key") == b"value"
            (stats,) = kv.stats().values()
        assert stats.figures["log_lines_dropped_total"] > 0
        assert os.get_blocking(theirs), "other processes that share the pipe are unaffected"
        node.send(signal.SIGINT)
        assert node.wait() == 0
