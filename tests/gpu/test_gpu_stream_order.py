"""The client's calls are ordered on CUDA's streams, and have ended when they return."""

import pytest
from gpu_clients import DIRECT, PROBES, blocks_of
from gpus import IS_REAL, STREAMS, assert_same, noise
from ways import KIB, MIB

from p2pkv.calls.tensors import staging

pytestmark = [pytest.mark.processes, pytest.mark.long_unless("*-direct*", "*-tcp*", "*-asyncio*")]

ROUNDS = 2 if IS_REAL else 1
"""A first call may allocate pinned memory or load a kernel, and so wait by accident."""


@pytest.mark.parametrize("stream", STREAMS)
@pytest.mark.parametrize(
    ("count", "runs"),
    [(1, 1), (8, 4), (1, 2 * staging.DEVICE_RUNS_MAX)],
    ids=["one copy", "a batch of copies", "packed by a kernel"],
)
def test_calls_run_after_the_earlier_work_of_the_current_stream(gpu, kv, stream, count, runs):
    """A put that is early stores zeros, and the late write undoes a get that is early."""
    shape, keys = (runs, count + 1, MIB // runs // count), [f"part {n}" for n in range(count)]
    for _ in range(ROUNDS):
        data, expected = noise(*shape), noise(*shape)
        new, old = gpu.upload(data), gpu.upload(expected)
        source, target = gpu.zeros(*shape), gpu.zeros(*shape)
        with gpu.on(gpu.new_stream(stream)):
            gpu.write_late(source, new)
            kv.batch_put_tensor({key: source[:, n] for n, key in enumerate(keys)})
            gpu.write_late(target, old)
            kv.batch_get_tensor(keys, outs=[target[:, n] for n in range(count)])
        expected[:, :count] = data[:, :count]
        assert_same(gpu.download(target), expected)


def test_blocks_move_between_registered_caches_after_the_work_of_the_given_stream(gpu, kv, path):
    # A real driver gets more copies than fit into one of its batches.
    shape = (80, 128, 8 * KIB) if IS_REAL else (8, 16, 8 * KIB)
    keys, data = [f"block {n}" for n in range(shape[1])], noise(*shape)
    new, old, stream = gpu.upload(data), gpu.upload(noise(*shape)), gpu.new_stream("side")
    source, target = gpu.zeros(*shape), gpu.zeros(*shape)
    sources, targets = (blocks_of(kv.register_buffer(cache), *shape) for cache in (source, target))
    with gpu.on(stream):
        gpu.write_late(source, new)
    kv.batch_put_from(keys, sources, stream=stream)
    with gpu.on(stream):
        gpu.write_late(target, old)
    kv.batch_get_into(keys, targets[::-1], stream=stream)
    assert_same(gpu.download(target), data[:, ::-1])
    if path != "ucx":  # With UCX it depends on the host's NICs.
        assert set(kv.reaches_directly(PROBES)) == {path in DIRECT}
