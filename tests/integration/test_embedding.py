"""Programs that embed us, and do what programs do: drop things, fork, exit, get interrupted."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator

import pytest
from clusters import Cluster
from support import KINDS
from untimed import FOREVER_S

from p2pkv.etcd_server import EtcdCluster, _free_address

BEGIN = """
import asyncio, ctypes, gc, os, random, signal, sys, threading, time
import p2pkv
from p2pkv.testing.waiting import wait_for
etcd, cluster = sys.argv[1:3]

def held():
    with open("/proc/self/maps") as maps:
        files = sum("/p2pkv-" in line for line in maps)
    return len(os.listdir("/proc/self/fd")), len(os.listdir("/proc/self/task")), files

def settles(before):
    def settled():
        gc.collect()
        # An earlier client may still have been closing when `before` was taken.
        return all(now <= then for now, then in zip(held(), before))

    wait_for(settled, f"it holds {before} again")

def node(port=0, **settings):
    config = p2pkv.NodeConfig(node_id="own", cluster="own", memory_limit_bytes=16 << 20,
        bucket_count=16, control_port=port, etcd=p2pkv.EtcdConfig(endpoints=(etcd,)), **settings)
    return p2pkv.NodeThread(config)

def client(**options):
    return p2pkv.Client(etcd, cluster=cluster, **options)
"""


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(1, etcd=etcd) as cluster:
        yield cluster


def run(cluster: Cluster, script: str, *arguments: str, code: int = 0) -> str:
    """Run it in a process of its own, where it may die or hang; its standard output.

    Warnings go to standard error, and whether there are any depends on the machine.
    """
    command = [sys.executable, "-W", "ignore", "-c", BEGIN + script]
    command += [cluster.etcd.endpoints[0], cluster.name, *arguments]
    # A pipe would be kept open by what it forks.
    with tempfile.TemporaryFile("w+") as output:
        ended = subprocess.run(command, stdout=output, timeout=120, check=False)
        output.seek(0)
        text = output.read()
    assert ended.returncode == code, (ended.returncode, text)
    return text


# -- what is dropped

DROPS = {
    "Client": """
def use(kv):
    kv.put("k", bytes(9000))
    assert kv.get("k") and kv.batch_get(["k", "none"])
    return kv
make = client
""",
    "AsyncClient": """
async def calls(kv):
    await kv.put("k", bytes(9000))
    assert await kv.get("k") and await kv.batch_get(["k", "none"])
def use(kv):
    asyncio.run(calls(kv))
    return kv
def make(**options):
    return p2pkv.AsyncClient(etcd, cluster=cluster, **options)
""",
}


@pytest.mark.long_unless("auto-Client", "zmq-AsyncClient")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("path", ["auto", "zmq"])
def test_a_garbage_collected_client_releases_descriptors_threads_and_mappings(
    cluster: Cluster, kind: str, path: str
) -> None:
    script = """
use(make())
gc.collect()
time.sleep(1)
before = held()
options = {"path": sys.argv[3]}
for _ in range(3):
    use(make(**options))
settles(before)
kv = use(make(**options))
kv.itself = kv
del kv
settles(before)
kept = [use(make(**options))]
thread = threading.Thread(target=kept.clear)
thread.start()
thread.join()
settles(before)
last = use(make(**options))
"""
    run(cluster, DROPS[kind] + script, path)


def test_a_process_ends_while_its_threads_are_in_a_call(cluster: Cluster) -> None:
    script = """
def calls(kv):
    while True:
        kv.put("k", bytes(100_000))
        kv.get("k")
with node() as own:
    for kv in (client(), own.client()):
        threading.Thread(target=calls, args=(kv,), daemon=True).start()
    time.sleep(0.3)
    sys.exit(3)
"""
    run(cluster, script, code=3)


def test_an_unreferenced_node_thread_keeps_serving(cluster: Cluster) -> None:
    script = """
own = node()
own.start()
kv = own.client()
del own
gc.collect()
assert kv.put("k", b"1") == 1
del kv
gc.collect()
with p2pkv.Client(etcd, cluster="own") as kv:
    assert kv.get("k") == b"1"
"""
    run(cluster, script)


async def test_an_asyncio_client_is_used_on_one_loop_after_the_other(cluster: Cluster) -> None:
    script = """
kv = p2pkv.AsyncClient(etcd, cluster=cluster, path="tcp", timeout=float(sys.argv[3]))
asyncio.run(kv.put("k", b"1"))
assert asyncio.run(kv.get("k")) == b"1"

async def elsewhere():
    await kv.get("k")
    def other():
        try:
            asyncio.run(kv.get("k"))
        except RuntimeError as e:
            return str(e)
    assert "another event loop" in await asyncio.to_thread(other)
