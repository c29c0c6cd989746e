"""Warm restart: passes a node's memory to its next process.

This happens with ``on_stop = keep``, or after ``prepare_restart`` (see ``Node.comes_back``),
unless the node is draining.

The lifecycle calls the methods of ``WarmRestart`` in this order:

1. At startup, ``open_arena`` maps the memory.
2. The store is created inside ``earlier``, which yields the previous process's values.
   ``restore_pins`` then pins those that clients had pinned.
3. At shutdown, while clients are still connected, ``freeze`` stops allocation and records the
   regions that they may still access.
4. Once the store no longer changes, ``list_values`` builds the list of its values.
5. ``close`` writes that list.
"""

from __future__ import annotations

import logging
import mmap
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from p2pkv import clock
from p2pkv.config import NodeConfig
from p2pkv.errors import ConfigError
from p2pkv.host.thread_jobs import to_the_end
from p2pkv.protocol.arena_layout import GRANULE
from p2pkv.protocol.buffers import address_of
from p2pkv.server.lifecycle.other_clusters import etcd_addresses, why_to_free
from p2pkv.store import kept_memory, prefaulting
from p2pkv.store.arena import BEHIND_BYTES, Arena, EarlierFile, create_file, rename_new
from p2pkv.store.disk.folders import DiskTrustRecords
from p2pkv.store.dormant_values import Earlier
from p2pkv.store.kept_memory import Contents, Description, Unusable
from p2pkv.store.pins import KeyPins
from p2pkv.store.recovery import NO_NOTE
from p2pkv.store.stale_mappings import FOR_GOOD, NOBODY, StaleMappings
from p2pkv.store.store import Store
from p2pkv.transport.persistent_mapping import read_behind
from p2pkv.transport.shared_memory import host_id

log = logging.getLogger("p2pkv.node")

LENT_DIVISOR: Final = 2
"""Kept memory is discarded if more than 1/LENT_DIVISOR of it is *lent*.

Lent regions cannot be used, because clients of an earlier process may still access them.
"""
CUT_DIVISOR: Final = 16
"""The arena may shrink by up to 1/CUT_DIVISOR to avoid ending inside a lent region."""
MOVE_BYTES: Final = 8 << 20
"""A deleted arena file is copied in steps of this size, which bounds the extra memory needed."""
NOTHING_LEFT: Final = "its last process was killed, its host has rebooted, or /dev/shm was cleared"


