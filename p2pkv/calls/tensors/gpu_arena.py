"""Registers a local node's memory with CUDA, so that GPU copies use DMA without a staging buffer.

Registration pins the pages, unless the GPU uses the host's page tables, as GH200 does. The client's
mapping of the node's shared memory (the *arena*) is therefore registered lazily: one chunk at a
time, when a copy first touches the chunk, and once per process for all GPUs. Registration normally
covers only pages that the node has already allocated, because any other page would be allocated by
this process and charged to it. If registration fails (some containers and hypervisors forbid
pinning shared memory), all copies go through pinned host buffers (``staging.py``) until a retry
succeeds.

In a vLLM worker, copies do not trigger registration. Instead, ``registrar.py`` registers each
mapping ahead of use, from its first byte on. For a node with hundreds of GiB, that is estimated to
take several minutes. So the worker registers a ``PersistentMapping``, which stays valid across node
restarts as long as the node keeps the same pages.

The time to register is proportional to the GPU count. Contention for the GIL may double it, and the
slowest rate that others have reported multiplies it by 2.5. Registration takes a lock that all GPUs
share (in NVIDIA's open driver 595.45), which may delay other processes' kernels. A previous node's
memory is unregistered at the same rate, or at full speed if the host has no room for both.
"""

from __future__ import annotations

import ctypes
import logging
import math
import mmap
import os
import threading
import time
import weakref
from array import array
from bisect import insort
from collections.abc import Callable, Iterable
from contextlib import suppress
from random import SystemRandom
from tempfile import TemporaryFile
from typing import Any, Protocol

from p2pkv._native.library import builtin
from p2pkv.calls.tensors import arrays, cuda
from p2pkv.calls.tensors.cuda import GpuDriver, Runs
from p2pkv.errors import DeviceError
from p2pkv.host import SHM_DIRECTORY
from p2pkv.host.finalizers import run_in_background
from p2pkv.host.forks import after_fork
from p2pkv.protocol.buffers import address_of
from p2pkv.transport.persistent_mapping import PersistentMapping

log = logging.getLogger(__name__)

CHUNK_BYTES = 16 << 20
"""The size of one CUDA registration. It is small because registering holds a driver lock."""
RETRY_FIRST_S, RETRY_LAST_S = 5.0, 600.0
"""A failed registration is retried with exponential backoff."""
TRIAL_BYTES = 2 << 20
_MADV_POPULATE_WRITE = 23
_madvise = ctypes.CDLL(None).madvise
_cut_copies = builtin("p2pkv_cut_copies")


class Mapped(Protocol):
    """A mapping of a node's memory. It must be hashable, and allow weak references."""

    view: memoryview
    pages_id: bytes

    def map_lasting(self) -> PersistentMapping: ...

    @property
    def taken(self) -> Callable[[], int]:
        """Returns a function that reports how many leading bytes the node has backed by pages.

        The function holds no reference to this mapping, so it does not keep the mapping alive.
        """

    @property
    def is_kept(self) -> Callable[[], bool]:
        """Returns a function that reports whether the node's memory outlives its mappings."""

    def allow_writes(self) -> None:
        """Makes the mapping writable, since one registration serves both gets and puts."""


