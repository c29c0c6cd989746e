"""These tests use the mock in the suite, and a real GPU under ``scripts/test-gpu``."""

import re
from contextlib import closing

import pytest
from clusters import Cluster
from gpu_clients import DIRECT, await_direct_path
from gpus import FRAMEWORKS, IS_REAL, opened
from ways import MIB, Blocking, a_node

from p2pkv import Client
from p2pkv.config import Limits
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.cluster import clusters
from p2pkv.transport.rdma import ucx_library

NODE_BYTES = (512 if IS_REAL else 64) * MIB


def pytest_configure(config):
    config.addinivalue_line("markers", "vllm: needs that engine")


@pytest.fixture(scope="session")
def etcd():
    with EtcdCluster(1) as cluster:
        yield cluster


@pytest.fixture(params=FRAMEWORKS)
def gpu(request):
    with opened(request.param) as gpu:
        yield gpu


@pytest.fixture(scope="module")
def ucx():
    """Lets UCX emulate RDMA over loopback, so that no NIC is needed."""
    if not (IS_REAL or ucx_library.available()):
        pytest.skip("UCX is not installed")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("UCX_TLS", "tcp,cuda_copy" if IS_REAL else "tcp")
        patch.setenv("UCX_NET_DEVICES", "lo")
        yield


@pytest.fixture(scope="module")
def cluster(etcd):
    with Cluster(1, etcd=etcd, memory_limit_bytes=NODE_BYTES, prefault=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def cluster_with_ucx(etcd, ucx):
    with Cluster(1, etcd=etcd, memory_limit_bytes=NODE_BYTES, ucx="on") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def embedded_node():
    with a_node(Limits(), NODE_BYTES, prefault=True) as node:
        yield node


@pytest.fixture(params=["direct", "asyncio", "embedded", "tcp", "zmq", "ucx"])
def path(request):
    return request.param


@pytest.fixture
def kv(gpu, path, request):
    if path == "embedded":
        client = request.getfixturevalue("embedded_node").client(timeout=20.0)
    else:
        cluster = request.getfixturevalue("cluster_with_ucx" if path == "ucx" else "cluster")
        config = cluster.client_config(path="auto" if path in DIRECT else path, timeout_s=20.0)
        client = Blocking(config) if path == "asyncio" else Client.from_config(config)
    with closing(client):
        if path in DIRECT:
            await_direct_path(client, gpu)
        yield client
        client.delete_range("")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Adds the nodes' warnings and errors to a failure."""
    report = yield
    if report.failed:
        logs = [node.log() for cluster in list(clusters) for node in cluster if node.running]
        if complaints := re.findall(r".*(?:WARNING|ERROR).*", "\n".join(logs)):
            report.sections.append(("nodes", "\n".join(complaints[-5:])))
    return report
