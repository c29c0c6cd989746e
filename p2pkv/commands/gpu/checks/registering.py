"""Checks how fast a node's memory is registered with CUDA, and what that costs an engine."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor

from p2pkv.calls.tensors import gpu_arena
from p2pkv.calls.tensors.registrar import ArenaRegistrar
from p2pkv.client import Client
from p2pkv.commands.gpu.checks.rank import GpuRank, comes_true
from p2pkv.commands.gpu.plan import GIB
from p2pkv.errors import DeadlineExceeded

IDLE_S, REGISTERING_S = 0.5, 10.0
"""How long kernel launches are timed before and, at most, during memory registration."""
LAUNCH_PAUSE_S = 0.0001
HELD_S_MIN = 0.0005
"""A kernel launch normally takes microseconds, and counts as stalled if it takes this long."""


def _registrar(kv: Client, device: int) -> ArenaRegistrar:
    registrar = ArenaRegistrar(kv, device, None)
    if not comes_true(lambda: kv.put("warm", b"up") and kv.get("warm") and registrar.mappings()):
        raise DeadlineExceeded("the client does not read the node's index")
    return registrar


def register_all(kv: Client, device: int) -> str:
    """Registers the node's whole memory with CUDA, unthrottled. Returns CUDA's error, or ""."""
    registrar = _registrar(kv, device)
    while registrar.step():
        pass
    return gpu_arena.of(registrar.mappings()[0]).refused


def check_rate(rank: GpuRank) -> None:
    rank.gpu.synchronize()
    with rank.client() as kv:
        size = len(_registrar(kv, rank.device).mappings()[0].view)
        rank.together()
        start = time.perf_counter()
        refused = register_all(kv, rank.device)
        rate = gpu_arena.covered_bytes() / (time.perf_counter() - start) / 1e9
        rank.add("node's memory, registered", size, rate=rate, refused=refused or "no")


def check_launches(rank: GpuRank) -> None:
    """Measures how much memory registration delays kernel launches.

    The processes of all GPUs register concurrently, at the rate that an engine uses.
    """
    tensor, stop = rank.gpu.zeros((1,)), threading.Event()
    rank.gpu.launch(tensor)  # This loads the kernel.
    rank.gpu.synchronize()

    def watch(seconds: float) -> list[float]:
        times, end = list[float](), time.perf_counter() + seconds
        while not times or (time.perf_counter() < end and not stop.wait(LAUNCH_PAUSE_S)):
            start = time.perf_counter()
            rank.gpu.launch(tensor)
            times.append(time.perf_counter() - start)
        return times

    def register(registrar: ArenaRegistrar) -> None:
        try:
            while (rest_s := registrar.step()) and not stop.wait(rest_s):
                pass
        finally:
            stop.set()

    with rank.client() as kv, ThreadPoolExecutor(1) as thread:
        registrar = _registrar(kv, rank.device)
        rank.together()
        idle = watch(IDLE_S)
        rank.together()
        began, registering = time.perf_counter(), thread.submit(register, registrar)
        try:
            busy = watch(REGISTERING_S)
        finally:
            stop.set()
        registering.result()
        seconds, size = time.perf_counter() - began, gpu_arena.covered_bytes()
        metrics = {
            "longest_ms": 1000 * max(busy),
            "longest_when_idle_ms": 1000 * max(idle),
            "held_share": sum(each for each in busy if each >= HELD_S_MIN) / seconds,
        }
        if size:
            metrics["for_512_gib_minutes"] = 512 * GIB / size * seconds / 60
        rank.add("launches beside registering", 0, **metrics)
        rank.together()  # Closing the client unregisters its memory without pauses.