asyncio.run(elsewhere())
asyncio.run(kv.close())
"""
    run(cluster, script, str(FOREVER_S))


# -- signals


@pytest.mark.parametrize("path", ["auto", "tcp", pytest.param("zmq", marks=pytest.mark.long)])
def test_a_client_stays_usable_after_an_interrupted_call(cluster: Cluster, path: str) -> None:
    script = """
class Interrupt(BaseException):
    pass
def interrupt(*_):
    raise Interrupt
signal.signal(signal.SIGALRM, interrupt)
chance = random.Random(7)
kv = client(path=sys.argv[3])
values = {f"k{i}": bytes([i]) * (20_000 if i % 2 else 300) for i in range(20)}
kv.batch_put(values)
calls = [
    lambda: kv.put("k1", values["k1"]) == 1,
    lambda: kv.batch_put(values) == [1] * 20,
    lambda: kv.get("k1") == values["k1"],
    lambda: kv.batch_get(list(values)) == list(values.values()),
    lambda: kv.match_prefix(list(values)) == 20,
]
for _ in range(150):
    try:
        signal.setitimer(signal.ITIMER_REAL, chance.random() * 0.001 + 1e-5)
        chance.choice(calls)()
        signal.setitimer(signal.ITIMER_REAL, 0)
    except Interrupt:
        pass
    assert chance.choice(calls)()
kv.close()
"""
    run(cluster, script, path)


# -- forks


def test_forked_children_can_connect_and_do_not_harm_the_embedded_node(cluster: Cluster) -> None:
    script = """
def child(do):
    pid = os.fork()
    if not pid:
        do()
        os._exit(7)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7
def own_client():
    with p2pkv.Client(etcd, cluster="own") as kv:
        assert kv.get("k") == bytes(20_000)
with node() as own:
    kv = own.client()
    kv.put("k", bytes(20_000))
    far = p2pkv.Client(etcd, cluster="own")
    view = far.get("k", zero_copy=True)
    for do in (gc.collect, own.stop, view.release, own_client, lambda: sys.exit(7)) * 3:
        child(do)
    far.batch_put({f"k{i}": b"1" * 20_000 for i in range(500)})
    assert view == bytes(20_000), "given back by a child"
    assert kv.get("k499") == far.get("k499") == b"1" * 20_000
    forked = time.monotonic()
    while own.node.stats().figures["etcd_contact_age_s"] + 0.1 > time.monotonic() - forked:
        time.sleep(0.05)  # until etcd has answered a call that was made after the forks
"""
    run(cluster, script)


@pytest.mark.long_unless("c")
@pytest.mark.parametrize("fork", ["python", "c"])
def test_a_killed_node_restarts_while_its_forked_child_is_still_alive(
    cluster: Cluster, fork: str
) -> None:
    script = """
with node(int(sys.argv[4])):
    fork = os.fork if sys.argv[3] == "python" else ctypes.PyDLL(None).fork
    if sys.argv[3] != "none":
        pid = fork()
        if not pid:
            time.sleep(60)
            os._exit(0)
        print("forked", pid, flush=True)
        os.kill(os.getpid(), signal.SIGKILL)
"""
    port = "0"
    if fork == "python":  # no child of C code lets go of ports
        # The kernel might give an ephemeral port to another test between the two starts.
        port = _free_address("127.0.0.1").rpartition(":")[2]
    child = int(run(cluster, script, fork, port, code=-9).rpartition("forked ")[2])
    try:
        run(cluster, script, "none", port)
    finally:
        os.kill(child, signal.SIGKILL)


# -- descriptors


@pytest.mark.parametrize(
    "left",
    [0, 5, 12, pytest.param(3, marks=pytest.mark.long), pytest.param(8, marks=pytest.mark.long)],
)
def test_a_client_without_free_descriptors_raises_an_error_that_names_the_limit(
    cluster: Cluster, left: int
) -> None:
    script = """
import resource
with client() as kv:
    kv.put("k", b"1")
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
files = []
try:
    while True:
        files.append(os.open("/dev/null", os.O_RDONLY))
except OSError:
    for file in files[len(files) - int(sys.argv[3]):]:
        os.close(file)
try:
    with client(timeout=2) as kv:
        kv.get("k")
except OSError as e:
    assert "too many open files" in str(e) and "256" in str(e), e
else:
    raise AssertionError("so many are too few")
"""
    run(cluster, script, str(left))


@pytest.mark.long
def test_children_forked_while_the_parent_uses_etcd_do_not_crash(cluster: Cluster) -> None:
    """By its own handlers gRPC ended one of some thirty."""
    script = """
