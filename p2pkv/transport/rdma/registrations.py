"""Tracks the buffers that a process registers for RDMA, and their UCX regions."""

from __future__ import annotations

import ctypes
import logging
import os
import threading
from collections.abc import Callable
from typing import Any

from p2pkv.errors import Conflict, P2PKVError
from p2pkv.transport.rdma import ucx_library
from p2pkv.transport.rdma.ucx_memory import UcxContext, UcxRegion

log = logging.getLogger("p2pkv.client")

Place = tuple[int, int, str]
"""The address, length and device of some memory."""

PEER_MEMORY_FILES = (
    "/sys/kernel/mm/memory_peers/nv_mem/version",
    "/sys/module/nvidia_peermem/version",
    "/sys/module/nv_peer_mem/version",
)
"""One of these exists if a module of the kernel lets NICs reach the memory of GPUs."""
_DMA_BUF_SUPPORTED = 124


def require_gpudirect(libcuda: Any = None) -> None:
    """Raises UcxUnavailable if no NIC can access GPU memory.

    This check is needed because UCX would still report GPU memory as registered, and silently copy
    it through bounce buffers.
    """
    if not ucx_library.rdma_devices():
        raise ucx_library.UcxUnavailable("this host has no RDMA NIC that could register GPU memory")
    if not (any(map(os.path.exists, PEER_MEMORY_FILES)) or _has_dma_buf(libcuda)):
        raise ucx_library.UcxUnavailable(
            "no NIC can register GPU memory: load the module nvidia-peermem, or use NVIDIA's open "
            "kernel modules, which have dma-buf"
        )


def _has_dma_buf(libcuda: Any) -> bool:
    """Returns True if the first GPU exports memory by dma-buf. This creates no CUDA context."""
    try:
        libcuda = libcuda or ctypes.CDLL("libcuda.so.1")
    except OSError:
        return False
    value = ctypes.c_int()
    error = libcuda.cuDeviceGetAttribute(ctypes.byref(value), _DMA_BUF_SUPPORTED, 0)
    return not error and bool(value.value)


class UcxRegistration:
    """Memory that is to be registered with UCX. ``UcxRegistrations.add`` makes it."""

    def __init__(self, owner: UcxRegistrations, place: Place, writable: bool) -> None:
        self.place = place
        self.writable = writable
        self.references = 0
        self.error = ""
        """The reason why the memory could not be registered."""
        self._owner = owner
        self._regions: dict[UcxContext, UcxRegion] = {}
        self._refused_by: set[UcxContext] = set()
        self._lock = threading.Lock()

    @property
    def ready(self) -> bool:
        return bool(self._regions)

    @property
    def is_on_gpu(self) -> bool:
        return self.place[2] != "host"

    def wait(self) -> None:
        """Waits until the memory is registered, if RDMA works and the caller runs no event loop."""
        self._owner.wait(self)

    def register(self, context: UcxContext) -> None:
        """Registers the memory, unless that is done, has failed, or is no longer wanted."""
        with self._lock:
            if context in self._regions or context in self._refused_by or not self.references:
                return
            if self.is_on_gpu and context.predates_cuda:  # The context is about to be replaced.
                return
            try:
                if self.is_on_gpu:
                    ucx_library.require_gpus(ucx_library.load().version, context.transports)
                    require_gpudirect()
                self._regions[context] = context.regions.register_locally(self.place, self.writable)
            except P2PKVError as e:
                self.error = str(e)
                self._refused_by.add(context)
                log.warning(
                    "cannot register a buffer for RDMA, so its transfers need an extra copy: %s", e
                )

    def unregister(self, context: UcxContext | None = None) -> None:
        """Keeps new transfers from taking the memory as registered, and frees its regions: all of
        them, or the one in ``context``."""
        with self._lock:
            regions = [self._regions.pop(c) for c in list(self._regions) if context in (None, c)]
        for region in regions:
            self._owner.free(region)

    def close(self) -> None:
        """Releases a reference, and unregisters the memory after the last."""
        if self._owner.release(self):
            self.unregister()


class UcxRegistrations:
    """All registrations of a process, whose clients may register the same buffer. Thread-safe."""

    def __init__(self, wait: Callable[[UcxRegistration], None]) -> None:
        self.wait = wait
        self._pid = os.getpid()
        # Reentrant, because a finalizer may close a client while its thread holds the lock.
        self._lock = threading.RLock()
        self._registrations: dict[tuple[Place, bool], UcxRegistration] = {}
        self._withdrawn: list[UcxRegion] = []
        """The regions that wait for their last transfers before they are freed."""

    def add(self, place: Place, writable: bool) -> UcxRegistration:
        """Returns a reference to the registration of this memory. A new one is not ready yet."""
        with self._lock:
            registration = self._registrations.setdefault(
                (place, writable), UcxRegistration(self, place, writable)
            )
            registration.references += 1
        return registration

    def all(self) -> list[UcxRegistration]:
        with self._lock:
            return list(self._registrations.values())

    def release(self, registration: UcxRegistration) -> bool:
        """Drops one reference. Returns True if its memory is to be unregistered."""
        if os.getpid() != self._pid:  # A child must leave its parent's regions alone.
            return False
        with self._lock:
            registration.references -= 1
            if not registration.references:
                del self._registrations[registration.place, registration.writable]
            return not registration.references

    def free(self, region: UcxRegion) -> None:
        """Frees a region now, or leaves it to ``free_withdrawn`` while transfers use it."""
        region.withdraw()
        try:
            region.close()
        except Conflict:
            with self._lock:
                self._withdrawn.append(region)

    def free_withdrawn(self) -> None:
        with self._lock:
            regions, self._withdrawn = self._withdrawn, []
        for region in regions:
            self.free(region)
