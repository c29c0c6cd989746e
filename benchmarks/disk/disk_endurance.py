"""Simulates how many hits drives of a given write endurance add to a host, over a whole trace.

    python benchmarks/run.py disk/disk_endurance.py --trace TRACE.jsonl[.xz]
        [--budgets 0.02 0.1 0.3]

The memory is a real store, and the node's admission policy chooses the prompts for the disk. A
value stands for 512 tokens, generated tokens are ignored, and the disk never fills. disk_budget.py
replays a few minutes without these simplifications, and defines the fields. The output is JSON.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import takewhile
from pathlib import Path
from typing import Any

from lib.traces import TRACE_BLOCK_TOKENS, Request, read_or_exit, read_whole_blocks
from memory.advice import open_store, serve

from p2pkv.clock import SECOND_NS
from p2pkv.config import parse_size
from p2pkv.store.disk_admission import AdmissionClass, takes


def misses_in_memory(trace: list[Request], blocks: int) -> Iterator[set[bytes]]:
    """A prompt enters the memory whether it is loaded or computed, so the disk plays no part."""
    with ExitStack() as stack:
        store = open_store(stack, blocks)
        for request in trace:
            found = store.find_batch([0] * len(request.keys), request.keys, request.now)
            yield {key for key, item in zip(request.keys, found, strict=True) if item is None}
            serve([store], request)


def with_disk(trace: list[Request], misses: list[set[bytes]], per_s: float) -> tuple[int, int]:
    """Returns the blocks that are found, and those that a disk writes which may take ``per_s``."""
    disk, seen, found, paid_at = set[bytes](), set[bytes](), 0, trace[0].now / SECOND_NS
    for (now, _, keys), missed in zip(trace, misses, strict=True):
        prompt = set(keys)
        found += len(list(takewhile((prompt - (missed - disk)).__contains__, keys)))
        if 2 * len(prompt & disk) > len(prompt):
            standing = AdmissionClass.STORED
        else:
            standing = (
                AdmissionClass.RETURNED
                if 2 * len(prompt & seen) > len(prompt)
                else AdmissionClass.NEW
            )
        if per_s and takes(standing, max(0.0, paid_at - now / SECOND_NS), 0.0):
            paid_at += len(prompt - disk) / per_s
            disk |= prompt
        seen |= prompt
    return found, len(disk)


def simulate(trace: list[Request], args: argparse.Namespace) -> Iterator[dict[str, Any]]:
    block_bytes = args.token_bytes * TRACE_BLOCK_TOKENS
    misses = list(misses_in_memory(trace, max(1, args.memory // block_bytes)))
    new = len({key for request in trace for key in request.keys})
    reusable = max(1, sum(len(request.keys) for request in trace) - new)
    seconds = max(1, (trace[-1].now - trace[0].now) / SECOND_NS)
    for budget in (0, *args.budgets):
        found, written = with_disk(trace, misses, budget * new / seconds)
        yield {
            "budget": budget,
            "tb_per_day": round(budget * new * block_bytes / seconds * 86400 / 1e12, 1),
            "written": round(written / new, 4),
            "found_share": round(found / reusable, 4),
        }


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--trace", type=Path, required=True)
    parser.add_argument("--budgets", type=float, nargs="+", default=(0.02, 0.1, 0.3))
    parser.add_argument("--memory", type=parse_size, default="1TiB")
    parser.add_argument("--token-bytes", type=parse_size, default="320KiB")
    args = parser.parse_args(arguments)
    if min(*args.budgets, args.token_bytes) <= 0:
        parser.error("--budgets and --token-bytes must be above 0")
    trace = read_or_exit(parser, args.trace, read_whole_blocks)
    print(json.dumps({"rows": list(simulate(trace, args))}))


if __name__ == "__main__":
    main()
