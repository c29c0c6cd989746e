"""Registers the local nodes' memory with CUDA ahead of use, in small, throttled steps.

A GPU can copy from a node's memory by DMA only once that memory is registered. Other projects
report that registration takes 0.02 to 0.1 s per GB. For part of that time it holds a driver lock
that all GPUs of the host share. It is unknown whether the engines' kernel launches wait for this
lock. So each step is short, and is followed by a pause (a *rest*) that leaves the lock free most of
the time, even if a process on every GPU does the same.

This code has run only on a mock GPU.
"""

from __future__ import annotations

import logging
import mmap
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import median_high

from p2pkv.calls.tensors import gpu_arena, staging
from p2pkv.calls.tensors.device_calls import StepClient, reads_directly
from p2pkv.host import SHM_DIRECTORY
from p2pkv.host.free_memory import headroom

log = logging.getLogger(__name__)

POLL_S = 1.0
"""The thread checks this often for nodes that have started, or have allocated more pages."""
STEP_BYTES = 16 << 20
STEP_MAX_S = 0.05
"""The cap on the step duration from which a pause is computed. A longer step has
stalled, and must not lengthen the pause.
"""
FIRST_STEPS = 16
"""``start`` runs this many steps itself, so that a small node is accessible immediately."""
HELD_FRACTION = 0.3
"""The ranks of a host together hold the driver's lock for this fraction of the time."""
BYTES_PER_TABLE_BYTE = 512
"""A GPU's page tables have 8 bytes for each registered page of 4 KiB."""
NVIDIA_DEVICES = Path("/sys/bus/pci/drivers/nvidia")
"""This lists all GPUs of the host, also in a container that may use only some."""
GPUS_IF_UNKNOWN = 8


def gpus_of_host() -> int:
    return len(list(NVIDIA_DEVICES.glob("*:*"))) or GPUS_IF_UNKNOWN


class StepThrottle:
    """Times one rank's steps, and computes the pause after the last step."""

    def __init__(self, timer: Callable[[], float]) -> None:
        self._timer, self._gpus = timer, gpus_of_host()
        self._steps_s: deque[float] = deque(maxlen=9)
        self._rests_until = 0.0

    def run(self, step: Callable[[], None], *, is_urgent: bool = False) -> float:
        """Runs a registration step, and returns the pause after it, in seconds.

        With ``is_urgent``, the pause is computed as if this rank were alone on its host.
        """
        began = self._timer()
        step()
        ended = self._timer()
        self._steps_s.append(ended - began)
        # Use the median, since a single step may have waited for the driver's lock or the GIL.
        median_s = min(max(1e-6, median_high(self._steps_s)), STEP_MAX_S)
        ranks = 1 if is_urgent else self._gpus
        rest_s = median_s * (ranks / HELD_FRACTION - 1)
        self._rests_until = ended + rest_s
        return rest_s

    def rest_s(self) -> float:
        """Returns the remaining pause."""
        return max(0.0, self._rests_until - self._timer())

    def repeat(self, step: Callable[[], float | None], stop: threading.Event) -> None:
        """Runs steps and their pauses until ``stop`` is set. A step returns None if it is idle."""
        while not stop.is_set():
            stop.wait(min(self.rest_s() or step() or POLL_S, POLL_S))


def _unregister(pace: StepThrottle, *, needs_budget: bool = False) -> float | None:
    """Unregisters one chunk of memory that no node will use again.

    Returns the following pause in seconds, or None if there is no such memory. With
    ``needs_budget``, it also unregisters memory that a stopped node has kept for a warm restart.
    """
    unused = gpu_arena.unused()
    if blocking := next(filter(_blocks_successor, unused), None):
        return pace.run(blocking.shrink, is_urgent=True)
    useless = [arena for arena in unused if not (arena.pages_id and arena.is_kept())]
    chosen = useless or (unused if needs_budget else [])
    return pace.run(chosen[0].shrink) if chosen else None


def _blocks_successor(arena: gpu_arena.GpuArena) -> bool:
    """Returns True if an exited node's pinned pages leave too little memory for its restart."""
    if arena.is_kept() or arena.is_replaced:
        return False
    try:
        room = min(shutil.disk_usage(SHM_DIRECTORY).free, headroom())
    except OSError:
        return True
    return room < arena.size * 1.25  # A node also needs room for its index.


