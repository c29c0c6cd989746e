"""Registers the memory of this host's nodes with CUDA ahead of its use, and within a budget.

Registering holds a lock of the driver for about 0.1 s for each GB, and its page tables lie in the
GPU's memory. An engine can afford neither within a request.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence

from p2pkv.tensors import gpu_arena, staging
from p2pkv.tensors.device_calls import StepClient, reads_directly
from p2pkv.tensors.direct_copies import fetch_whole

log = logging.getLogger(__name__)

POLL_S = 1.0
"""The thread looks this often for nodes that have started, or have taken more pages."""
BYTES_PER_TABLE_BYTE = 512
"""A GPU's page tables have 8 bytes for each registered page of 4 KiB."""


class ArenaRegistrar:
    """Once one has started, no get or put of the process registers a node's memory any more."""

    def __init__(self, client: StepClient, device: int, bytes_max: int) -> None:
        self._ops, self._device, self._bytes_max = client._ops, device, bytes_max
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="p2pkv-registrar", daemon=True)
        self._has_told_of_budget = False

    def start(self) -> None:
        """Registers what is mapped now, and leaves the rest to a thread. Raises DeviceError."""
        gpu_arena.register_only_ahead()
        staging.prepare_stages(self._device, self._ops.memory.rdma_register)
        self._register()
        self._thread.start()

    def stop(self) -> None:
        """Ends the thread. What is registered stays so until it is unmapped."""
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join()

    def mappings(self) -> list[gpu_arena.Mapped]:
        """Returns the memory of each node that the client has mapped."""
        table, published = self._ops.router.table, self._ops.router.published
        if table is None or published is None or self._ops.verifies_all:
            return []
        return list(filter(None, map(published.memory_of, table.members)))

    def reads_directly(self, keys: Sequence[bytes]) -> list[bool]:
        """Returns for each key whether a get would now bring its value straight to the GPU."""
        return reads_directly(self._ops, self._ops.stored_keys(list(keys)))

    def read_whole(
        self, keys: Sequence[bytes], targets: Sequence[tuple[int, int]], stream: int
    ) -> bool:
        """Tries ``fetch_whole`` from the registered memory. Raises DeviceError."""
        stored = self._ops.stored_keys(list(keys))
        return fetch_whole(stored, self._ops.places(stored), targets, (self._device, stream))

    def refused_buffers(self) -> int:
        """Returns how many of the client's buffers on GPUs the RDMA adapters have not taken."""
        memory = self._ops.memory
        made = [memory.registrations.get(pool.address) for pool in memory.device_pools]
        return sum([bool(each.error) for each in made if each])

    def _run(self) -> None:
        while not self._stopped.wait(POLL_S):
            self._register()

    def _register(self) -> None:
        mappings = self.mappings()
        for arena in map(gpu_arena.of, mappings):
            while not self._stopped.is_set():
                if not arena.extend(self._bytes_max - gpu_arena.covered_bytes(), self._device):
                    break
        size = sum(len(mapping.view) for mapping in mappings)
        if size > self._bytes_max and not self._has_told_of_budget:
            self._has_told_of_budget = True
            log.info(
                "this host's nodes have %d MiB, of which gpu_registered_bytes_max lets the GPU "
                "reach %d: the processor copies the other values",
                size >> 20, self._bytes_max >> 20,
            )  # fmt: skip
