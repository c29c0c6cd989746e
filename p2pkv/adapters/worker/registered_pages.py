"""Registers a worker's memory to avoid copies, and decides which path each block takes.

With registered memory, a block can move straight between a node and a GPU buffer (the *mirrored*
path), or between a node and a CPU engine's KV cache (the *direct* path). Both paths need a minimum
size: ``MIRRORED_VALUE_BYTES_MIN`` per value, and ``direct_piece_bytes_min`` per contiguous piece,
respectively. All other blocks are *staged* through a host buffer. See docs/gpu.md.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress

from p2pkv.adapters import logs
from p2pkv.adapters.blocks.plans import LOG
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.keys import placed_tag
from p2pkv.adapters.placement.homes import home_on
from p2pkv.adapters.worker.options import WorkerOptions
from p2pkv.adapters.worker.pages import Extent, Pages, StagingBuffer, joined
from p2pkv.client_access import ArenaRegistrar, PieceTable
from p2pkv.errors import P2PKVError

log = logs.logger(LOG)

MIRRORED_VALUE_BYTES_MIN = 32 << 10
"""Smaller values are staged in host memory, since a CPU copy is faster than a DMA for each."""
MAPPING_TRIES = 20
"""The maximum number of startup queries to local nodes, until the client has mapped their
memory."""
MAPPING_PAUSE_S = 0.01


class RegisteredPages:
    """Registers a worker's KV cache pages and GPU staging ``buffers`` for direct transfers.

    Queries are thread-safe, but only one thread may register and release. With ``awaits_use``, the
    local nodes' memory is registered with CUDA only once a transfer uses a local node, or after
    ``expect_use``.
    """

    def __init__(
        self,
        cache: Cache,
        groups: Sequence[Pages],
        buffers: Sequence[StagingBuffer],
        options: WorkerOptions,
        *,
        awaits_use: bool = False,
    ) -> None:
        self._awaits_use = awaits_use
        self._cache, self._client, self._options = cache, cache.client, options
        self._groups, self._buffers = groups, buffers
        self._addresses: list[int] = []
        self._registrar: ArenaRegistrar | None = None
        self._has_logged_staging = False
        self.tables: dict[int, list[PieceTable]] = {}
        """Each shard's memory layout, for the layer groups that a CPU engine transfers in place."""
        self._mirrored: list[Pages] = []
        """The groups whose values are large enough for DMA between a node and a GPU buffer."""
        small = []
        for number, pages in enumerate(groups):
            if pages.on_gpu:
                if pages.block_bytes // pages.shards >= MIRRORED_VALUE_BYTES_MIN:
                    self._mirrored.append(pages)
            elif tables := pages.piece_tables():
                piece_bytes = pages.block_bytes // sum(table.pieces for table in tables)
                if piece_bytes >= options.direct_piece_bytes_min:
                    self.tables[number] = tables
                else:
                    small.append(piece_bytes)
        if small:
            log.info(
                "blocks are staged where their pieces have %d bytes, since direct_piece_bytes_min "
                "is %d; VLLM_KV_CACHE_LAYOUT=LBHNC keeps each KV head in one piece",
                min(small),
                options.direct_piece_bytes_min,
            )

    def register(self) -> None:
        """Registers the memory. If the client rejects any, all blocks are staged from then on."""
        if self._addresses:
            return
        extents: list[Extent] = []
        for number in self.tables:
            extents += self._groups[number].extents()
        mirrors = [buffer.on_device for buffer in self._buffers if self._mirrored]
        try:
            for memory in [extent.memory() for extent in joined(extents)] + mirrors:
                self._addresses.append(self._client.register_buffer(memory))
            if self._addresses and (gpus := [p.device.index for p in self._groups if p.on_gpu]):
                budget = self._options.gpu_registered_bytes_max
                self._registrar = ArenaRegistrar(self._client, gpus[0], budget)
                self._registrar.is_paused = self._awaits_use
                with suppress(P2PKVError):  # The registrar's thread finds a node that comes later.
                    self._map_nodes(self._registrar)
                self._registrar.start()
        except P2PKVError as e:
            log.warning(
                "cannot register the engine's KV cache, so blocks are staged, which adds a copy to "
                "each load and save: %s",
                e,
            )
            self.release()
            self.tables, self._mirrored = {}, []

    def expect_use(self) -> None:
        self._awaits_use = False
        if (registrar := self._registrar) is not None:
            registrar.is_paused = False

    def _map_nodes(self, registrar: ArenaRegistrar) -> None:
        """Looks up a key on each local node, since the client maps only the nodes it uses."""
        table, nodes, stem = self._client.router.table, self._cache.host.nodes, b"0" * 16
        if table is None:
            return
        keys = [b"kv-probe:{%s}" % placed_tag(stem, home_on(node, stem, table)) for node in nodes]
        for _ in range(MAPPING_TRIES):
            if len(registrar.mappings()) >= len(nodes):
                return
            self._client.batch_exists(keys, timeout=self._cache.config.transfer_timeout_s)
            time.sleep(MAPPING_PAUSE_S)

    def release(self) -> None:
        """Unregisters the memory, which no transfer may be using. Blocks are staged meanwhile."""
        self.stop_registrar()
        addresses, self._addresses = self._addresses, []
        for address in addresses:
            self._client.unregister_buffer(address)

    def stop_registrar(self) -> None:
        registrar, self._registrar = self._registrar, None
        if registrar is not None:
            registrar.stop()

    def refused_buffers(self) -> int:
        """Returns how many GPU buffers could not be registered with an RDMA NIC."""
        return self._registrar.refused_buffers() if self._registrar else 0

    def is_direct(self, group: int) -> bool:
        """Returns True if the client reads and writes the pages of a group itself."""
        return bool(self._addresses) and group in self.tables

    def has_mirrors(self, pages: Pages) -> bool:
        """Returns True if this group may use DMA between nodes and GPU staging buffers."""
        return self._registrar is not None and pages in self._mirrored

    def are_mirrored(self, pages: Pages, keys: Sequence[bytes], *, loads: bool) -> list[bool]:
        """Returns for each block whether it can now move directly between its nodes and a GPU
        staging buffer. ``keys`` is ordered by block and then by shard."""
        if (registrar := self._registrar) is None or pages not in self._mirrored:
            return [False] * (len(keys) // pages.shards)
        if registrar.is_paused and any(self._cache.host.has(keys)):
            self.expect_use()  # These may be a relay's copies, or have overflowed from a full node.
        reached = registrar.reads_directly(keys) if loads else self._client.reaches_directly(keys)
        if not (all(reached) or self._has_logged_staging):
            self._has_logged_staging = True
            log.info("blocks are staged if one of their nodes has no direct path to the GPU yet")
        # Combine each block's shards without a Python loop, since this is on a load's critical
        # path.
        return list(map(all, zip(*[iter(reached)] * pages.shards, strict=True)))