class ArenaRegistrar:
    """Registers the local nodes' memory with CUDA on a background thread.

    After ``start``, this process's gets and puts no longer register memory on demand. ``bytes_max``
    limits the total registered size; None means no limit. ``timer`` returns seconds. ``advice``
    tells the user how to raise the limit.
    """

    def __init__(
        self,
        client: StepClient,
        device: int,
        bytes_max: int | None,
        timer: Callable[[], float] = time.monotonic,
        *,
        advice: str = "set gpu_registered_bytes_max, or start the engine after its node",
    ) -> None:
        self._ops, self._device, self._advice = client._ops, device, advice
        self._bytes_max = (1 << 62) if bytes_max is None else bytes_max
        self.pace = StepThrottle(timer)
        self._stopped = threading.Event()
        self._relieved: threading.Event | None = None
        self._thread: threading.Thread | None = None
        self._has_logged_budget = False
        self.is_paused = False
        """While True, ``step`` neither registers nor unregisters memory."""

    def start(self) -> None:
        """Runs the first steps synchronously, then starts the thread. Raises DeviceError."""
        gpu_arena.register_only_ahead()
        staging.prepare_stages(self._device, self._ops.memory.rdma_register)
        self._relieved = gpu_arena.defer_ends()
        for _ in range(FIRST_STEPS):
            if (rest_s := self.step()) is None:
                break
            time.sleep(rest_s)
        self._thread = self._start_thread(self.step, self._stopped)

    def stop(self) -> None:
        """Stops registering. Existing registrations remain for the engine's next registrar.

        Until the next registrar starts, a cleanup thread unregisters the memory of nodes that have
        exited. That thread holds no reference to the client.
        """
        self._stopped.set()
        thread, relieved, self._thread, self._relieved = self._thread, self._relieved, None, None
        if thread is not None:
            thread.join()
        if relieved is not None:
            self._start_thread(partial(_unregister, self.pace), relieved)

    def _start_thread(
        self, step: Callable[[], float | None], stop: threading.Event
    ) -> threading.Thread:
        thread = threading.Thread(
            target=self.pace.repeat, args=[step, stop], name="p2pkv-registrar", daemon=True
        )
        thread.start()
        return thread

    def mappings(self) -> list[gpu_arena.Mapped]:
        """Returns the memory of each node that the client has mapped."""
        table, published = self._ops.router.table, self._ops.router.published
        if table is None or published is None or self._ops.verifies_all:
            return []
        return list(filter(None, map(published.memory_of, table.members)))

    def reads_directly(self, keys: Sequence[bytes]) -> list[bool]:
        """Returns for each key whether a get would now bring its value straight to the GPU."""
        return reads_directly(self._ops, self._ops.stored_keys(list(keys)))

    def refused_buffers(self) -> int:
        """Returns how many of the client's buffers on GPUs the RDMA NICs failed to register."""
        memory = self._ops.memory
        made = [memory.registrations.get(pool.address) for pool in memory.device_pools]
        return sum([bool(each.error) for each in made if each])

    def step(self) -> float | None:
        """Registers or unregisters one chunk. Returns the pause in seconds, or None.

        None means that there is nothing to do now.
        """
        if self.is_paused:
            return None
        mappings = self.mappings()
        arenas = list(map(gpu_arena.of, mappings))
        self._log_budget(sum(arena.size for arena in arenas))
        allowed = min(STEP_BYTES, self._bytes_max - gpu_arena.covered_bytes())
        # Unregistering an exited node's pages takes priority, because the host cannot reuse them
        # while they are pinned.
        if all(arena.is_kept() for arena in gpu_arena.unused()):
            for arena in arenas:
                if end := arena.prepare(allowed):
                    return self.pace.run(partial(arena.extend, end, self._device))
        needs_budget = allowed < mmap.PAGESIZE and any(a.covered < a.size for a in arenas)
        return _unregister(self.pace, needs_budget=needs_budget)

    def _log_budget(self, size: int) -> None:
        if size > self._bytes_max and not self._has_logged_budget:
            self._has_logged_budget = True
            log.info(
                "this host's nodes have %d MiB, but only %d MiB may be registered with the GPU, "
                "so the CPU copies the other values: %s",
                size >> 20,
                self._bytes_max >> 20,
                self._advice,
            )
