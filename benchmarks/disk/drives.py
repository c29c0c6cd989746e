"""Measures the disk tier's write and read throughput on several drives, against the first alone.

    python benchmarks/run.py disk/drives.py FOLDER FOLDER... [--block 640KiB] [--rate 25MiB]

Give one folder on each drive, with 3 GiB free. With --rate, each folder behaves like a drive of
that many bytes a second, so all may be the same; that needs a C compiler. Prints JSON for each
case: MB/s, and the ratio to one drive. Reads request consecutive blocks, as for one long prompt.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from multiprocessing import get_context
from tempfile import TemporaryDirectory

from lib.slow_drives import slow_drives

from p2pkv import clock
from p2pkv.config import GiB, MiB, parse_size
from p2pkv.store.disk import folders
from p2pkv.store.disk.blocks import Block, Disk, WriteOutcome

BYTES_PER_DRIVE = 256 * MiB
"""A case writes and reads this many bytes for each of its drives."""


def opened(paths: list[str], limit: int) -> closing[Disk]:
    return closing(folders.open_disk(paths, limit, cluster="drives", node_id="n1", buckets=1))


def write(disk: Disk, value: bytes, total: int) -> list[bytes]:
    keys = [os.urandom(100) for _ in range(total // len(value))]
    for key in keys:
        while (
            disk.write(Block(key, 0, 1, len(value)), value, clock.monotonic()) is WriteOutcome.BUSY
        ):
            if disk.metrics().full:
                raise SystemExit("a drive is full")
            time.sleep(0.001)
    disk.flush()
    return keys


def measure(paths: list[str], limit: int, value: bytes) -> tuple[float, float]:
    """Returns the bytes that are written in a second, and those that are read."""
    with opened(paths, limit) as disk:
        began = time.monotonic()
        keys = write(disk, value, BYTES_PER_DRIVE * len(paths))
    write_s, read_s = time.monotonic() - began, 0.0
    targets = [bytearray(len(value)) for _ in range(folders.SEGMENT_MAX * len(paths) // len(value))]
    # After a new opening, no block is read from a write buffer.
    with opened(paths, limit) as disk:
        blocks = [block for key in keys if (block := disk.find(0, key, 0))]
        assert len(blocks) == len(keys), "blocks are missing"
        for first in range(0, len(blocks), len(targets)):
            some, began = blocks[first : first + len(targets)], time.monotonic()
            checksums = disk.read(some, targets[: len(some)])
            read_s += time.monotonic() - began
            assert None not in checksums, "blocks are damaged"
    return len(keys) * len(value) / write_s, len(keys) * len(value) / read_s


def cases(paths: list[str], value: bytes) -> Iterator[tuple[str, tuple[float, float]]]:
    segment = folders.shape_for(2 * GiB, 1, 1).segment_bytes
    for name, filled, used in [
        ("one drive", [], paths[:1]),
        ("all drives", [], paths),
        ("a full tier", paths, paths),
        ("the last drive added to a full tier", paths[:-1], paths),
    ]:
        # A smaller tier would have smaller segments. The drives get equally many, since the uneven
        # end of the ring would matter far more here than on a real disk.
        each = max(math.ceil(folders.SEGMENTS_WANTED / len(filled or used)), 8) * segment
        try:
            if filled:
                with opened(filled, each * len(filled)) as disk:
                    write(disk, value, each * len(filled))
            yield name, measure(used, each * len(used), value)
        finally:
            folders.forget(paths)


def report(paths: list[str], size: int) -> None:
    alone = None
    for name, rates in cases(paths, os.urandom(size)):
        alone = alone or rates
        row: dict[str, object] = {"case": name}
        for way, rate, base in zip(("write", "read"), rates, alone, strict=True):
            row |= {f"{way}_mb_per_s": round(rate / 1e6), f"{way}_ratio": round(rate / base, 2)}
        print(json.dumps(row), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folders", nargs="+")
    parser.add_argument("--block", type=parse_size, default="640KiB")
    parser.add_argument("--rate", type=parse_size)
    args = parser.parse_args()
    if len(args.folders) < 2:
        parser.error("name at least two folders")
    with ExitStack() as held:
        paths = [held.enter_context(TemporaryDirectory(dir=folder)) for folder in args.folders]
        if args.rate:
            os.environ.update(slow_drives(paths[0], reads=args.rate, writes=args.rate))
        # Only a new process loads the library that slows the drives.
        process = get_context("spawn").Process(target=report, args=(paths, args.block))
        process.start()
        process.join()
    raise SystemExit(process.exitcode)


if __name__ == "__main__":
    main()
