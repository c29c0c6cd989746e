"""Estimates how registering a node's memory with CUDA stalls a host's engines. Needs no GPU.

    python benchmarks/run.py gpu/gpu_registering.py [--gib 512] [--gpus 8] [--seconds-per-gb 0.1]
        [--json]

One rank's registrar works through a node's memory on a mock GPU, on a clock that only the mock's
costs and the registrar's pauses advance. The memory has no pages. All ranks of the host do the
same, and are assumed to share one driver lock.

The default rate is the slowest that others have reported. results.md has the likelier ones.

* ``longest_hold_ms`` is the longest call, and ``held_share`` the greatest part of any second for
  which all ranks together hold the lock.
* ``first_64_gib_s`` and ``whole_s`` say when that much is registered.

The exit code is 1 if a call takes over 5 ms, memory stays unregistered, or the share exceeds a
third.
"""

from __future__ import annotations

import argparse
import json
import sys
from bisect import bisect_right
from itertools import accumulate
from types import SimpleNamespace
from typing import Any
from unittest import mock

from p2pkv.calls.tensors import cuda, gpu_arena, registrar
from p2pkv.testing.fakecuda import FakeCuda, costs
from p2pkv.testing.fakecuda.memory import zeros

HOLD_MAX_MS = 5.0
SHARE_MAX = 1 / 3


class EmptyNode:
    """Stands for the mapping of a node that has taken all its pages."""

    def __init__(self, size: int) -> None:
        self.view = memoryview(zeros(size))
        self.taken, self.is_kept = lambda: size, lambda: False

    def allow_writes(self) -> None:
        """It is writable already."""


def estimate(size: int, gpus: int) -> dict[str, Any]:
    gpu, node, now, begins = FakeCuda(), EmptyNode(size), [0.0], []

    def hold(seconds: float) -> None:
        begins.append(now[0])
        now[0] += seconds

    gpu.library.moves_bytes, gpu.library.while_registering = False, hold
    with (
        cuda.using(gpu),
        mock.patch.object(gpu_arena, "populate"),
        mock.patch.object(registrar, "gpus_of_host", return_value=gpus),
    ):
        client = SimpleNamespace(_ops=None)
        own: Any = registrar.ArenaRegistrar(client, 0, None, lambda: now[0])
        own.mappings = lambda: [node]

        def wait(seconds: float) -> None:
            now[0] += seconds

        def has_ended() -> bool:
            return gpu_arena.covered_bytes() == size or now[0] > max(begins[-1:], default=0) + 60

        own.pace.repeat(own.step, SimpleNamespace(wait=wait, is_set=has_ended))
        holds, registered = list(gpu.library.costs.holds_s), gpu.registered_bytes
        gpu_arena.forget()
    begins, held = begins[: len(holds)], [0.0, *accumulate(holds)]
    busiest = max(held[bisect_right(begins, at + 1)] - held[i] for i, at in enumerate(begins))
    return {
        "registered_gib": registered / (1 << 30),
        "longest_hold_ms": round(1000 * max(holds), 1),
        "held_share": round(gpus * busiest, 3),
        "first_64_gib_s": round(begins[min(len(holds), len(holds) * (64 << 30) // size) - 1]),
        "whole_s": round(begins[-1]),
    }


def main(given: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--gib", type=int, default=512)
    parser.add_argument("--gpus", type=int, default=8)
    parser.add_argument("--seconds-per-gb", type=float, default=1e9 / costs.REGISTER_BYTES_PER_S)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args(given)
    if arguments.seconds_per_gb <= 0:
        parser.error(f"--seconds-per-gb is {arguments.seconds_per_gb}, but must be above 0")
    with mock.patch.object(costs, "REGISTER_BYTES_PER_S", 1e9 / arguments.seconds_per_gb):
        row = estimate(arguments.gib << 30, arguments.gpus)
    line = "  ".join(f"{name}={value}" for name, value in row.items())
    print(json.dumps([row]) if arguments.json else line)
    return not (
        row["longest_hold_ms"] <= HOLD_MAX_MS
        and row["held_share"] <= SHARE_MAX
        and row["registered_gib"] == arguments.gib
    )


if __name__ == "__main__":
    sys.exit(main())
