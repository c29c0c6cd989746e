"""Registers the engine's cache with the client, and decides which blocks need no staging."""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.adapters import logs
from p2pkv.adapters.vllm.metadata import LOG
from p2pkv.adapters.vllm.worker.pages import Pages, joined
from p2pkv.client import Client
from p2pkv.errors import P2PKVError
from p2pkv.operations.piece_tables import PieceTable

log = logs.logger(LOG)


class RegisteredPages:
    """The pages of a worker's groups of layers. Any thread may ask, but one registers and releases.

    A group whose pieces have fewer than ``piece_bytes_min`` bytes on average is always staged.
    """

    def __init__(self, client: Client, groups: Sequence[Pages], piece_bytes_min: int) -> None:
        self._client = client
        self._groups = groups
        self._addresses: list[int] = []
        self._has_told_of_staging = False
        self.tables: dict[int, list[PieceTable]] = {}
        """The table of each shard, by the number of each group whose pieces are large enough."""
        small = []
        for number, pages in enumerate(groups):
            if tables := pages.piece_tables():
                piece_bytes = pages.block_bytes // sum(table.pieces for table in tables)
                if piece_bytes >= piece_bytes_min:
                    self.tables[number] = tables
                else:
                    small.append(piece_bytes)
        if small:
            log.info(
                "blocks are staged where their pieces have %d bytes, since direct_piece_bytes_min "
                "is %d; VLLM_KV_CACHE_LAYOUT=LBHNC keeps each KV head in one piece",
                min(small), piece_bytes_min,
            )  # fmt: skip

    def register(self) -> None:
        """Registers the pages. If the client refuses any, all blocks are staged from then on."""
        if self._addresses:
            return
        extents = [extent for number in self.tables for extent in self._groups[number].extents()]
        try:
            for extent in joined(extents):
                self._addresses.append(self._client.register_buffer(extent.memory()))
        except P2PKVError as e:
            log.warning("blocks are staged, since the engine's cache was not registered: %s", e)
            self.release()
            self.tables = {}

    def release(self) -> None:
        """Unregisters the pages, which no transfer may be using. Blocks are staged meanwhile."""
        addresses, self._addresses = self._addresses, []
        for address in addresses:
            self._client.unregister_buffer(address)

    def are_direct(self, group: int, keys: Sequence[bytes]) -> list[bool]:
        """Returns for each block whether it takes the direct way. ``keys`` has all their shards."""
        pages = self._groups[group]
        registered = bool(self._addresses) and group in self.tables
        if not (registered and pages.on_gpu):
            return [registered] * (len(keys) // pages.shards)
        reached = iter(self._client.reaches_directly(keys))
        blocks = list(map(all, zip(*[reached] * pages.shards, strict=True)))
        if not (all(blocks) or self._has_told_of_staging):
            self._has_told_of_staging = True
            log.info("blocks are staged if one of their nodes has no direct way to the GPU yet")
        return blocks
