"""Collects GPU-related facts about this host, or the reason why a fact is unavailable."""

from __future__ import annotations

import os
import platform
import resource
import shutil
import subprocess
import tempfile
from importlib import metadata
from pathlib import Path
from typing import Any

from p2pkv._version import __version__
from p2pkv.host import SHM_DIRECTORY

PACKAGES = ("torch", "vllm", "cupy", "numpy", "libucx", "etcd")
"""The report lists the version of each installed package whose name has one of these prefixes."""
QUERY = (
    "index,name,driver_version,pci.bus_id,pcie.link.gen.max,pcie.link.width.current,"
    "memory.total,memory.used,utilization.gpu,compute_mode,persistence_mode"
)
VARIABLES = ("CUDA_VISIBLE_DEVICES", "PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF")
TOOL_LIMIT_S = 30.0


def of_host() -> dict[str, Any]:
    memory = shutil.disk_usage(SHM_DIRECTORY)
    sockets = sorted(Path("/sys/devices/system/node").glob("node[0-9]*"))
    return {
        "p2pkv": __version__,
        "python": platform.python_version(),
        "packages": _packages(),
        "host": platform.platform(),
        "cpus": os.cpu_count(),
        "usable_cpus": len(os.sched_getaffinity(0)),
        "processor": _lines("/proc/cpuinfo", "model name")[:1],
        "memory": _lines("/proc/meminfo", "Mem"),
        "sockets": {socket.name: _lines(socket / "cpulist") for socket in sockets},
        "shared_memory": {
            "bytes": memory.total,
            "free_bytes": memory.free,
            "mount": _lines("/proc/self/mounts", f" {SHM_DIRECTORY} "),
            "huge_pages": _lines("/sys/kernel/mm/transparent_hugepage/shmem_enabled"),
        },
        "locked_bytes_max": resource.getrlimit(resource.RLIMIT_MEMLOCK)[0],
        "iommus": len(list(Path("/sys/class/iommu").glob("*"))),
        "rdma_adapters": sorted(path.name for path in Path("/sys/class/infiniband").glob("*")),
        "environment": {name: os.environ[name] for name in VARIABLES if name in os.environ},
        "driver": _lines("/proc/driver/nvidia/version"),
        "devices": _output("nvidia-smi", f"--query-gpu={QUERY}", "--format=csv"),
        "topology": _output("nvidia-smi", "topo", "-m"),
    }


def _packages() -> dict[str, str]:
    found = {}
    for package in metadata.distributions():
        if (name := str(package.name)).lower().startswith(PACKAGES):
            found[name] = package.version
    return found


def _lines(path: str | Path, containing: str = "") -> list[str]:
    try:
        return [line for line in Path(path).read_text().splitlines() if containing in line]
    except OSError as error:
        return [str(error)]


def _output(*command: str) -> list[str]:
    with tempfile.TemporaryFile("w+", errors="replace") as output:
        try:
            tool = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        except OSError as error:
            return [str(error)]
        try:
            tool.wait(TOOL_LIMIT_S)
        except subprocess.TimeoutExpired:
            tool.kill()  # A process hung in the driver may never exit, so nobody waits for it.
            return [f"{command[0]} did not respond within {TOOL_LIMIT_S:g} s"]
        output.seek(0)
        text = output.read().replace("\x1b[4m", "").replace("\x1b[0m", "")  # ANSI underlining
    return text.expandtabs().splitlines()
