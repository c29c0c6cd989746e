"""Measures how long a process's threads stall while it maps and drops a node's memory.

    python benchmarks/run.py restarts/restart_stalls.py [--gib 1 8]

The process maps every page, as an engine's worker does, and drops the mapping after the file is
removed, as after a node's death. Another thread maps a page in a loop. A stall is the CPU time that
the process uses during one such call. CUDA is not involved.
"""

from __future__ import annotations

import argparse
import mmap
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from p2pkv.calls.tensors.gpu_arena import populate
from p2pkv.calls.tensors.registrar import STEP_BYTES
from p2pkv.store.arena import Arena
from p2pkv.transport.shared_memory import SharedArena


def longest_stall_s(done: threading.Event) -> float:
    longest = 0.0
    while not done.wait(0.0005):
        began = time.process_time()
        mmap.mmap(-1, mmap.PAGESIZE, mmap.MAP_PRIVATE).close()
        longest = max(longest, time.process_time() - began)
    return longest


def measure(name: str, work: Callable[[], object]) -> None:
    done = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        stall, began = pool.submit(longest_stall_s, done), time.thread_time()
        try:
            work()
            own_s = time.thread_time() - began
            time.sleep(0.2)
            for thread in threading.enumerate():
                if thread.name == "p2pkv-closing":
                    thread.join()
        finally:
            done.set()
    print(f"  {name}: the caller {own_s * 1e3:.1f} ms, longest stall {stall.result() * 1e3:.1f} ms")


def map_pages(address: int, size: int) -> None:
    for offset in range(0, size, STEP_BYTES):
        populate(address + offset, STEP_BYTES)
        time.sleep(0.005)  # The registrar rests at least this long between its steps.


def run(size: int, huge_pages: bool) -> None:
    with Arena.create(size, "stalls", tuned=huge_pages, prefault=True) as node:
        arena = SharedArena.open(str(node.path), size, node.proof)
    assert arena is not None
    arena.allow_writes()
    address, held = arena.address, [arena]
    del arena
    measure("mapping", lambda: map_pages(address, size))
    tables_kib = Path("/proc/self/status").read_text().split("VmPTE:")[1].split()[0]
    print(f"  page tables: {tables_kib} KiB")
    measure("dropping", held.clear)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gib", type=int, nargs="+", default=[1, 8], help="the sizes of the node")
    for gib in parser.parse_args().gib:
        for huge_pages in (False, True):
            print(f"{gib} GiB, {'huge' if huge_pages else 'small'} pages")
            run(gib << 30, huge_pages)


if __name__ == "__main__":
    main()