pids = []
with node():
    for _ in range(100):
        pid = os.fork()
        if not pid:
            time.sleep(0.3)
            os._exit(0)
        pids.append(pid)
        time.sleep(0.01)
    assert not any(os.waitpid(pid, 0)[1] for pid in pids)
"""
    run(cluster, script)


def test_a_fork_leaves_the_parents_sockets_blocking(cluster: Cluster) -> None:
    script = """
import socket
ours, theirs = socket.socketpair()
socket.setdefaulttimeout(30)
with client() as kv:
    for _ in range(20):
        kv.put("k", bytes(9000))
    if not (child := os.fork()):
        os._exit(0)
    os.waitpid(child, 0)
print(os.get_blocking(ours.fileno()))
"""
    assert run(cluster, script) == "True\n"


def test_the_client_of_a_node_survives_interrupts(cluster: Cluster) -> None:
    script = """
with node() as own:
    kv, value, target = own.client(timeout=60), os.urandom(1 << 20), bytearray(1 << 20)
    kv.put("k", value)
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    for _ in range(10):
        try:
            signal.setitimer(signal.ITIMER_REAL, random.uniform(0.001, 0.01))
            for _ in range(100):
                kv.put("k", value)
                kv.get_into("k", target)
            signal.setitimer(signal.ITIMER_REAL, 0)
        except KeyboardInterrupt:
            pass
    assert kv.get("k") == value
"""
    run(cluster, script)


def test_the_client_of_a_node_is_inherited_and_pickled_and_leaves_the_node_running(
    cluster: Cluster,
) -> None:
    script = """
import multiprocessing, pickle
with node() as own:
    kv, value = own.client(timeout=60), os.urandom(1 << 20)
    for _ in range(3):
        kv.put("k", value)
    if (child := os.fork()) == 0:
        for _ in range(3):
            kv.put("forked", kv.get("k"))
        kv.close()
        assert own.client(timeout=60) is kv
        assert own.client(timeout=50).get("forked") == value
        own.stop()
        sys.exit()  # This also runs the node's __exit__, and all exit handlers.
    assert os.waitpid(child, 0)[1] == 0
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert pool.apply(kv.get, ["forked"]) == value
    with pickle.loads(pickle.dumps(kv)) as copy:
        assert copy.put("pickled", value)
    assert kv.batch_get(["k", "forked", "pickled"]) == [value] * 3
for closed in copy, pickle.loads(pickle.dumps(kv)):
    try:
        closed.get("k")
    except p2pkv.ClosedClient:
        print("closed")
"""
    assert run(cluster, script) == "closed\n" * 2


@pytest.mark.long_unless("auto-get", "auto-view")
@pytest.mark.parametrize("call", ["get", "get_into", "view", "put", "tensor"])
@pytest.mark.parametrize("path", ["auto", "tcp", "zmq"])
def test_an_interrupt_at_any_step_leaves_no_lock_held_and_a_collectable_traceback(
    cluster: Cluster, path: str, call: str
) -> None:
    """Older CPythons crash if the frames in a cycle hold an export of a memoryview."""
    script = """
def memory():
    return memoryview(bytearray(300_000))

def tensor():
    import numpy
    kv.put_tensor("t", numpy.asarray(memory()))
    kv.get_tensor("t")
    kv.get_tensor("t", out=numpy.asarray(memory()))

ForPython = type("ForPython", (list,), {})  # Native code leaves a subclass to an operation.
call = {
    "get": lambda: kv.get("k"),
    "get_into": lambda: kv.get_into("k", ForPython([memory()])),
    "view": lambda: kv.get("k", zero_copy=True),
    "put": lambda: kv.put_from("k", ForPython([memory()])),
    "tensor": tensor,
}[sys.argv[4]]
tried = set()

def interrupt_at_a_new_line(frame, event, _):
    line = frame.f_code.co_filename, frame.f_lineno
    if event == "c_return" and frame.f_globals is not globals() and line not in tried:
        tried.add(line)
        raise KeyboardInterrupt

def is_interrupted():
    call(), call()  # An interrupt closes the connections.
    before = len(tried)
    try:
        sys.setprofile(interrupt_at_a_new_line)
        call()
    except KeyboardInterrupt as error:
        cycle = error
    finally:
        sys.setprofile(None)
    return len(tried) > before

with node(published_index=False) as own:
    kv = p2pkv.Client(seeds=[own.node.endpoint], cluster="own", path=sys.argv[3], timeout=60)
    kv.put("k", memory())
    gc.freeze()
    while is_interrupted():
        gc.collect()
print(len(tried))
"""
    assert int(run(cluster, script, path, call)) > 0
