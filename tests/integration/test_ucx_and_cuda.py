"""UCX leaves CUDA alone until the process uses it, and then reaches its GPU.

UCX and its CUDA module are real. NVIDIA's driver is the stand-in ``transport/cuda_driver.c``, and
UCX emulates RDMA over TCP. Each program has a process of its own, since UCX loads its modules once.
"""

from __future__ import annotations

import importlib.util
import os
import re
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest
from clusters import Cluster

from p2pkv.config import MiB
from p2pkv.transport.rdma import ucx_library

WHEEL = importlib.util.find_spec("libucx")
pytestmark = pytest.mark.skipif(
    WHEEL is None or not ucx_library.available(), reason="needs the extra `ucx`, which has CUDA"
)

PRELUDE = """
import ctypes, logging, os, subprocess, sys, threading
from array import array
import msgspec
from p2pkv import Client
from p2pkv.config import ClientConfig
from p2pkv.host.cuda_state import is_cuda_initialized
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.rdma import registrations, routes, ucx_library

logging.basicConfig(stream=sys.stdout)
registrations.require_gpudirect = lambda: None  # There is no NIC.
driver = ctypes.CDLL("libcuda.so.1")
gpu = (ctypes.c_char * (1 << 20)).in_dll(driver, "device_memory")
config = msgspec.json.decode(sys.argv[1], type=ClientConfig)
rdma = routes.rdma_of(ucx_library.options_for("ucx"))
value = os.urandom(1 << 20)

def connect():
    kv = Client.from_config(config)
    kv.put("key", value)
    assert kv.rdma_metrics()["rdma_copied_bytes_total"] == len(value)
    return kv

def register_gpu():
    registration = rdma.register(ctypes.addressof(gpu), len(gpu), "cuda")
    registration.wait()
    return registration

def reads_into_gpu():
    (route,) = rdma._routes.values()
    size, limits = len(gpu), routes.limits(routes.NEVER, direct_only=True)
    route.move(False, array("Q", [ctypes.addressof(gpu), 0, size]), limits)
    return any(gpu.raw)

def transports_of_another_user():
    '''Opens a context in the same libucp, as NIXL would, and returns UCX's description of it.'''
    ffi, lib = ucx_library.extension()
    opened = lib.p2pkv_ucx_context_open, ucx_library.load().native, ffi.NULL, 0
    return ucx_library.described(ucx_library.opened(*opened))
"""


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Builds the driver, and returns the variables that select it and the wheel's UCX."""
    libraries = Path(WHEEL.submodule_search_locations[0], "lib")
    folder = tmp_path_factory.mktemp("driver")
    module = (libraries / "ucx/libuct_cuda.so.0").read_bytes()
    names = {name.decode() for name in re.findall(rb"\0((?:cu|nvml)[A-Z]\w+)(?=\0)", module)}
    names.remove("cuMemPoolDestroy")  # As in a driver that is older than UCX's toolkit
    stub = "__attribute__((weak)) int {}(void) {{ return 801; }}\n"
    (folder / "stubs.c").write_text("".join(map(stub.format, names)))
    sources = [Path(__file__).parents[1] / "transport/cuda_driver.c", folder / "stubs.c"]
    compiler = ["cc", "-shared", "-fPIC", "-Wl,-soname,libcuda.so.1"]
    subprocess.run([*compiler, *sources, "-o", folder / "libcuda.so.1"], check=True)
    (folder / "libnvidia-ml.so.1").symlink_to("libcuda.so.1")
    return {
        "LD_LIBRARY_PATH": str(folder),
        "P2PKV_UCX_LIBRARY": str(libraries / "libucp.so.0"),
        "UCX_TLS": "tcp,cuda_copy",
        "UCX_NET_DEVICES": "lo",
    }


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("UCX_TLS", "tcp")
        patch.setenv("UCX_NET_DEVICES", "lo")
        with Cluster(1, ucx="on", memory_limit_bytes=32 * MiB) as cluster:
            yield cluster


@pytest.fixture
def run(cluster: Cluster, environment: dict[str, str]) -> Callable[..., str]:
    def run(program: str, *arguments: str, **variables: str) -> str:
        config = msgspec.json.encode(cluster.client_config(path="ucx")).decode()
        command = [sys.executable, "-c", PRELUDE + textwrap.dedent(program), config, *arguments]
        environ = os.environ | environment | variables
        ended = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=120)
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout

    return run


def test_a_client_leaves_cuda_to_its_forked_worker(run) -> None:
    program = """
        with connect():
            assert not is_cuda_initialized()
            assert b"UCX_MODULES" not in subprocess.check_output("env")
            if not (child := os.fork()):
                driver.cuInit(0)
                rdma = routes.rdma_of(ucx_library.options_for("ucx"))
                with connect():
                    is_direct = register_gpu().ready and reads_into_gpu()
                os._exit(0 if is_direct else 1)
            assert os.waitpid(child, 0)[1] == 0
            assert not is_cuda_initialized()
    """
    assert run(program) == ""


