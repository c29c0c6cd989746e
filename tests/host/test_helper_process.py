"""A helper process serves requests until it exits, and is then replaced."""

import importlib
import os
import signal

import psutil
import pytest

from p2pkv.host.helper_process import HelperProcess
from p2pkv.testing.waiting import wait_for

pytestmark = pytest.mark.processes


def test_a_helper_is_reused_and_replaced_and_reports_a_crash(tmp_path, monkeypatch):
    (tmp_path / "pids.py").write_text(
        "import os\ndef pid(request): return b'%d' % os.getpid() if request == b'pid' else exit()"
    )
    monkeypatch.syspath_prepend(tmp_path)
    helper = HelperProcess(importlib.import_module("pids").pid)

    def call(request):
        return int(wait_for(lambda: helper.poll(request), "a response"))

    first = call(b"pid")
    assert call(b"pid") == first
    os.kill(first, signal.SIGKILL)
    wait_for(lambda: not psutil.pid_exists(first), "the helper is reaped")
    assert call(b"pid") != first
    with pytest.raises(OSError, match="without a response"):
        call(b"crash")
