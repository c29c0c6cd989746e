"""The memory of a node on this host, as GPUs reach it: a copy between both is one DMA.

CUDA does that with memory that is registered, which pins its pages unless the GPU uses the host's
page tables, as GH200 does. So a mapping is registered in chunks, each when the first copy touches
it, once in a process for all its GPUs, and only as far as the node has taken the pages: others
would be taken by this process, and be charged to it. Where CUDA refuses (some containers and
hypervisors let nobody pin shared memory) everything goes through ``staging``.
"""

from __future__ import annotations

import logging
import mmap
import os
import threading
import weakref
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from tempfile import TemporaryFile
from typing import Protocol

from p2pkv.errors import DeviceError
from p2pkv.host import SHM_DIRECTORY
from p2pkv.protocol.buffers import address_of
from p2pkv.tensors import arrays, cuda
from p2pkv.tensors.cuda import GpuDriver, Run, Runs

log = logging.getLogger(__name__)

CHUNK_BYTES = 256 << 20
"""A mapping is registered in chunks of this size, each of which takes tens of milliseconds."""


TRIAL_BYTES = 2 << 20


class Mapped(Protocol):
    """A mapping of a node's memory. It must be hashable, and allow weak references."""

    view: memoryview

    @property
    def taken(self) -> Callable[[], int]:
        """Returns a function that tells how many leading bytes have pages.

        It does not hold ``self``.
        """

    def allow_writes(self) -> None:
        """Makes the mapping writable, since one registration serves both gets and puts."""


class GpuArena:
    """Registers a mapping with CUDA as far as it is used. Any thread may use it."""

    def __init__(self, view: memoryview, driver: GpuDriver, taken: Callable[[], int]) -> None:
        self.driver = driver
        self.address = address_of(view)
        self.refused = ""
        """The reason why CUDA does not register the memory, or ""."""
        self._view = view
        self._taken = taken
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._ends: dict[int, int] = {}
        """By chunk, the offset up to which it is registered."""
        self._parts: dict[int, Callable[[], None]] = {}
        """By start offset, the function that ends each registration."""
        self._starts: list[int] = []

    def reach(self, places: Iterable[tuple[int, int]], device: int) -> bool:
        """Registers the (offset, size) places through this GPU. Returns False if CUDA refuses."""
        wanted: dict[int, int] = {}
        for offset, size in places:
            for chunk in range(offset // CHUNK_BYTES, -(-(offset + size) // CHUNK_BYTES)):
                wanted[chunk] = max(wanted.get(chunk, 0), offset + size)
        with self._lock:
            for chunk, end in sorted(wanted.items()):
                if self.refused or not self._register(chunk, end, device):
                    return False
        return not self.refused

    def _register(self, chunk: int, needed: int, device: int) -> bool:
        """Registers a chunk up to ``needed``, and further as far as it has pages."""
        limit = min((chunk + 1) * CHUNK_BYTES, len(self._view))
        start = self._ends.get(chunk, chunk * CHUNK_BYTES)
        if start >= min(needed, limit):
            return True
        taken = self._taken()  # If it is less than needed, the node takes pages in no order.
        end = min(taken, limit) if taken >= min(needed, limit) else limit
        try:
            self._parts[start] = self.driver.register_host(self._view[start:end], device)
        except DeviceError as e:
            self.refused = str(e)
            log.warning(
                "CUDA does not register the memory of a node on this host (%s): values of GPUs "
                "are copied through pinned memory instead", e,
            )  # fmt: skip
            return False
        self._ends[chunk] = end
        self._starts = sorted(self._parts)
        return True

    def cut(self, runs: Runs) -> Runs:
        """Returns the copies, cut so that none crosses the end of a registration."""
        np = arrays.numpy()
        runs, starts = np.asarray(runs), np.array(self._starts) + self.address
        begins, ends = runs[:, 0], runs[:, 0] + runs[:, 2]
        crosses = starts.searchsorted(begins, "right") != starts.searchsorted(ends)
        (crossing,) = crosses.nonzero()
        pieces = [piece for run in runs[crossing].tolist() for piece in self._pieces(*run)]
        return np.concatenate((runs[~crosses], pieces)) if pieces else runs

    def _pieces(self, host: int, device: int, size: int) -> Iterator[Run]:
        while size:
            at = host - self.address
            following = bisect_right(self._starts, at)
            part = min(size, CHUNK_BYTES - at % CHUNK_BYTES)
            if following < len(self._starts):
                part = min(part, self._starts[following] - at)
            yield host, device, part
            host, device, size = host + part, device + part, size - part

    def end(self) -> None:
        """Ends all registrations, before the memory is unmapped. A forked child has none to end."""
        with self._lock:
            parts, self._parts = self._parts, {}
            self.refused = self.refused or "the mapping is not used any more"
        if os.getpid() == self._pid:
            for unregister in parts.values():
                with suppress(DeviceError):  # The driver may be gone at exit.
                    unregister()
        self._view = memoryview(b"")


_known: weakref.WeakKeyDictionary[Mapped, GpuArena] = weakref.WeakKeyDictionary()


def of(mapping: Mapped) -> GpuArena:
    """Returns the GpuArena of a mapping. Raises ConfigError if there is no driver.

    The registrations end with the last reference to the mapping, so whoever copies must hold one.
    """
    driver = cuda.driver()
    known = _known.get(mapping)
    if known is not None and known.driver is driver:
        return known
    if known is not None:
        _known.pop(mapping).end()
    mapping.allow_writes()
    # Another thread may have come first, and CUDA registers memory only once.
    made = _known.setdefault(mapping, GpuArena(mapping.view, driver, mapping.taken))
    weakref.finalize(mapping, made.end)
    return made


def trial() -> None:
    """Registers a little shared memory by the first visible GPU, and ends that.

    Raises ConfigError where there is no driver, DeviceError where it refuses.
    """
    driver = cuda.driver()
    with TemporaryFile(dir=SHM_DIRECTORY) as file:
        file.truncate(TRIAL_BYTES)
        with mmap.mmap(file.fileno(), TRIAL_BYTES) as memory, memoryview(memory) as view:
            driver.register_host(view, 0)()


def forget() -> None:
    """Ends all registrations. Memory that is used again is registered again."""
    for known in list(_known.values()):
        known.end()
    _known.clear()