def test_a_node_leaves_cuda_alone_and_keeps_zero_copy_when_its_process_uses_a_gpu(run) -> None:
    program = """
        import asyncio
        from p2pkv.server.requests.one_sided import Fabric
        from p2pkv.store.arena import Arena

        async def main():
            arena = Arena.create(1 << 22)
            fabric = await Fabric.open("on", (), arena)
            assert fabric.rdma is rdma
            kv = await asyncio.to_thread(connect)
            assert not is_cuda_initialized()
            driver.cuInit(0)
            assert (await asyncio.to_thread(register_gpu)).ready
            (route,) = rdma._routes.values()
            route.wait(limits := routes.limits(routes.NEVER, direct_only=True))
            route.move(False, array("Q", [arena.address, 0, 1 << 20]), limits)
            await fabric.close()
            assert not any(r.address == arena.address for r in rdma.context().regions._all)
            kv.close()
            arena.close()

        asyncio.run(main())
    """
    assert run(program) == ""


def test_an_engine_that_starts_cuda_first_needs_one_context(run) -> None:
    program = """
        driver.cuInit(0)
        with connect():
            first = rdma.context()
            assert register_gpu().ready and reads_into_gpu()
            assert rdma.context() is first
    """
    assert run(program) == ""


def test_a_program_that_uses_a_gpu_later_gets_gpudirect_and_loses_no_call(run) -> None:
    program = """
        from concurrent.futures import ThreadPoolExecutor

        def traffic(key):
            while not done.is_set():
                kv.put(key, value)
                assert kv.get(key) == value
                rounds.append(key)

        done, rounds, buffer = threading.Event(), [], bytearray(len(value))
        with connect() as kv, ThreadPoolExecutor(3) as threads:
            kv.register_buffer(buffer)
            calls = [threads.submit(traffic, key) for key in "abc"]
            try:
                wait_for(lambda: len(set(rounds)) == 3, "all threads make calls")
                assert not is_cuda_initialized()
                driver.cuInit(0)
                assert register_gpu().ready
            finally:
                done.set()
            for call in calls:
                call.result()
            before = rdma.metrics()
            assert kv.get_into("key", buffer) == len(value) and buffer == value
            assert reads_into_gpu()
            after = rdma.metrics()
            assert after["direct_bytes"] - before["direct_bytes"] == len(value) + len(gpu)
            assert after["fallbacks"] == 0
    """
    assert run(program) == ""


def test_the_users_choice_of_modules_stands(run) -> None:
    run("connect().close(); assert is_cuda_initialized()", UCX_MODULES="all")
    program = """
        with connect() as kv:
            driver.cuInit(0)
            assert not register_gpu().ready
            assert kv.get("key") == value
    """
    assert "UCX_MODULES include cuda" in run(program, UCX_MODULES="^cuda")


def test_calls_work_and_a_warning_names_the_fix_if_ucx_cannot_be_opened_again(run) -> None:
    program = """
        with connect() as kv:
            driver.cuInit(0)
            os.environ["UCX_TLS"] = "nonsense"
            assert not register_gpu().ready
            assert kv.get("key") == value
    """
    assert "initialize CUDA before the first call" in run(program)


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_binding_of_ucx_finds_cuda_whenever_it_is_imported(
    run, when: str, tmp_path: Path
) -> None:
    (tmp_path / "nixl").mkdir()
    (tmp_path / "nixl/__init__.py").write_text("from . import _api")
    (tmp_path / "nixl/_api.py").touch()
    program = """
        import importlib.util
        sys.path.insert(0, sys.argv[3])
        if sys.argv[2] == "before":
            import nixl
        with connect():
            assert importlib.util.find_spec("nixl")
            assert is_cuda_initialized() == (sys.argv[2] == "before")
            import nixl
            assert "cuda_copy/" in transports_of_another_user()
    """
    run(program, when, str(tmp_path))


@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs torch")
def test_torchs_own_use_of_ucx_finds_cuda(run) -> None:
    program = """
        import torch
        torch.cuda._queued_calls.clear()  # They would query a GPU.
        with connect():
            assert "cuda_copy/" not in transports_of_another_user()
            # This is the build for CPUs, which lacks only the native part.
            torch._C._cuda_getDeviceCount = lambda: 1
            torch._C._cuda_init = lambda: driver.cuInit(0)
            torch.cuda._cudart = object()
            torch.cuda.init()
            assert "cuda_copy/" in transports_of_another_user()
    """
    run(program)


def test_a_standalone_engine_can_register_a_gpu_at_any_time(run) -> None:
    program = """
        import asyncio
        from p2pkv.ucx_transfer import UcxEngine

        async def main():
            engine = UcxEngine()
            assert "cuda_copy/cuda" in engine.transports
            await engine.close()

        with connect():
            asyncio.run(main())
    """
    run(program)
