"""Estimates how registering a node with CUDA holds up the engines of a host. Needs no GPU.

    python benchmarks/gpu_registering.py [--gib 512] [--gpus 8] [--json]

One rank's registrar works through a node's memory on the stand-in for a GPU, on a clock that only
the stand-in's costs and the registrar's rests advance. The memory has no pages. All ranks of the
host do the same, and are taken to share one lock of the driver.

* ``longest_hold_ms`` is the longest call, and ``held_share`` the greatest part of any second for
  which all ranks together hold the lock.
* ``first_64_gib_s`` and ``whole_s`` say when that much is registered.

The exit code is 1 if a call takes over 5 ms, the share exceeds a third, or memory is left out.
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

from p2pkv.tensors import cuda, gpu_arena, registrar
from p2pkv.testing.fakecuda import FakeCuda
from p2pkv.testing.fakecuda.memory import zeros

HOLD_MAX_MS, SHARE_MAX = 5.0, 1 / 3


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
        own: Any = registrar.ArenaRegistrar(SimpleNamespace(_ops=None), 0, None, lambda: now[0])
        own.mappings = lambda: [node]
        for rest_s in iter(own.step, None):
            now[0] += rest_s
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
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args(given)
    row = estimate(arguments.gib << 30, arguments.gpus)
    line = "  ".join(f"{name}={value}" for name, value in row.items())
    print(json.dumps([row]) if arguments.json else line)
    is_gentle = row["longest_hold_ms"] <= HOLD_MAX_MS and row["held_share"] <= SHARE_MAX
    return not (is_gentle and row["registered_gib"] == arguments.gib)


if __name__ == "__main__":
    sys.exit(main())
