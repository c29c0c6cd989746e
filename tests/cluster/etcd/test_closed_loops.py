"""An event loop ends while a call to etcd is under way, and another one goes on."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes

PROGRAM = """
import asyncio, socket
from p2pkv.config import EtcdConfig
from p2pkv.cluster.etcd.client import EtcdClient

async def leave_a_call(config):
    async with EtcdClient(config) as etcd:
        await asyncio.wait([asyncio.create_task(etcd.get(b"k"))], timeout=0.002)

async def main(config):
    async with EtcdClient(config):
        for _ in range(50):
            await asyncio.to_thread(asyncio.run, leave_a_call(config))
        asyncio.get_running_loop().call_soon(int, "the program's own mistake")
        await asyncio.sleep(0)

with socket.create_server(("127.0.0.1", 0)) as silent:
    asyncio.run(main(EtcdConfig(endpoints=(f"http://127.0.0.1:{silent.getsockname()[1]}",))))
"""


def test_only_the_program_s_own_tracebacks_are_printed() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, check=True)
    assert done.stderr.count(b"Traceback") == 1, done.stderr.decode()
    assert b"own mistake" in done.stderr
