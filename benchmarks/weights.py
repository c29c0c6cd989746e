"""What the digest of the weights adds to an engine's start, to an update and to a first request.

    python benchmarks/weights.py [--tensors 1000] [--mebibytes 8] [--folder DIR]

Needs torch and safetensors, and as much memory and disk as the tensors take. Prints the median and
the range of five runs. "From the drive" reads files that the kernel has been told to forget; an
engine has just loaded them, so it normally finds them in the page cache.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import torch
from safetensors.torch import save_file

from p2pkv.adapters import checkpoints
from p2pkv.adapters.weights import Weights

TENSORS_PER_FILE = 100


def report(
    what: str, job: Callable[[], object], before: Callable[[], object] = lambda: None
) -> None:
    times = []
    for _ in range(5):
        before()
        begin = time.perf_counter()
        job()
        times.append(1000 * (time.perf_counter() - begin))
    print(f"{what}: {statistics.median(times):.1f} ms ({min(times):.1f} to {max(times):.1f})")


def forget(folder: Path) -> None:
    for path in folder.iterdir():
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tensors", type=int, default=1000)
    parser.add_argument("--mebibytes", type=int, default=8, help="of each tensor")
    parser.add_argument("--folder", help="where the checkpoint is written")
    arguments = parser.parse_args()
    one = torch.randn(arguments.mebibytes * 128, 4096).bfloat16()
    model = torch.nn.ParameterList(one.roll(n) for n in range(arguments.tensors))
    named = [(name, parameter.data) for name, parameter in model.named_parameters()]
    with tempfile.TemporaryDirectory(dir=arguments.folder) as name:
        folder = Path(name)
        for first in range(0, len(named), TENSORS_PER_FILE):
            save_file(
                dict(named[first : first + TENSORS_PER_FILE]), folder / f"{first}.safetensors"
            )

        def start() -> Weights:
            return Weights(model, checkpoints.read(folder))

        report("start", start)
        report("start, from the drive", start, lambda: forget(folder))
        weights = start()
    report("check after a reset or an update", weights.digest)
    report("check before an idle engine's next request", weights.spot_check)


if __name__ == "__main__":
    main()
