"""Python 3.11.2 crashes if a thread begins to run after the interpreter was finalized."""

import subprocess
import sys

import pytest

PROGRAM = """
import _thread, atexit, threading, time

@atexit.register
def last():
    run_in_background(list)
    print(len(starts), *sorted(thread.name for thread in threading.enumerate()))

from p2pkv.host.finalizers import run_in_background

def start_late(function, arguments, start=_thread.start_new_thread):
    starts.append(start(lambda: (exiting.wait(), time.sleep(0.05), function(*arguments)), ()))

starts, exiting, _thread.start_new_thread = [], threading.Event(), start_late
atexit.register(exiting.set)
run_in_background(threading.Event().wait)
"""


@pytest.mark.processes
def test_the_exit_waits_until_background_threads_have_started_and_starts_no_more():
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True)
    assert output.split() == ["1", "MainThread", "p2pkv-closing"]
