"""Lists the checks of ``p2pkv doctor --gpu``, and chooses their transfer sizes. Does no I/O."""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec

from p2pkv.config import Limits

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
VALUE_BYTES_MAX = 256 * MIB
REMOTE_BYTES_MAX = 500 * MIB
"""The maximum transfer size per GPU with ``--seeds``, where the cluster may be in production."""
NODE_BYTES_MIN = 64 * MIB
CLUSTER = "doctor-gpu"
LIMITS = Limits(value_bytes_max=2 * GIB, message_bytes_max=2 * GIB)


class GpuSetup(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters passed to each GPU's process."""

    largest: int
    """The maximum size of one transfer, in bytes."""
    framework: str = ""
    """A class that tests put in place of torch and the CUDA driver, as ``module:name``."""
    connection: dict[str, Any] | None = None
    """The connection options of a remote cluster, or None if the command starts its own node."""
    endpoint: str = ""
    """The control endpoint of the command's own node."""
    folder: str = ""
    """A scratch directory for the checks, which is removed when they finish."""


class GpuCheck(NamedTuple):
    name: str
    function: str
    """The check's function, as ``module:name``. It is called with a ``GpuRank``."""
    on_each_gpu: bool = True
    """If False, the check runs in one new process, while no other process holds a GPU."""
    limit_s: float = 120.0
    """The check counts as hung after this long."""
    needs: str = ""
    """A required package. The check is skipped if it is not installed."""


def _in(function: str) -> str:
    return f"p2pkv.commands.gpu.checks.{function}"


PROBE = GpuCheck("GPUs", _in("rank:describe"), on_each_gpu=False)
LOCAL = (
    GpuCheck("plain copies", _in("copies:check_copies")),
    GpuCheck("registering", _in("registering:check_rate")),
    GpuCheck("launches beside registering", _in("registering:check_launches")),
    GpuCheck("the client's calls, direct", _in("transfers:check_direct")),
    GpuCheck("the client's calls, staged", _in("transfers:check_staged")),
    # The limit is higher because vLLM builds some kernels at its first start.
    GpuCheck("vLLM", _in("tokens:check_hit"), on_each_gpu=False, limit_s=300.0, needs="vllm"),
)
REMOTE = (GpuCheck("the client's calls, rdma", _in("transfers:check_rdma")),)


def node_bytes(largest: int, gpus: int) -> int:
    """Returns the node memory that all GPUs' checks need to avoid eviction, even on overwrites."""
    return max(NODE_BYTES_MIN, gpus * max(2 * largest, 5 * min(largest, VALUE_BYTES_MAX)))


def largest_that_fits(wanted: int, gpus: int, room: float) -> int:
    """Returns the transfer size, halving ``wanted`` until the test node fits into ``room`` bytes.

    Returns 0 if even 1 MiB is too large. The 25 % margin covers the node's index, which takes an
    eighth of its memory, and leaves some memory for the host's engines.
    """
    largest = wanted
    while node_bytes(largest, gpus) * 1.25 > room:
        if largest <= MIB:
            return 0
        largest //= 2
    return largest
