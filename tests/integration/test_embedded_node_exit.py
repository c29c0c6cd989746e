"""A program with a node inside may end at any time, and in any way."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import msgspec
import pytest
from clusters import Cluster

from p2pkv import Client, NodeConfig, NodeThread, P2PKVError
from p2pkv.etcd_server import EtcdCluster
from p2pkv.store.arena import find_of
from p2pkv.testing.waiting import wait_for

VALUES = {f"k{number}": b"%d" % number for number in range(40)}
TERMINATED = -signal.SIGTERM

BEGIN = """
import asyncio, atexit, ctypes, multiprocessing, os, signal, sys, threading, time
import msgspec
from signal import SIGTERM
from p2pkv import Node, NodeConfig, NodeThread
config = msgspec.json.decode(sys.argv[1], type=NodeConfig)

def wait():
    print("up", flush=True)
    os.read(0, 1)

def serve():
    node = NodeThread(config)
    node.start()
    wait()
    return node

def terminate():
    os.kill(os.getpid(), SIGTERM)
"""

ENDS = {
    "exit": (3, "serve(); sys.exit(3)"),
    "sigterm": (TERMINATED, "serve(); terminate(); time.sleep(0.01); terminate(); time.sleep(600)"),
    "thread and native code": (
        TERMINATED,
        """
threading.Thread(target=lambda: (serve(), terminate())).start()
mutex = ctypes.create_string_buffer(64)
for _ in range(2):
    ctypes.CDLL(None).pthread_mutex_lock(mutex)
""",
    ),
    "earlier handler": (
        4,
        """
signal.signal(SIGTERM, lambda *_: sys.exit(4))
with NodeThread(config):
    wait(); terminate(); time.sleep(600)
""",
    ),
    "ignored, and forks": (
        0,
        """
node = serve()
for end, code in (terminate, -SIGTERM), (lambda: (atexit._run_exitfuncs(), os._exit(6)), 6):
    if not (child := os.fork()):
        end(); os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == code
assert signal.signal(SIGTERM, signal.SIG_IGN) == signal.SIG_DFL
time.sleep(0.3); terminate()
""",
    ),
    "later handler of asyncio": (
        5,
        """
async def main():
    async with Node(config):
        asyncio.get_running_loop().add_signal_handler(SIGTERM, (asked := asyncio.Event()).set)
        await asyncio.to_thread(wait); terminate(); await asked.wait()
asyncio.run(main()); sys.exit(5)
""",
    ),
    "stopped loop": (
        0,
        """
run = asyncio.new_event_loop().run_until_complete
run(Node(config).start()); run(asyncio.to_thread(wait))
""",
    ),
    "mooncake": (
        TERMINATED,
        """
from p2pkv.adapters.mooncake import MooncakeDistributedStore
os.environ.update(P2PKV_CLUSTER=config.cluster, P2PKV_ETCD__ENDPOINTS=config.etcd.endpoints[0],
    P2PKV_NODE_ID=config.node_id[:8], P2PKV_BUCKET_COUNT="4", P2PKV_DRAIN_TIMEOUT_S="60")
store = MooncakeDistributedStore()
assert store.setup("localhost", "P2PHANDSHAKE", 16 << 20, 1 << 20, "tcp", "", "") == 0
wait(); terminate(); time.sleep(600)
""",
    ),
    "worker": (0, "multiprocessing.get_context('fork').Process(target=serve).start()"),
}

END_OF_RUN = """
async def main():
    await Node(config).start()
    await asyncio.to_thread(wait)
