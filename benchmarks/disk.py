"""The disk tier alone: opening, the index's size, writes, and reads beside fio.

    python benchmarks/disk.py FOLDER [--parts open,reads] [--block 256KiB] [--no-uring]

``open`` makes sparse files with footers and marks but no values, by docs/formats.md. ``reads``
gives the medians of rounds in which all ways take turns; p2pkv also copies and checks each value.
It needs 2 GiB below FOLDER, removes them again, and prints JSON.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import statistics
import struct
import subprocess
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

from xxhash import xxh3_64_intdigest

from p2pkv.config import parse_size
from p2pkv.disk.blocks import Block, Disk, Shape, WriteOutcome
from p2pkv.disk.folders import MARKS, SEGMENTS, forget, open_disk

BUCKETS, PAGE, KEY, HEAD = 1024, 4096, 64, 128
READERS, PREFIX_BLOCKS, SET_BYTES = 16, 32, 1 << 30

opened = partial(
    open_disk, cluster="benchmark", node_id="benchmark", buckets=BUCKETS, index_limit_bytes=1 << 60
)


def fabricate(folder: Path, shape: Shape, size: int) -> int:
    """Fills an empty disk with blocks whose values are holes; how many."""
    description = struct.Struct(f"<QQIIHH{KEY}s")
    count = (shape.segment_bytes - PAGE - 8) // (HEAD + size + description.size)
    count = min(count, shape.segment_blocks)
    marks, segments = (os.open(folder / name, os.O_RDWR) for name in (MARKS, SEGMENTS))
    _, magic, salt, boot, _, *times = struct.unpack("<7Q", os.pread(marks, 56, 0))

    def sealed(body: bytes, seed: int) -> bytes:
        return struct.pack("<Q", xxh3_64_intdigest(body, (salt + seed) % 2**64)) + body

    numbers = shape.buckets, 1, shape.segments, shape.segment_bytes, shape.segment_blocks
    header = struct.pack("<6Q", magic, salt, boot, shape.segments, *times)
    os.pwrite(marks, sealed(header, xxh3_64_intdigest(struct.pack("<5I", *numbers))), 0)
    for bucket in range(BUCKETS):
        os.pwrite(marks, sealed(bytes(80), bucket), PAGE * (1 + bucket))
    live = [(1 << min(32, count - first)) - 1 for first in range(0, count, 32)]
    for serial in range(1, shape.segments + 1):
        slot, first = serial % shape.segments, serial << 16
        described = (
            description.pack(1, 0, i * (HEAD + size), size, bucket, KEY, b"%d" % (first + i))
            for i, bucket in enumerate(random.choices(range(BUCKETS), k=count))
        )
        footer = sealed(b"".join(described), first)
        os.pwrite(segments, footer, (slot + 1) * shape.segment_bytes - len(footer) & -PAGE)
        row = b"".join(
            struct.pack("<I", value) + sealed(struct.pack("<QQ", value, n), first)[:4]
            for n, value in enumerate([len(footer), *live])
        )
        os.pwrite(marks, row, PAGE * (1 + BUCKETS) + slot * (8 + shape.segment_blocks // 4))
    for fd in (marks, segments):
        os.fsync(fd)
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        os.close(fd)
    return count * shape.segments


def resident() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE")


def opening(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    with closing(opened([folder], options.sparse)) as disk:
        shape = disk.shape
    count = fabricate(folder, shape, options.block)
    before, begin = resident(), time.perf_counter()
    with closing(opened([folder], options.sparse, uring=options.uring)) as disk:
        seconds, told = time.perf_counter() - begin, disk.metrics()
        assert told.blocks == count, told
        time.sleep(11)  # idle readers give their buffers back
        return {
            "blocks": count,
            "open_s": seconds,
            "index_bytes_per_block": told.index_bytes / count,
            "resident_bytes_per_block": (resident() - before) / count,
        }


def fill(disk: Disk, size: int) -> float:
    value, begin = os.urandom(size), time.perf_counter()
    for n in range(SET_BYTES // size):
        while disk.write(Block(b"%064d" % n, n % BUCKETS, 1, size), value, 0) is WriteOutcome.BUSY:
            time.sleep(0.001)
    disk.flush()
    return SET_BYTES / (time.perf_counter() - begin) / 1e9


def read(disk: Disk, blocks: list[Block], readers: int, at_once: int) -> float:
    """GB/s of reading each block once."""
    batches = [blocks[at : at + at_once] for at in range(0, len(blocks), at_once)]
    targets = [[bytearray(block.size) for block in batches[0]] for _ in range(readers)]

    def reader(n: int) -> None:
        for batch in batches[n::readers]:
            assert None not in disk.read(batch, targets[n][: len(batch)])

    begin = time.perf_counter()
    with ThreadPoolExecutor(readers) as pool:
        list(pool.map(reader, range(readers)))
    return len(blocks) * blocks[0].size / (time.perf_counter() - begin) / 1e9


def fio(folder: Path, disk: Disk, size: int) -> float:
    """GB/s of random reads of the same bytes, 32 deep."""
    engine = "io_uring" if disk.metrics().uring else "libaio"
    command = (
        f"fio --name=r --readonly --filename={SEGMENTS} --offset={disk.shape.segment_bytes} "
        f"--size={SET_BYTES} --bs={size} --rw=randread --direct=1 --ioengine={engine} "
        "--iodepth=32 --output-format=json"
    )
    told = json.loads(subprocess.check_output(command.split(), cwd=folder))
    return float(told["jobs"][0]["read"]["bw_bytes"]) / 1e9


def rested(way: Callable[[], float]) -> float:
    """Virtual drives allow bursts, which one way must not use up for the next."""
    time.sleep(2)
    return way()


def reads(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    with closing(opened([folder], 2 * SET_BYTES)) as disk:
        rates = {"write": fill(disk, options.block)}
    with closing(opened([folder], 2 * SET_BYTES, uring=options.uring)) as disk:
        blocks = list(disk.blocks(None, 0))
        starts = range(0, len(blocks), PREFIX_BLOCKS)
        prefixes = [
            block
            for at in random.sample(starts, len(starts))
            for block in blocks[at : at + PREFIX_BLOCKS]
        ]
        scattered = random.sample(blocks, len(blocks))
        ways = {
            "prefixes": partial(read, disk, prefixes, READERS, PREFIX_BLOCKS),
            "scattered": partial(read, disk, scattered, READERS, PREFIX_BLOCKS),
            "one_at_a_time": partial(read, disk, prefixes[: len(blocks) // 4], 1, 1),
        }
        if shutil.which("fio"):
            ways["fio"] = partial(fio, folder, disk, options.block)
        rounds = [{name: rested(way) for name, way in ways.items()} for _ in range(options.rounds)]
    rates |= {name: statistics.median(each[name] for each in rounds) for name in ways}
    pairs = [("prefixes", "one_at_a_time"), ("prefixes", "fio"), ("scattered", "fio")]
    ratios = {f"{a}_to_{b}": rates[a] / rates[b] for a, b in pairs if b in rates}
    return {f"{name}_gb_per_s": rate for name, rate in rates.items()} | ratios


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--parts", default="open,reads")
    parser.add_argument("--block", type=lambda text: parse_size(text, "block"), default="256KiB")
    parser.add_argument("--sparse", type=lambda text: parse_size(text, "sparse"), default="1024GiB")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--uring", action=argparse.BooleanOptionalAction, default=True)
    options = parser.parse_args()
    found = {}
    for part in options.parts.split(","):
        with tempfile.TemporaryDirectory(dir=options.folder) as folder:
            found |= {"open": opening, "reads": reads}[part](Path(folder), options)
            forget([folder])
    print(json.dumps({name: round(value, 2) for name, value in found.items()}, indent=1))


if __name__ == "__main__":
    main()
