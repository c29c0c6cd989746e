"""Runs each test in a process of its own, once for each UCX. scripts/test-rdma boots the guest.

pytest's own process loads neither UCX nor gRPC's threads, so it can be forked. A test therefore
begins without routes or regions, and a UCX that aborts fails only that test.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import json
import logging
import os
import signal
import sys
import tempfile
import traceback
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.register_assert_rewrite("hosts")

import fabric  # noqa: E402
import hosts  # noqa: E402

from p2pkv.etcd_server import EtcdCluster  # noqa: E402

TEST_TIMEOUT_S = 900
"""A test is interrupted after this long by the guest's clock, and shows where its threads are."""
GID_INDEX = "1"
"""This GID is an adapter's IPv4 address, which the switch can route."""

totals: Counter[str] = Counter()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--ucx", action="append", default=[], help="NAME=FILE: a libucp to test with")
    parser.addoption("--summary", type=Path, help="the file that gets the result as JSON")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    libraries = dict(text.split("=", 1) for text in metafunc.config.getoption("ucx"))
    metafunc.parametrize("ucx", libraries.values(), ids=list(libraries))


@pytest.fixture(scope="session")
def etcd() -> Iterator[EtcdCluster]:
    if not Path("/run/softroce").exists():
        pytest.exit("these tests change the network, so run them by scripts/test-rdma")
    fabric.build()
    gc.freeze()  # Collections in a fork would otherwise copy all pages.
    cluster = EtcdCluster(1, extra_arguments=["--heartbeat-interval=50", "--election-timeout=500"])
    yield cluster.start(timeout_s=300)
    cluster.members[0].kill()


@pytest.fixture
def lab(etcd: EtcdCluster, ucx: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[hosts.Lab]:
    monkeypatch.setenv("P2PKV_UCX_LIBRARY", ucx)
    monkeypatch.setenv("UCX_IB_GID_INDEX", GID_INDEX)
    yield hosts.Lab(etcd)
    fabric.mend()


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool:
    code = pyfuncitem.obj.__code__
    arguments = {name: pyfuncitem.funcargs[name] for name in code.co_varnames[: code.co_argcount]}
    with tempfile.TemporaryFile("w+", buffering=1) as report:

        def run() -> None:
            os.setpgid(0, 0)
            logging.getLogger().handlers.clear()  # These are pytest's.
            signal.signal(signal.SIGALRM, signal.default_int_handler)
            faulthandler.register(signal.SIGALRM, file=sys.stderr, chain=True)
            signal.alarm(int(os.environ.get("P2PKV_TEST_TIMEOUT_S", TEST_TIMEOUT_S)))
            failure = ""
            try:
                pyfuncitem.obj(**arguments)
                print(arguments["lab"].logs())  # pytest shows this with -s.
            except BaseException:
                print(traceback.format_exc(), arguments["lab"].logs(), file=sys.stderr)
                failure = traceback.format_exc(limit=0)
            print(json.dumps([failure, hosts.totals]), file=report)

        test = hosts.Fork(run)
        _, status = os.waitpid(test.pid, 0)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(test.pid, signal.SIGKILL)
        if status:
            pytest.fail(f"its process ended with {os.waitstatus_to_exitcode(status)}", False)
        report.seek(0)
        failure, counted = json.load(report)
    totals.update(counted)
    if failure:
        pytest.fail(failure, pytrace=False)
    return True


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Writes the summary. A figure that no test has counted is null."""
    counts = Counter({outcome: len(each) for outcome, each in terminalreporter.stats.items()})
    summary = {"passed": counts["passed"], "failed": counts["failed"] + counts["error"]}
    summary |= {n: totals.get(n) for n in ("client_copied_bytes", "replicated_by_tcp_bytes")}
    if file := terminalreporter.config.getoption("summary"):
        file.write_text(json.dumps(summary) + "\n")
