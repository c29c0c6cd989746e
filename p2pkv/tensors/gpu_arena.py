"""The memory of a node on this host, as GPUs reach it: a copy between both is one DMA.

CUDA does that with memory that is registered, which locks its pages unless the GPU uses the host's
page tables, as GH200 does. So a mapping is registered in chunks, each when the first copy touches
it, once in a process for all its GPUs, and only as far as the node has taken the pages: others
would be taken by this process, and be charged to it. Where CUDA refuses (some containers and
hypervisors let nobody lock shared memory) everything goes through ``staging``.

In an engine, ``registrar`` registers the start of each mapping ahead instead, and no copy does.
"""

from __future__ import annotations

import logging
import mmap
import os
import threading
import weakref
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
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
        self.covered = 0
        """So many leading bytes have been registered by ``extend``."""
        self._view = view
        self._taken = taken
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._ends: dict[int, int] = {}
        """By chunk, the offset up to which it is registered."""
        self._parts: dict[int, Callable[[], None]] = {}
        """By start offset, the function that ends each registration."""
        self._starts: list[int] = []

    @property
    def reachable(self) -> int:
        """The number of leading bytes that copies may use."""
        return 0 if self.refused else self.covered if _only_ahead else len(self._view)

    def extend(self, bytes_max: int, device: int) -> bool:
        """Registers up to ``bytes_max`` of the next chunk, as far as the node has taken its pages.

        Returns False if there was nothing to register, or if CUDA refuses.
        """
        with self._lock:
            chunk = self.covered // CHUNK_BYTES
            allowed = self.covered + bytes_max // mmap.PAGESIZE * mmap.PAGESIZE
            end = min((chunk + 1) * CHUNK_BYTES, len(self._view), allowed, self._taken())
            if self.refused or end <= self.covered:
                return False
            if self._register(chunk, end, device, end):
                self.covered = end
            return not self.refused

    def reach(self, places: Iterable[tuple[int, int]], device: int) -> bool:
        """Registers the (offset, size) places through this GPU, unless that is only done ahead.

        Returns True if all of them are registered.
        """
        if _only_ahead:
            return max(map(sum, places), default=0) <= self.reachable
        wanted: dict[int, int] = {}
        for offset, size in places:
            for chunk in range(offset // CHUNK_BYTES, -(-(offset + size) // CHUNK_BYTES)):
                wanted[chunk] = max(wanted.get(chunk, 0), offset + size)
        with self._lock:
            for chunk, end in sorted(wanted.items()):
                if self.refused or not self._register(chunk, end, device, len(self._view)):
                    return False
        return not self.refused

    def _register(self, chunk: int, needed: int, device: int, limit: int) -> bool:
        """Registers a chunk up to ``needed``, and on to ``limit`` as far as it has pages."""
        limit = min((chunk + 1) * CHUNK_BYTES, limit)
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
                "are copied through page-locked memory instead", e,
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

    def whole_runs(self, offsets: Sequence[int], targets: Sequence[tuple[int, int]]) -> list[Run]:
        """Returns the copies from ``offsets`` to (address, size) targets, cut as by ``cut``."""
        starts, runs = self._starts, []
        for at, (address, size) in zip(offsets, targets, strict=True):
            if bisect_right(starts, at) == bisect_right(starts, at + size - 1):
                runs.append((self.address + at, address, size))
            else:
                runs += self._pieces(self.address + at, address, size)
        return runs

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
_only_ahead = False


def register_only_ahead() -> None:
    """Keeps the copies of this process to the memory that ``GpuArena.extend`` has registered."""
    global _only_ahead
    _only_ahead = True


def covered_bytes() -> int:
    """Returns how much of all mappings has been registered ahead."""
    mappings = [reference() for reference in _known.keyrefs()]  # Other threads may add some.
    return sum(arena.covered for each in mappings if each and (arena := _known.get(each)))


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
    global _only_ahead
    _only_ahead = False
    for known in list(_known.values()):
        known.end()
    _known.clear()
