"""A simulated drive for testing the disk tier, with injected I/O errors, kills and power cuts.

The files are kept in memory. The production ``Disk`` class runs on top of them, without its
threads.
"""

from __future__ import annotations

import errno
from collections import defaultdict
from random import Random
from typing import Any, Final, Literal

from p2pkv._native.library import ffi
from p2pkv.store.disk.blocks import Disk, Shape

Fault = Literal["short", "eio", "enospc", "broken", "kill"]
"""The injectable faults. After ``broken``, writes and syncs fail until the drive is reopened."""

MARKS, WITNESS, SEGMENTS = 0, 1, (2, 3)
SECTOR: Final = 512


class MemoryDevice:
    """A simulated drive. Its files persist when a ``Disk`` is closed and the next one is opened."""

    def __init__(self, rng: Random, segments: int = 8, segment_bytes: int = 32 << 10) -> None:
        self.files: dict[int, bytearray] = defaultdict(bytearray)
        self.steps = 0
        """Writes and syncs so far."""
        self.killed = False
        self.full = False
        """While True, writes to segment files fail with ENOSPC."""
        self.full_at_sync = False
        """While True, segment writes succeed, but the next sync drops them and returns ENOSPC."""
        self._rng = rng
        self._size = segments, segment_bytes
        self._broken = False
        self._host_boot = 1
        self._digests = ffi.new("uint64_t[2]")
        self._fault: tuple[int, Fault | None] = 0, None
        # file -> sector offset -> the sector's previous contents since the last sync, oldest first.
        # A power cut can revert the sector to any of them.
        self._earlier: dict[int, dict[int, list[bytearray]]] = defaultdict(dict)
        fields = ffi.typeof("struct p2pkv_device").fields
        self._calls = [
            ffi.callback(field.type, call, -errno.EFAULT)
            for (_, field), call in zip(fields, (self._read, self._write, self._sync), strict=True)
        ]
        self._device = ffi.new("struct p2pkv_device *", self._calls)

    def open(self, buckets: int, now: int, wall: int, **budgets: object) -> Disk:
        """Opens a Disk on these files. The previous one must be closed."""
        self.killed = self._broken = False
        options = {
            "files": SEGMENTS,
            "marks": MARKS,
            "witness": WITNESS,
            "device": self._device,
            "host_boot": self._host_boot,
            "digests": self._digests,
            "now": now,
            "wall": wall,
            "random": self._rng.getrandbits(64),
        }
        shape = Shape(buckets, len(SEGMENTS), *self._size, segment_blocks=64)
        return Disk("memory", shape, options | budgets, self._closed)

    def fail(self, after: int, fault: Fault) -> None:
        """Injects a fault after this many writes and syncs, replacing any pending fault."""
        self._fault = self.steps + after, fault

    def kill(self) -> None:
        """Simulates a kill: nothing that the open disk does from now on reaches the files."""
        self.killed = True
        self._digests = ffi.new("uint64_t[2]", list(self._digests))

    def power_cut(self, kept: float = 0.5) -> None:
        """Simulates a power cut: calls ``lose_cache``, and changes the host's boot id."""
        self.lose_cache(kept)
        self._host_boot += 1

    def lose_cache(self, kept: float = 0.5) -> None:
        """Simulates a kill in which unsynced writes may be lost.

        With probability ``kept``, each modified sector keeps a random one of its unsynced versions.
        Otherwise it reverts to its contents at the last sync.
        """
        self.kill()
        for file in list(self._earlier):
            self._lose(file, kept)

    def _closed(self) -> None:
        """Does nothing. The Disk's reference to this method keeps the cffi callbacks alive."""

    def _lose(self, file: int, kept: float) -> None:
        content = self.files[file]
        for at, earlier in self._earlier.pop(file, {}).items():
            versions = [*earlier, content[at : at + SECTOR]]
            lucky = self._rng.random() < kept
            content[at : at + SECTOR] = self._rng.choice(versions[1:]) if lucky else versions[0]

    def _step(self, file: int) -> Fault | None:
        fault = self._fault[1] if self._fault[0] == self.steps else None
        self.steps += 1
        if fault == "kill":
            self.kill()
        self._broken |= fault == "broken"
        return "broken" if self._broken and file != WITNESS else fault

    def _read(self, file: int, target: Any, length: int, at: int) -> int:
        found = self.files[file][at : at + length]
        ffi.memmove(target, found, len(found))
        return len(found)

    def _write(self, file: int, source: Any, length: int, at: int) -> int:
        if self.killed:
            return length
        if self.full and file in SEGMENTS:
            return -errno.ENOSPC
        fault = self._step(file)
        if fault == "broken":
            return -errno.EIO
        done = self._rng.randint(fault == "short", length) if fault else length
        content = self.files[file]
        for sector in range(at - at % SECTOR, at + done, SECTOR):
            content.extend(bytes(max(0, sector + SECTOR - len(content))))
            self._earlier[file].setdefault(sector, []).append(content[sector : sector + SECTOR])
        content[at : at + done] = ffi.buffer(source, done)[:]
        return _error(fault) or (length if self.killed else done)

    def _sync(self, file: int) -> int:
        if self.full_at_sync and file in SEGMENTS and file in self._earlier and not self.killed:
            self._lose(file, kept=0)
            return -errno.ENOSPC
        error = 0 if self.killed else _error(self._step(file))
        if error:  # After a failed sync, Linux drops the dirty pages, so the next sync succeeds.
            self._lose(file, kept=0.5)
        elif not self.killed:
            self._earlier.pop(file, None)
        return error


def _error(fault: Fault | None) -> int:
    return -{"eio": errno.EIO, "broken": errno.EIO, "enospc": errno.ENOSPC}.get(fault or "", 0)
