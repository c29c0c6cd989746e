"""Values that are evicted, or whose node dies, while a GPU copies them never arrive torn."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from random import Random
from unittest import mock

import pytest
from clusters import Cluster
from gpu_clients import await_direct_path
from gpus import IS_REAL, assert_same, noise
from ways import MIB

from p2pkv.calls.tensors import cuda
from p2pkv.errors import P2PKVError

pytestmark = [pytest.mark.processes, pytest.mark.parametrize("path", ["auto", "tcp"])]

NODE_MIB = 32
THREADS, CONTENTS = 4, 8
PUTS_PER_THREAD = 100 if IS_REAL else 24
STALL_S = 0.5
"""A real copy stays queued for this long, while its node is killed."""
CALL_S = 3.0
"""A call to a dead node is given up after this long."""


@pytest.fixture(scope="module")
def cluster(etcd):
    with Cluster(1, etcd=etcd, memory_limit_bytes=NODE_MIB * MIB, prefault=True) as cluster:
        yield cluster


@pytest.fixture
def kv(cluster, gpu, path):
    with cluster.client(path=path) as client:
        if path == "auto":
            await_direct_path(client, gpu)
        yield client
        client.delete_range("")


@pytest.mark.long_unless("torch-auto", "cupy-tcp")
def test_threads_get_whole_values_or_misses_from_a_node_that_evicts(gpu, kv):
    contents = noise(THREADS, CONTENTS, MIB)
    sources = gpu.upload(contents)

    def work(thread):
        chance, target, outcomes = Random(thread), gpu.zeros(MIB), Counter()
        with gpu.on(gpu.new_stream("side")):
            for number in range(PUTS_PER_THREAD):
                kv.put_tensor(f"{thread} {number}", sources[thread, number % CONTENTS])
                # The values that are evicted next are about this old.
                earlier = max(0, number - chance.randrange(2 * NODE_MIB // THREADS))
                if kv.get_tensor(f"{thread} {earlier}", out=target) is None:
                    outcomes["misses"] += 1
                else:
                    outcomes["hits"] += 1
                    assert_same(gpu.download(target), contents[thread, earlier % CONTENTS])
        return outcomes

    with ThreadPoolExecutor(THREADS) as pool:
        outcomes = sum(pool.map(work, range(THREADS)), Counter())
    assert outcomes.keys() == {"hits", "misses"}


@contextmanager
def during_the_copy(direction, event):
    """Calls ``event`` once the driver's first ``gather`` or ``scatter`` is queued."""
    start, events = getattr(cuda.driver(), direction), [event]

    def interrupted(*arguments):
        start(*arguments)
        if events:
            events.pop()()

    with mock.patch.object(cuda.driver(), direction, interrupted):
        yield
    assert not events, "no copy has started"


def start_node(cluster):
    cluster["n0"].start()
    cluster.wait_settled()


@pytest.mark.long_unless("torch-get-restarted-auto", "torch-put-restarted-auto")
@pytest.mark.parametrize("fate", ["killed", "restarted"])
@pytest.mark.parametrize("call", ["get", "put"])
def test_a_node_that_dies_during_a_copy_leaves_no_wrong_value(cluster, gpu, kv, path, call, fate):
    data, found = noise(4 * MIB), None
    source, target = gpu.upload(data), gpu.zeros(4 * MIB)
    # This also registers the memory, which might wait for the stalled stream.
    kv.put_tensor("earlier", source)
    kv.get_tensor("earlier", out=gpu.zeros(4 * MIB))

    def die():
        cluster["n0"].kill()
        if fate == "restarted":
            start_node(cluster)

    gpu.stall(STALL_S)
    with during_the_copy("scatter" if call == "get" else "gather", die), suppress(P2PKVError):
        if call == "get":
            found = kv.get_tensor("earlier", out=target, timeout=CALL_S)
        else:
            kv.put_tensor("interrupted", source, timeout=CALL_S)
    if fate == "killed":
        start_node(cluster)
    if found is not None:
        assert_same(gpu.download(found), data)
    if (stored := kv.get_tensor("interrupted", framework="numpy")) is not None:
        assert_same(stored, data)

    # The same client and CUDA context go on with the new node's memory.
    if path == "auto":
        await_direct_path(kv, gpu)
    data = noise(4 * MIB)
    kv.put_tensor("later", gpu.upload(data))
    assert_same(kv.get_tensor("later", framework="numpy"), data)
    assert_same(gpu.download(kv.get_tensor("later", out=target)), data)
