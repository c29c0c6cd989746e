"""UCX itself reads and writes registered GPU memory, by its emulation of RDMA over TCP.

This shows nothing of what a NIC does with a GPU. ``p2pkv doctor --gpu --seeds`` checks that.
"""

from contextlib import closing

import pytest
from fakecuda import register_as_host
from gpu_clients import blocks_of
from gpus import IS_REAL, assert_same, noise, opened
from ways import KIB, Blocking

from p2pkv import Client
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.rdma import registrations

pytestmark = pytest.mark.processes

LAYERS, BLOCKS, PAGE = SHAPE = 8, 20, 32 * KIB
KEYS = [f"block {n}" for n in range(BLOCKS)]


@pytest.fixture
def gpu():
    with opened("torch", readable=True) as gpu:
        yield gpu


@pytest.fixture(params=[Client.from_config, Blocking], ids=["blocking", "asyncio"])
def kv(cluster_with_ucx, gpu, request, monkeypatch):
    monkeypatch.setattr(registrations, "require_gpudirect", lambda: None)  # There may be no NIC.
    config = cluster_with_ucx.client_config(path="ucx", timeout_s=20.0)
    with closing(request.param(config)) as client:
        if not IS_REAL:
            register_as_host(getattr(client, "_client", client))
        yield client


def test_blocks_travel_without_a_staging_buffer_and_after_the_work_of_their_stream(gpu, kv):
    data, expected = noise(*SHAPE), noise(*SHAPE)
    new, old = gpu.upload(data), gpu.upload(expected)
    source, target = gpu.zeros(*SHAPE), gpu.zeros(*SHAPE)
    sources, targets = (blocks_of(kv.register_buffer(cache), *SHAPE) for cache in (source, target))
    wait_for(lambda: kv.batch_exists(KEYS) and all(kv.reaches_directly(KEYS)), "UCX is used", 20)
    before = kv.rdma_metrics()
    with gpu.on(gpu.new_stream("side")):
        gpu.write_late(source, new)
        assert kv.batch_put_from(KEYS, sources) == [1] * BLOCKS
        gpu.write_late(target, old)
        sizes = kv.batch_get_into([*KEYS[1:], "missing"], targets[::-1])
    assert sizes == [LAYERS * PAGE] * (BLOCKS - 1) + [None]
    expected[:, :0:-1] = data[:, 1:]
    assert_same(gpu.download(target), expected)
    gained = {name: count - before[name] for name, count in kv.rdma_metrics().items()}
    assert gained["rdma_direct_bytes_total"] == (2 * BLOCKS - 1) * LAYERS * PAGE
    assert gained["rdma_copied_bytes_total"] == gained["rdma_fallbacks_total"] == 0