asyncio.run(main())
"""

Start = Callable[[NodeConfig, str], "subprocess.Popen[str]"]


@pytest.fixture
def start() -> Iterator[Start]:
    def started(config: NodeConfig, script: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-c", BEGIN + script, msgspec.json.encode(config).decode()]
        pipe = subprocess.PIPE
        program = stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True))
        stack.callback(program.kill)
        assert program.stdout.readline() == "up\n"
        return program

    with ExitStack() as stack:
        yield started


@pytest.fixture
def cluster(etcd: EtcdCluster) -> Cluster:
    return Cluster(0, etcd=etcd)


def config_of(cluster: Cluster, disks: Path | None = None, **more: object) -> NodeConfig:
    name = f"{uuid4().hex[:8]}-engine-0"  # Mooncake's interface names its first node so.
    if disks:
        more |= {"disk_path": [str(disks / name)], "disk_limit": 16 << 20}
    return cluster.node_config(name, bucket_count=4, memory_limit_bytes=16 << 20, **more)


def fill(cluster: Cluster) -> None:
    with Client(cluster.etcd.endpoints[0], cluster=cluster.name, timeout=60) as kv:
        kv.batch_put(VALUES)


def end(program: subprocess.Popen[str]) -> int:
    program.communicate("\n", timeout=60)
    return program.returncode


@pytest.mark.long_unless("exit", "sigterm", "worker")
@pytest.mark.parametrize("way", ENDS)
def test_the_node_hands_over_at_exit_and_the_program_keeps_its_exit_code(
    cluster: Cluster, start: Start, way: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (code, script), config = ENDS[way], config_of(cluster, tmp_path)
    program = start(config, script)
    with NodeThread(config_of(cluster, tmp_path, weight=0.001)) as heir:
        fill(cluster)
        kv = heir.client(timeout=30)
        endpoint = next(
            s.labels["endpoint"] for name, s in kv.stats().items() if config.node_id in name
        )

        def knows_the_heir() -> bool:
            with Client(seeds=[endpoint], cluster=cluster.name, timeout=60) as asking:
                return str(heir.node.member) in asking.stats()

        wait_for(knows_the_heir)
        assert find_of(config.node_id)
        assert end(program) == code
        assert not find_of(config.node_id)
        assert kv.batch_get(list(VALUES)) == list(VALUES.values())
    assert "Traceback" not in capfd.readouterr().err


@pytest.mark.long_unless("term")
@pytest.mark.parametrize(
    ("code", "script"),
    [ENDS["exit"], ENDS["sigterm"], (0, END_OF_RUN)],
    ids=["exit", "term", "run"],
)
def test_the_next_program_adopts_the_kept_memory(
    cluster: Cluster, start: Start, code: int, script: str, tmp_path: Path
) -> None:
    config = config_of(cluster, tmp_path, on_stop="keep")
    program = start(config, script)
    fill(cluster)
    assert end(program) == code
    with NodeThread(msgspec.structs.replace(config, on_stop="drain")) as node:
        assert node.node._resources.warm_restart.adopted
        assert node.client(timeout=30).batch_get(list(VALUES)) == list(VALUES.values())


def test_nodes_that_end_together_do_not_wait_for_each_other(cluster: Cluster, start: Start) -> None:
    configs = [config_of(cluster, drain_timeout_s=600) for _ in range(2)]
    job = [start(config, "serve()") for config in configs]
    fill(cluster)
    for program in job:
        program.terminate()
    assert [program.wait(60) for program in job] == [TERMINATED] * 2
    assert not any(find_of(config.node_id) for config in configs)


def test_sigterm_kills_a_stuck_program_and_later_errors_suggest_p2pkv_forget(
    cluster: Cluster, start: Start
) -> None:
    holds_the_gil = """
serve()
ctypes.PyDLL(None).system(b"kill $PPID; exec tail -f --pid $PPID /dev/null >/dev/null")
"""
    config = config_of(cluster)
    program = start(config, holds_the_gil)
    fill(cluster)
    assert end(program) == TERMINATED
    with NodeThread(config_of(cluster)) as node:
        assert not find_of(config.node_id)
        with pytest.raises(P2PKVError, match="p2pkv forget NODE"):
            node.client(timeout=2).batch_put(VALUES)
        node.stop()


def test_the_nodes_thread_ends_before_the_interpreter_is_finalized(cluster: Cluster) -> None:
    """Afterwards, any callback of uvloop would crash the process."""
    last_handler = """
import atexit, threading

@atexit.register
def last():
    print(*[thread.name for thread in threading.enumerate()])
    assert node.node.member and not node.drain()
    node.leave(), node.stop()
    print("done")
"""
    script = last_handler + BEGIN + "node = NodeThread(config); node.start()"
    config = msgspec.json.encode(config_of(cluster)).decode()
    words = subprocess.check_output([sys.executable, "-c", script, config], text=True).split()
    assert (words[0], words[-1], "p2pkv-node" in words) == ("MainThread", "done", False)
