"""Registered memory of GPUs and nodes on other hosts, over UCX's emulation of RDMA by TCP.

UCX is told that the stand-in's memory is the host's. So these tests show which way the bytes take
and in which order, and nothing of what an adapter does with a GPU.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from clusters import Cluster
from fakecuda import FakeArray, FakeCuda, register_as_host
from fakecuda.doctor import run_doctor
from test_device_buffers import PAGE, pages
from test_direct_copies import a_gpu, numbers
from typer.testing import CliRunner
from ways import KIB, MIB, Blocking

from p2pkv import Client
from p2pkv.calls.tensors import staging
from p2pkv.cli import app
from p2pkv.commands.gpu import run
from p2pkv.commands.gpu.plan import GpuSetup
from p2pkv.config import ClientConfig
from p2pkv.errors import BatchError, TensorMismatch, TooLarge
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.rdma import routes, ucx_library
from p2pkv.transport.rdma.ucx_library import UcxUnavailable

FACTS = ucx_library.doctor({"TLS": "tcp"})
pytestmark = pytest.mark.skipif(not FACTS.usable, reason=f"no UCX here: {FACTS.why_not}")

KEYS = [f"block{i}" for i in range(20)]
BLOCK = 40 * PAGE


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("UCX_TLS", "tcp")
        patch.setenv("UCX_NET_DEVICES", "lo")
        with Cluster(2, ucx="on", memory_limit_bytes=48 * MIB) as cluster:
            yield cluster


@pytest.fixture
def gpu(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeCuda]:
    monkeypatch.setattr(staging, "STAGE_BYTES", MIB)
    yield from a_gpu(FakeCuda())


def config_of(cluster: Cluster, **fields: Any) -> ClientConfig:
    return cluster.client_config(path="ucx", timeout_s=20.0, **fields)


@pytest.fixture(params=[Client.from_config, Blocking], ids=["blocking", "asyncio"])
def kv(cluster: Cluster, gpu: FakeCuda, request: pytest.FixtureRequest) -> Iterator[Any]:
    client = request.param(config_of(cluster))
    register_as_host(getattr(client, "_client", client))
    yield client
    client.close()


def for_rdma(kv: Any, array: FakeArray) -> FakeArray:
    kv.register_buffer(array)
    wait_for(lambda: kv.batch_exists(KEYS) and all(kv.reaches_directly(KEYS)), "RDMA reaches it")
    return array


def moved() -> Any:
    """Returns the bytes that RDMA has moved directly, and through slots."""
    counts = routes.rdma_of(ucx_library.options_for("ucx")).metrics()
    return np.array([counts["direct_bytes"], counts["copied_bytes"]])


@pytest.mark.processes
def test_gets_over_rdma_handle_small_values_ranges_and_short_targets(
    kv: Any, gpu: FakeCuda
) -> None:
    data, out = numbers(BLOCK), for_rdma(kv, gpu.array(np.zeros((3, 10 * KIB), np.uint8)))
    kv.batch_put({"large": data, "small": b"small"})
    targets = [(out.address + i * 10 * KIB, 10 * KIB) for i in range(3)]
    with pytest.raises(BatchError) as e:
        kv.batch_get_into(
            ["large", "small", "large"], targets, ranges=[(7, 9000), *[(0, None)] * 2]
        )
    assert e.value.results[:2] == [9000, 5]
    assert isinstance(e.value.results[2], TooLarge)
    rows = [row.tobytes() for row in out.host]
    assert rows == [v.ljust(10 * KIB, b"\0") for v in (data[7:9007].tobytes(), b"small", b"")]
    assert gpu.library.costs.copied_bytes == 5


@pytest.mark.processes
def test_tensors_in_a_registered_pool_go_by_rdma_and_others_are_staged(
    kv: Any, gpu: FakeCuda
) -> None:
    cache = for_rdma(kv, gpu.array(numbers(4, 3, 64 * KIB)))
    inside = [gpu.array(cache.host[:, i]) for i in range(3)]
    outside = gpu.protected(numbers(4, 64 * KIB))
    before = moved()
    assert kv.put_tensor("inside", inside[0]) == 1
    assert kv.get_tensor("inside", out=inside[1]) is inside[1]
    assert np.array_equal(inside[0].host, inside[1].host)
    assert (list(moved() - before), gpu.library.costs.launches) == ([512 * KIB, 2 * 64], 0)
    kv.batch_put_tensor({"inside": inside[2], "outside": outside})
    kv.batch_get_tensor(["outside", "inside"], outs=[inside[0], outside])
    assert np.array_equal(outside.host, inside[2].host)
    assert np.array_equal(inside[0].host, kv.get_tensor("outside"))
    assert gpu.library.costs.copied_bytes == 512 * KIB
    kv.put_tensor("other", inside[0].host.view(np.int8))
    with pytest.raises(TensorMismatch):
        kv.get_tensor("other", out=inside[1])


@pytest.mark.processes
def test_a_value_that_is_replaced_after_it_was_located_is_not_delivered(
    kv: Any, cluster: Cluster, gpu: FakeCuda
) -> None:
    old, new = numbers(BLOCK), numbers(BLOCK)
    out = for_rdma(kv, gpu.array(np.zeros_like(old), stream=3))
    with cluster.client(path="tcp") as other:
        other.put("replaced", old)
        gpu.put_on(3, lambda: other.put("replaced", new))  # The get waits for this after locating.
        assert kv.get_into("replaced", (out.address, BLOCK)) == BLOCK
    assert np.array_equal(out.host, new)


@pytest.mark.processes
def test_a_get_whose_rdma_fails_is_staged(kv: Any, gpu: FakeCuda) -> None:
    data = numbers(BLOCK)
    out = for_rdma(kv, gpu.array(np.zeros_like(data), stream=3))
    kv.put("fails", data)
    gpu.put_on(3, getattr(kv, "_client", kv)._ops.memory.registrations.pop(out.address).close)
    getattr(kv, "_client", kv)._ops.memory.registrations[out.address] = AlwaysReady()
    assert kv.get_into("fails", (out.address, BLOCK)) == BLOCK
    assert np.array_equal(out.host, data)
    assert gpu.library.costs.copied_bytes == BLOCK


class AlwaysReady:
    """Stands for a registration that is lost between a call's look at it and its transfer."""

    ready = True

    def close(self) -> None:
        pass


