"""Registers the memory of this host's nodes with CUDA ahead of its use, in small steps.

Registering holds a lock of the driver for about 0.1 s for each GB. The engines' launches need that
lock, on all GPUs of the host. So each step is short, and is followed by a rest that leaves the lock
free most of the time even if a process on every GPU does the same.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import median_high

from p2pkv.tensors import gpu_arena, staging
from p2pkv.tensors.device_calls import StepClient, reads_directly

log = logging.getLogger(__name__)

POLL_S = 1.0
"""The thread looks this often for nodes that have started, or have taken more pages."""
STEP_BYTES = 16 << 20
STEP_MAX_S = 0.05
"""A step that takes longer has stalled, and is not followed by a longer rest."""
FIRST_STEPS = 16
"""The start makes this many steps itself, so that a small node is reached at once."""
HELD_FRACTION = 0.3
"""All processes of a host together hold the driver's lock for at most this part of the time."""
BYTES_PER_TABLE_BYTE = 512
"""A GPU's page tables have 8 bytes for each registered page of 4 KiB."""
NVIDIA_DEVICES = Path("/sys/bus/pci/drivers/nvidia")
"""This lists all GPUs of the host, also in a container that may use only some."""
GPUS_IF_UNKNOWN = 8


def gpus_of_host() -> int:
    return len(list(NVIDIA_DEVICES.glob("*:*"))) or GPUS_IF_UNKNOWN


class ArenaRegistrar:
    """Once one has started, no get or put of the process registers a node's memory any more.

    It registers at most ``bytes_max``, unless that is None. ``timer`` gives seconds.
    """

    def __init__(
        self,
        client: StepClient,
        device: int,
        bytes_max: int | None,
        timer: Callable[[], float] = time.monotonic,
    ) -> None:
        self._ops, self._device, self._timer = client._ops, device, timer
        self._bytes_max = (1 << 62) if bytes_max is None else bytes_max
        self._gpus = gpus_of_host()
        self._steps_s: deque[float] = deque(maxlen=9)
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None
        self._has_told_of_budget = False

    def start(self) -> None:
        """Makes the first steps, and leaves the others to a thread. Raises DeviceError."""
        gpu_arena.register_only_ahead()
        staging.prepare_stages(self._device, self._ops.memory.rdma_register)
        for _ in range(FIRST_STEPS):
            if (rest_s := self.step()) is None:
                break
            time.sleep(rest_s)
        gpu_arena.defer_ends()
        self._thread = threading.Thread(target=self._run, name="p2pkv-registrar", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Ends the thread. What is registered stays so until it is unmapped."""
        self._stopped.set()
        if (thread := self._thread) is not None:
            self._thread = None
            thread.join()
            gpu_arena.stop_deferring_ends()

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
        """Returns how many of the client's buffers on GPUs the RDMA NICs have not taken."""
        memory = self._ops.memory
        made = [memory.registrations.get(pool.address) for pool in memory.device_pools]
        return sum([bool(each.error) for each in made if each])

    def _run(self) -> None:
        while not self._stopped.is_set():
            self._stopped.wait(self.step() or POLL_S)

    def step(self) -> float | None:
        """Registers or unregisters a little. Returns the rest in seconds, or None if idle."""
        ended = gpu_arena.ended()
        # The pages of a node that is gone stay locked, and its successor may need them.
        if gone := [arena for arena in ended if not arena.is_kept()]:
            return self._paced(gone[0].shrink, gpus=1)
        mappings = self.mappings()
        self._tell_of_budget(sum(len(mapping.view) for mapping in mappings))
        allowed = min(STEP_BYTES, self._bytes_max - gpu_arena.covered_bytes())
        for arena in map(gpu_arena.of, mappings):
            if end := arena.prepare(allowed):
                return self._paced(partial(arena.extend, end, self._device), self._gpus)
        return self._paced(ended[0].shrink, self._gpus) if ended else None

    def _paced(self, call: Callable[[], None], gpus: int) -> float:
        began = self._timer()
        call()
        # One step that has waited for a lock, the driver's or the interpreter's, tells little.
        self._steps_s.append(self._timer() - began)
        step_s = min(max(1e-6, median_high(self._steps_s)), STEP_MAX_S)
        return step_s * (gpus / HELD_FRACTION - 1)

    def _tell_of_budget(self, size: int) -> None:
        if size > self._bytes_max and not self._has_told_of_budget:
            self._has_told_of_budget = True
            log.info(
                "this host's nodes have %d MiB, of which the GPU may reach %d, so the processor "
                "copies the other values: set gpu_registered_bytes_max, or start the engine "
                "after its node",
                size >> 20,
                self._bytes_max >> 20,
            )
