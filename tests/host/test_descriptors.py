"""How many files this process may still open, asked before a library takes them."""

from __future__ import annotations

import contextlib
import errno
import os
import resource
import subprocess
import sys

import pytest

from p2pkv import TooManyOpenFiles
from p2pkv.errors import Miss
from p2pkv.host import descriptors


def open_all() -> list[int]:
    held = []
    with contextlib.suppress(OSError):
        while True:
            held.append(os.open("/dev/null", os.O_RDONLY))
    return held


def so_many_more_can_be_opened_as_it_says() -> None:
    told = descriptors.free()
    held = open_all()
    none = descriptors.free()
    for descriptor in held:
        os.close(descriptor)
    assert (told, none) == (len(held), 0)


def too_few_is_an_error_that_names_the_limit_and_the_way_out(few: int) -> None:
    left = descriptors.free()
    descriptors.require(left, "this test")
    with pytest.raises(TooManyOpenFiles) as raised:
        descriptors.require(left + 1, "this test")
    text = str(raised.value)
    assert f"{few - left} of {few} open" in text
    assert "too many open files: this test takes" in text
    assert "ulimit -n" in text
    assert raised.value.errno == errno.EMFILE
    assert not isinstance(raised.value, Miss)


def descriptors_above_a_lowered_limit_take_no_place_below_it() -> None:
    held = open_all()
    top = held.pop()
    for descriptor in held:
        os.close(descriptor)
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (top, before[1]))
    told = descriptors.free()
    again = open_all()
    for descriptor in (*again, top):
        os.close(descriptor)
    assert told == len(again)


@pytest.mark.processes
def test_free_descriptors_are_counted_exactly() -> None:
    """The checks have their own process. In this one, threads and finalizers of earlier tests
    close descriptors at any time, and libzmq and gRPC abort if they are refused one."""
    subprocess.run([sys.executable, __file__], check=True)


CLIENT = """
import asyncio, contextlib, os, resource, sys
from p2pkv import AsyncClient, Client, P2PKVError

def leave(count):
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
    held = []
    with contextlib.suppress(OSError):
        while True:
            held.append(os.open("/dev/null", os.O_RDONLY))
    for descriptor in held[len(held) - count :]:
        os.close(descriptor)

async def ask():
    async with AsyncClient(seeds="tcp://127.0.0.1:1", timeout=0.2) as kv:
        await kv.get("k")

for left in (*range(0, 24, 2), 100):  # ZeroMQ closes those of earlier attempts when it gets to it
    if not os.fork():
        try:
            if sys.argv[1] == "AsyncClient":
                leave(left)
                asyncio.run(ask())
            elif sys.argv[1] == "Client":
                leave(left)
            with Client(seeds="tcp://127.0.0.1:1", timeout=0.2) as kv:
                if sys.argv[1] == "a first call":
                    leave(left)
                kv.get("k")
        except (P2PKVError, OSError) as e:
            print(left, type(e).__name__, e, flush=True)
            os._exit(0)
    print("ended with", os.wait()[1], flush=True)
"""


@pytest.mark.processes
@pytest.mark.parametrize("kind", ["Client", "AsyncClient", "a first call"])
def test_a_client_with_few_descriptors_raises_instead_of_crashing(kind: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", CLIENT, kind], capture_output=True, text=True, timeout=60, check=True
    )
    said = [line for line in done.stdout.splitlines() if not line.startswith("ended")]
    ends = [line for line in done.stdout.splitlines() if line.startswith("ended")]
    assert ends == ["ended with 0"] * 13, done.stdout + done.stderr
    assert "TooManyOpenFiles" in said[2]
    assert "of 256 open" in said[2]
    assert said[-1].split()[1] in ("Unreachable", "DeadlineExceeded"), "there are enough"


if __name__ == "__main__":
    limit = max(map(int, os.listdir("/proc/self/fd"))) + 40
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    so_many_more_can_be_opened_as_it_says()
    too_few_is_an_error_that_names_the_limit_and_the_way_out(limit)
    descriptors_above_a_lowered_limit_take_no_place_below_it()