class WarmRestart:
    """Adopts the memory that the node's last process has kept, and keeps it for the next."""

    def __init__(
        self,
        config: NodeConfig,
        cluster_id: str,
        expects_memory: bool = False,
        is_first_start: bool = True,
    ) -> None:
        self._paths = kept_memory.paths_of(config.cluster, config.node_id, cluster_id)
        self.path = self._paths[0]
        self._is_first_start = is_first_start
        self.stranded_bytes = 0
        """The bytes of kept memory on this host that no node can use."""
        self._why_not_adopted = NOTHING_LEFT if expects_memory else ""
        self._removal_is_logged = False
        self.adopted: Description | None = None
        """The description of the adopted kept memory, if any."""
        self._config = config
        self._cluster_id = cluster_id
        self._stale_mappings = StaleMappings()
        self._untouched: Contents | None = None
        """The adopted file's contents while it is unmodified, so a failed startup can keep it."""
        self._found_bytes = 0
        self._pins: KeyPins | None = None
        self._listed: tuple[Description, msgspec.Raw] | None = None

    @property
    def lent_bytes(self) -> int:
        """The bytes of value memory left unused because earlier clients may still access them."""
        return sum(length for _, length in self._stale_mappings.within(0, self._arena.size))

    def why_empty(self, store: Store) -> str:
        """Returns why the node restarted without its in-memory values, or "" if it did not."""
        if self.adopted is None:
            return self._why_not_adopted
        assert store.dormant is not None
        if 0 < self.adopted.values <= store.dormant.recovery.outdated:
            return "its buckets were reassigned or changed while it was down, or etcd has lost data"
        return ""

    def look_at_files(self) -> None:
        """Warns if the arena file was deleted, and measures the host's abandoned kept memory."""
        config = self._config
        with suppress(OSError):  # The process may be out of descriptors.
            self.stranded_bytes = kept_memory.stranded_bytes(
                config.cluster, config.node_id, time.time()
            )
        if self._arena.is_removed and not self._removal_is_logged:
            self._removal_is_logged = True
            log.warning(
                "%s was removed, so new clients on this host use TCP until this node restarts; "
                "make sure that no script clears /dev/shm",
                self._arena.path,
            )

    # -- adopting

    def open_arena(self, trust_records: DiskTrustRecords | None) -> Arena:
        """Returns the kept memory as an arena, or else a new one. The call blocks."""
        config = self._config
        file = self._take_file(trust_records) if self._find_file() else None
        size = self._stale_mappings.arena_bytes(config.memory_limit_bytes)
        if cut := config.memory_limit_bytes - size:
            message = (
                "clients still map the end of the kept memory, so this node has %d bytes less "
                "until its next restart"
            )
            log.info(message, cut)
        try:
            self._arena = Arena.create(
                size,
                config.node_id,
                huge_pages=config.huge_pages,
                tuned=config.tune_memory,
                prefault=config.prefault,
                index_bytes=config.index_bytes,
                may_grow=config.on_stop == "keep",
                earlier=file,
            )
        except BaseException:
            if file and self._untouched:
                self._put_back(file.fd, self._untouched)
                os.close(file.fd)
            raise
        return self._arena

    def _find_file(self) -> bool:
        """Sets ``path`` to the node's kept memory, if any, and frees that of deleted clusters."""
        config, own, unreadable = self._config, [], []
        for path, cluster, node_id in kept_memory.find_all():
            if (cluster, node_id) != (config.cluster, config.node_id):
                continue
            kept = kept_memory.describe(path)
            if kept and kept.cluster_id != self._cluster_id:
                if why := why_to_free(kept, config, self._is_first_start):
                    self._free(path, Unusable(why))
                else:
                    log.info(
                        "leaving %s in place, because it belongs to another cluster of this name",
                        path,
                    )
            elif kept and path in self._paths:
                own.append((kept.stopped_at, path))
            elif path in self._paths:
                unreadable.append((0.0, path))
        if found := own or unreadable:
            _, self.path = max(found)
        return bool(found)

    def _take_file(self, trust_records: DiskTrustRecords | None) -> EarlierFile | None:
        fd = None
        try:
            fd = kept_memory.open_locked(self.path)
            contents = kept_memory.read(fd)
            stale = StaleMappings(contents.description.lent)
            for part in stale.take_returned(fd):
                if part[0] >= contents.description.memory_bytes:
                    prefaulting.free(fd, *part)
            self._check(contents.description, trust_records)
            size = stale.arena_bytes(self._config.memory_limit_bytes)
            self._check_stale_mappings(stale, fd, size)
            taken = stale.take_pages(fd, contents.description.backed_bytes, size)
        except FileNotFoundError:
            return None
        except PermissionError:
            self._free(self.path, Unusable("it is not a file owned by this user"))
            return None
        except (Unusable, OSError) as why:
            if fd is not None:
                os.close(fd)
            self._free(self.path, why)
            return None
        self.adopted, self._untouched, self._stale_mappings = contents.description, contents, stale
        self._found_bytes = os.fstat(fd).st_size
        pages_id = read_behind(fd, size)[2] if size == self.adopted.memory_bytes else b""
        return EarlierFile(self.path, fd, taken, pages_id)

    def _check(self, kept: Description, trust_records: DiskTrustRecords | None) -> None:
        if kept.cluster_id != self._cluster_id:
            raise Unusable("it belongs to another cluster of this name")
        if trust_records is not None and trust_records.receipt < kept.receipt:
            raise Unusable(
                "etcd has lost data since the node stopped, so deleted values could reappear"
            )
        if kept.host_boot != host_id() or _listed_at(kept) is None:
            raise Unusable("its TTLs are based on a clock that this process cannot read")
        if any(len(note) < len(NO_NOTE) for note in kept.notes.values()):
            raise Unusable("its description is malformed")

    def _check_stale_mappings(self, stale: StaleMappings, fd: int, size: int) -> None:
        limit, lengths = self._config.memory_limit_bytes, [n for _, n in stale.within(0, size)]
        if limit - size > limit // CUT_DIVISOR or any(n % GRANULE for n in lengths):
            raise Unusable("clients still access a part of it that the new memory limit needs")
        inside = sum(lengths)
        for_good = (part for part, boots in stale.boots.items() if FOR_GOOD in boots)
        behind = sum(prefaulting.backed(fd, *part) for part in for_good if part[0] >= size)
        if inside + behind > size // LENT_DIVISOR:
            raise Unusable(f"clients may still access {inside + behind} bytes of it")

    def _free(self, path: Path, why: Exception) -> None:
        self._why_not_adopted = f"its kept memory was not adopted, because {why}"
        try:
            kept_memory.free(path)
        except OSError as e:
            log.warning(
                "the kept memory in %s cannot be adopted (%s) or freed (%s); run "
                "`p2pkv memory --free` as its owner or as root",
                path,
                why,
                e.strerror,
            )
        else:
            log.warning(
                "the memory kept in %s is freed and its values are dropped, because %s", path, why
            )

    @contextmanager
    def earlier(self) -> Iterator[Earlier | None]:
        """Yields the previous process's values, or None. Create the store inside the block."""
        contents, self._untouched = self._untouched, None
        if contents is None:
            yield None
            return
        kept, arena = contents.description, self._arena
        stale = self._stale_mappings.within(0, arena.size)
        mapping = mmap.mmap(arena.fd, kept.memory_bytes)
        with mapping, memoryview(mapping) as view:
            place = address_of(view), kept.backed_bytes
            listed_at = _listed_at(kept) or 0
            try:
                yield Earlier(contents.rows, kept.version, kept.notes, listed_at, *place, stale)
            except ConfigError:  # The store checks its limits before it adopts anything.
                self._untouched = contents
                raise
        # Free only pages beyond the arena. An RDMA NIC or GPU that has pinned an arena page would
        # keep using the old page.
        self._free_unmapped(arena.fd, arena.size + BEHIND_BYTES, self._found_bytes)

    def _put_back(self, fd: int, found: Contents) -> None:
        """Frees the memory that a failed start added to the file."""
        os.ftruncate(fd, self._found_bytes)
        self._free_unmapped(fd, found.description.memory_bytes + BEHIND_BYTES, found.start)

    def _free_unmapped(self, fd: int, start: int, end: int) -> None:
        for gap in self._stale_mappings.gaps(start, end):
            prefaulting.free(fd, *gap)

    def restore_pins(self, store: Store) -> KeyPins:
        """Returns the node's pins from ``pin()``, which begin as those of its previous process."""
        if self._pins is None:
            self._pins = KeyPins(store)
            if self.adopted:
                self._pins.adopt(self.adopted.pins, _listed_at(self.adopted) or 0)
        return self._pins

    def log_adoption(self, store: Store) -> None:
        if self.adopted is None:
            return
        stats = store.stats()
        log.info(
            "%d values (%d bytes) are adopted from the previous process's kept memory",
            stats.dormant,
            stats.dormant_bytes,
        )
        if freed := self.adopted.values - stats.dormant:
            log.warning(
                "%d kept values are freed, because they do not fit this node's limits of memory, "
                "metadata or size, or were damaged",
                freed,
            )

    def release_returned(self, store: Store) -> None:
        """Reuses or frees the regions that clients of earlier processes can no longer access."""
        for part in self._stale_mappings.take_returned(self._arena.fd):
            if not (store.dormant and store.dormant.release(part)):
                prefaulting.free(self._arena.fd, *part)

    # -- keeping

    def freeze(self, store: Store, boot: int) -> None:
        """Records the regions that clients may still access. Call before disconnecting them."""
        assert store.dormant is not None
        parts = [*store.dormant.freeze(), self._arena.index_place]
        self._stale_mappings.add(parts, boot)

    def list_values(self, store: Store, receipt: int) -> None:
        """Builds the inventory that ``close`` writes. The store may only be closed afterwards."""
        assert store.dormant is not None
        self._stale_mappings.add([self._arena.index_place], NOBODY)
        stats, now = store.stats(), clock.monotonic()
        pins = tuple(self.restore_pins(store).listed(now))
        inventory = store.dormant.inventory(now)
        description = Description(
            cluster_id=self._cluster_id,
            memory_bytes=self._arena.size,
            backed_bytes=stats.backed_bytes,
            values=inventory.values,
            value_bytes=stats.value_bytes + stats.dormant_bytes,
            version=inventory.version,
            restarts=self.adopted.restarts + 1 if self.adopted else 0,
            receipt=receipt,
            stopped_at=time.time(),
            host_boot=host_id(),
            clock=clock.namespace(),
            clock_offset_ns=clock.offset_ns(),
            clock_ns=now,
            notes=store.dormant.notes,
            lent=[],
            etcd=etcd_addresses(self._config),
            pins=pins,
        )
        self._listed = description, inventory.rows

    async def aclose(self) -> None:
        """Calls ``close`` on a thread, since unmapping a terabyte takes most of a minute."""
        await to_the_end(self.close)

    def close(self) -> None:
        """Closes the arena, once the store is closed and no NIC can write to it.

        The memory is kept if ``list_values`` was called, or if startup failed before modifying it.
        """
        arena: Arena | None = getattr(self, "_arena", None)  # ``open_arena`` may have failed.
        if arena is None or arena.closed:
            return
        try:
            if self._untouched:
                self._put_back(arena.fd, self._untouched)
                self._keep_by(arena.close)
            elif self._listed:
                self._write(*self._listed)
            elif self.adopted:
                log.info("the memory is freed, because this stop is not a warm restart")
        except OSError as e:
            log.warning(
                "the memory is freed and its values are dropped, because it could not be kept in "
                "%s: %s",
                self.path,
                e,
            )
        finally:
            arena.close()

    def _write(self, description: Description, rows: msgspec.Raw) -> None:
        arena = self._arena
        for part in self._stale_mappings.take_returned(arena.fd):
            if part[0] >= arena.size:
                prefaulting.free(arena.fd, *part)
        if arena.is_removed:
            self._move_to_new_file(description, rows)
        else:
            stale = self._stale_mappings.listed()
            kept_memory.append(arena.fd, msgspec.structs.replace(description, lent=stale), rows)
            self._keep_by(arena.close)
        log.info("%d values are kept in %s for the next process", description.values, self.path)

    def _keep_by(self, rename: Callable[[Path], None]) -> None:
        """Renames the memory to the first free path. Another cluster's node may compete for it."""
        *shared, unique = self._paths
        for path in shared:
            self.path = path
            with suppress(FileExistsError):
                rename(path)
                return
        self.path = unique
        unique.unlink(missing_ok=True)
        rename(unique)

    def _move_to_new_file(self, description: Description, rows: msgspec.Raw) -> None:
        """Copies the arena to a new file, because Linux cannot relink a deleted one.

        The old pages are freed in ascending order, and each header precedes its value. A client
        that is still copying a value therefore sees the header change, and discards its copy.
        """
        arena, end = self._arena, description.backed_bytes
        arena.reserve.close()
        self._free_unmapped(arena.fd, end, arena.size)
        path, fd = create_file(self.path.parent, self._config.node_id)
        try:
            os.ftruncate(fd, arena.size + BEHIND_BYTES)
            with open(fd, "wb", closefd=False) as file:
                for start in range(0, end, MOVE_BYTES):
                    with arena.view[start : min(end, start + MOVE_BYTES)] as step:
                        prefaulting.allocate(fd, start, len(step))
                        file.write(step)
                        self._free_unmapped(arena.fd, start, start + len(step))
            kept_memory.append(fd, description, rows)
            self._keep_by(partial(rename_new, path))
        finally:
            path.unlink(missing_ok=True)
            os.close(fd)


def _listed_at(kept: Description) -> int | None:
    """Returns when the inventory was made, by this process's clock, or None if that is unknown."""
    ahead = clock.ahead_ns(kept.clock, kept.clock_offset_ns)
    return None if ahead is None else max(0, kept.clock_ns - ahead)