@pytest.mark.processes
def test_memory_that_ucx_cannot_register_is_staged_without_a_slot(
    cluster: Cluster, gpu: FakeCuda
) -> None:
    """No UCX here takes the stand-in's memory for a GPU's, and touching it would be a crash."""
    cache = gpu.protected(numbers(40, 2, PAGE))
    with Client.from_config(config_of(cluster)) as kv:
        registration: Any = kv._ops.memory.registrations[kv.register_buffer(cache)]
        keys = [key.encode() for key in KEYS]
        wait_for(lambda: kv.batch_exists(keys) and all(kv._ops.routes(keys)), "the routes are up")
        wait_for(lambda: registration.error, "UCX has refused the memory")
        assert not any(kv.reaches_directly(KEYS))
        kv.put_from("staged", pages(cache, [0])[0])
        stages = [each for _, made in staging._registrations.values() for each in made.values()]
        wait_for(lambda: all(stage.ready for stage in stages), "the stage is registered")
        before = moved()
        assert kv.get_into("staged", pages(cache, [1])[0]) == BLOCK
        assert list(moved() - before) == [BLOCK, 0]
    assert np.array_equal(cache.host[:, 0], cache.host[:, 1])


@pytest.mark.processes
def test_values_with_checksums_are_staged(cluster: Cluster, gpu: FakeCuda) -> None:
    cache = gpu.array(numbers(40, 2, PAGE))
    with Client.from_config(config_of(cluster, checksums="remote")) as kv:
        register_as_host(kv)
        registration = kv._ops.memory.registrations[kv.register_buffer(cache)]
        kv.put("summed", bytes(BLOCK))
        wait_for(lambda: registration.ready, "the cache is registered")
        assert kv.reaches_directly(["summed"]) == [False]
        kv.put_from("summed", pages(cache, [0])[0])
        kv.get_into("summed", pages(cache, [1])[0])
    assert np.array_equal(cache.host[:, 0], cache.host[:, 1])
    assert gpu.library.costs.copied_bytes == 2 * BLOCK


def test_gpus_need_a_recent_ucx_with_cuda() -> None:
    ucx_library.require_gpus("1.19.0", ["rc_mlx5/mlx5_0:1", "cuda_copy/cuda"])
    with pytest.raises(UcxUnavailable, match=r"needs UCX 1\.19 or later, not 1\.9\.1"):
        ucx_library.require_gpus("1.9.1", ["cuda_copy/cuda"])
    with pytest.raises(UcxUnavailable, match="no CUDA transport"):
        ucx_library.require_gpus("2.0.0", ["rc_mlx5/mlx5_0:1"])


@pytest.mark.long
@pytest.mark.processes
def test_the_doctor_checks_rdma(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def on_the_mock(setup: GpuSetup, path: Path, as_json: bool) -> int:
        return run_doctor(tmp_path, monkeypatch, connection=setup.connection)[0]

    monkeypatch.setattr(run, "check_gpus", on_the_mock)
    where = ["--seeds", cluster.endpoint(next(iter(cluster)).name), "--cluster", cluster.name]
    assert CliRunner().invoke(app, ["doctor", "--gpu", *where]).exit_code == 0
    checks = [row["check"] for row in json.loads((tmp_path / "report").read_text())["rows"]]
    assert checks == ["KV cache, rdma", "moved by RDMA"]