class GpuArena:
    """Tracks and extends the CUDA registrations of one node's mapped memory. Thread-safe."""

    def __init__(
        self,
        view: memoryview,
        driver: GpuDriver,
        taken: Callable[[], int],
        is_kept: Callable[[], bool] = lambda: False,
        pages_id: bytes = b"",
        file: tuple[int, int] | None = None,
    ) -> None:
        self.driver = driver
        self.address = address_of(view)
        self.size = len(view)
        self.is_kept, self.file = is_kept, file
        self.pages_id = pages_id
        """Identifies the underlying pages. If nonempty, a new mapping with the same id (after a
        node restart) reuses these registrations.
        """
        self.users: weakref.WeakSet[Mapped] = weakref.WeakSet()
        self.is_replaced = False
        """True if the node has released this memory, and the process has since mapped new memory.
        """
        self.refused = ""
        """The reason why CUDA has rejected the last registration, or ""."""
        self.covered = 0
        """This many leading bytes have been registered by ``extend``."""
        self._view = view
        self._taken = taken
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._ending = threading.Lock()
        """Serializes unregistering, so that the memory is not unmapped while another thread is
        still unregistering a part of it.
        """
        self._retry_at = self._pause_s = 0.0
        self._ends: dict[int, int] = {}
        """By chunk, the offset up to which it is registered."""
        self._parts: dict[int, Callable[[], None]] = {}
        """By start offset, the function that undoes each registration."""
        self._windows: dict[int, Any] = {}
        self._starts = b""
        """The sorted start addresses of the registrations, as 64-bit numbers."""

    @property
    def _must_wait(self) -> bool:
        return bool(self.refused) and time.monotonic() < self._retry_at

    @property
    def reachable(self) -> int:
        """The number of leading bytes that copies may use."""
        if _only_ahead:
            return self.covered
        return 0 if self._must_wait else len(self._view)

    def prepare(self, bytes_max: int) -> int:
        """Prefaults up to ``bytes_max`` more bytes that the node has allocated.

        Returns the end offset to pass to ``extend``, or 0 if nothing can be registered now. Without
        prefaulting, CUDA would map the pages under its lock, and take five times as long.
        """
        start = self.covered
        allowed = start + bytes_max // mmap.PAGESIZE * mmap.PAGESIZE
        end = min((start // CHUNK_BYTES + 1) * CHUNK_BYTES, len(self._view), allowed, self._taken())
        if self._must_wait or end <= start:
            return 0
        populate(self.address + start, end - start)
        return end

    def extend(self, end: int, device: int) -> None:
        """Registers the pages up to an ``end`` from ``prepare``, unless CUDA rejects them."""
        with self._lock:
            if end > self.covered and self._register(self.covered // CHUNK_BYTES, end, device, end):
                self.covered = end

    def reach(self, places: Iterable[tuple[int, int]], device: int) -> bool:
        """Returns True if all (offset, size) ranges are registered, registering them on demand.

        Registration uses the context of ``device``. After ``register_only_ahead``, it only checks.
        """
        if _only_ahead:
            return max(map(sum, places), default=0) <= self.reachable
        wanted: dict[int, int] = {}
        for offset, size in places:
            for chunk in range(offset // CHUNK_BYTES, -(-(offset + size) // CHUNK_BYTES)):
                wanted[chunk] = max(wanted.get(chunk, 0), offset + size)
        with self._lock:
            return not self._must_wait and all(
                self._register(chunk, end, device, len(self._view))
                for chunk, end in sorted(wanted.items())
            )

    def reach_all(self, offsets: Any, size: int, device: int) -> bool:
        """Works like ``reach``, for ``size`` bytes at each offset in a numpy array."""
        if self.covered == self.size:
            return True
        if len(offsets) > 2:  # Of the ranges that begin in a chunk, only the last one matters.
            offsets = arrays.numpy().sort(offsets)
            chunks = offsets // CHUNK_BYTES
            offsets = offsets[[*(chunks[1:] != chunks[:-1]).nonzero()[0], -1]]
        return self.reach([(offset, size) for offset in offsets.tolist()], device)

    def windows(self, size: int) -> Any:
        """Returns a numpy array whose item ``i`` is the ``size`` bytes at offset ``i``.

        It uses the registered mapping, whose pages are prefaulted, and does not keep that alive.
        """
        if (windows := self._windows.get(size)) is None:
            memory = (ctypes.c_char * self.size).from_address(self.address)
            windows = arrays.numpy().ndarray(self.size - size + 1, f"V{size}", memory, 0, (1,))
            self._windows[size] = windows
        return windows

    def _register(self, chunk: int, needed: int, device: int, limit: int) -> bool:
        """Registers a chunk up to offset ``needed``, plus any allocated pages up to ``limit``."""
        limit = min((chunk + 1) * CHUNK_BYTES, limit)
        start = self._ends.get(chunk, chunk * CHUNK_BYTES)
        if start >= min(needed, limit):
            return True
        taken = self._taken()  # If it is less than needed, the node allocates pages out of order.
        end = min(taken, limit) if taken >= min(needed, limit) else limit
        try:
            self._parts[start] = self.driver.register_host(self._view[start:end], device)
        except DeviceError as e:
            self._note_refusal(str(e))
            return False
        self._ends[chunk], self.refused, address = end, "", self.address + start
        insort(starts := array("q", self._starts), address)
        self._starts = starts.tobytes()
        return True

    def _note_refusal(self, reason: str) -> None:
        if not self.refused:
            log.warning(
                "CUDA cannot register more of a local node's memory (%s); GPU transfers are "
                "staged through pinned memory until a retry succeeds",
                reason,
            )
        self._pause_s = min(2 * self._pause_s, RETRY_LAST_S) if self.refused else RETRY_FIRST_S
        self._retry_at = time.monotonic() + self._pause_s * SystemRandom().uniform(1.0, 1.5)
        self.refused = reason

    def cut(self, runs: Runs) -> Runs:
        """Returns the copies, cut so that none crosses the end of a registration."""
        np = arrays.numpy()
        pieces = _cut_copies(self._starts, np.asarray(runs, np.int64).tobytes())
        return np.frombuffer(pieces, np.int64).reshape(-1, 3)

    def shrink(self) -> None:
        """Removes the most recent registration, unless a new mapping has reused this arena."""
        with _users_lock:
            if self.users:
                return
            self.pages_id = b""
        self._end_last()

    def _end_last(self) -> None:
        with self._ending:
            with self._lock:
                start, unregister = self._parts.popitem() if self._parts else (0, None)
                self.covered = min(self.covered, start)
            if unregister and os.getpid() == self._pid:  # A forked child owns no registrations.
                with suppress(DeviceError):
                    unregister()
            if not self._parts:
                self.covered, self._view, self.is_kept = 0, memoryview(b""), lambda: False
                self._taken = lambda: 0  # The old function may keep the memory mapped.
                with suppress(ValueError):
                    _arenas.remove(self)

    def end(self) -> None:
        """Removes all registrations, before the memory is unmapped."""
        self.refused, self._retry_at = "the mapping is not used any more", math.inf
        self.pages_id = b""
        while self._view:
            self._end_last()


def populate(address: int, size: int) -> None:
    """Prefaults pages. Has no effect before Linux 5.14, where CUDA faults them in later."""
    _madvise(ctypes.c_void_p(address), ctypes.c_size_t(size), _MADV_POPULATE_WRITE)


_known: weakref.WeakKeyDictionary[Mapped, GpuArena] = weakref.WeakKeyDictionary()
_arenas: list[GpuArena] = []
"""Keeps each arena alive until it is fully unregistered."""
_users_lock = threading.Lock()
"""Prevents a mapping from taking over an arena that is being unregistered."""
_only_ahead = False
_relieved: threading.Event | None = None
"""The event returned by the latest ``defer_ends``, or None if unregistering is not deferred."""


def _forget_in_child() -> None:
    global _users_lock, _relieved
    _users_lock, _relieved = threading.Lock(), None
    _arenas.clear()


after_fork(_forget_in_child)


def register_only_ahead() -> None:
    """Disables on-demand registration. Copies then use only what ``extend`` has registered."""
    global _only_ahead
    _only_ahead = True


def defer_ends() -> threading.Event:
    """Makes the caller responsible for unregistering arenas whose mappings were dropped.

    A mapping's last reference can be dropped on any thread, so such arenas are only listed in
    ``unused``. The caller must keep unregistering them until the returned event is set. That
    happens when the next caller of this function takes over.
    """
    global _relieved
    if _relieved is not None:
        _relieved.set()
    _relieved = threading.Event()
    return _relieved


def unused() -> list[GpuArena]:
    return [arena for arena in list(_arenas) if not arena.users]


def _end_unless_deferred(arena: GpuArena) -> None:
    if _relieved is None:
        run_in_background(arena.end)


def covered_bytes() -> int:
    """Returns how much of all mappings has been registered ahead."""
    return sum(arena.covered for arena in list(_arenas))


def of(mapping: Mapped) -> GpuArena:
    """Returns the GpuArena of a mapping. Raises ConfigError if there is no driver.

    Keep a reference to ``mapping`` during copies. Dropping the last one may unregister the memory.
    """
    driver = cuda.driver()
    known = _known.get(mapping)
    if known is not None and known.driver is driver:
        return known
    if known is not None:
        _known.pop(mapping).end()
    new = _new_arena(mapping, driver)
    with _users_lock:
        # Check again under the lock, because CUDA rejects registering the same memory twice.
        if (known := _known.get(mapping)) is not None:
            return known
        earlier = [arena for arena in list(_arenas) if arena.driver is driver]
        arena = next((each for each in earlier if each.pages_id == new.pages_id != b""), new)
        arena.users.add(mapping)
        _known[mapping] = arena
        if arena is new:
            _arenas.append(new)
            for each in earlier:
                if new.file and each.file == new.file:  # The node has come back with another size.
                    each.is_kept = lambda: False
                each.is_replaced = not each.is_kept()
    # Skip this finalizer at exit, since process teardown unregisters memory much faster.
    weakref.finalize(mapping, _end_unless_deferred, arena).atexit = False
    return arena


def _new_arena(mapping: Mapped, driver: GpuDriver) -> GpuArena:
    if _relieved is not None and mapping.pages_id:
        with suppress(OSError):  # Else use the regular mapping, valid until the node restarts.
            persistent = mapping.map_lasting()
            return GpuArena(
                persistent.view,
                driver,
                persistent.taken,
                persistent.is_kept,
                mapping.pages_id,
                persistent.file,
            )
    mapping.allow_writes()
    return GpuArena(mapping.view, driver, mapping.taken, mapping.is_kept)


def trial() -> None:
    """Registers and unregisters a little shared memory on the first visible GPU, as a test.

    Raises ConfigError if there is no driver, and DeviceError if registration fails.
    """
    driver = cuda.driver()
    with TemporaryFile(dir=SHM_DIRECTORY) as file:
        file.truncate(TRIAL_BYTES)
        with mmap.mmap(file.fileno(), TRIAL_BYTES) as memory, memoryview(memory) as view:
            driver.register_host(view, 0)()


def forget() -> None:
    """Removes all registrations. Memory that is used again is registered again."""
    global _only_ahead, _relieved
    if _relieved is not None:
        _relieved.set()
    _only_ahead, _relieved = False, None
    for arena in _arenas.copy():  # An arena leaves the list when it ends.
        arena.end()
    _known.clear()
