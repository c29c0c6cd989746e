"""The stores of the arms other than p2pkv.

Each engine holds an equal part of the memory, except in ``fair``, whose store is undivided.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from lib.compare.processes import StoreFailed

from .. import fair_store
from ..arms import (
    Connection,
    Mooncake,
    fair_connection,
    file_tier_connection,
    lazy_offload_connection,
    offloading_connection,
)
from .workloads import (
    BLOCK_TOKENS,
    FAIR,
    FILE_TIER,
    LAZY_OFFLOAD,
    MOONCAKE,
    OFFLOADING,
    SLOW_FILE_TIER,
    TOKEN_BYTES,
    Setup,
)


class Rival(NamedTuple):
    """The defaults stand for no store."""

    connection: Callable[[], Connection] = Connection
    """This is called once for each engine."""
    filler_bytes: int = 0
    """The store is full once each engine has computed so much."""
    pids: Sequence[int] = ()
    """These are the store's own processes."""
    folder: Path | None = None
    """The store keeps its files here."""
    check: Callable[[], None] = lambda: None
    """This raises StoreFailed after a run in which the store was not as its arm says."""

    def file_bytes(self) -> int:
        files = self.folder.rglob("*.bin") if self.folder else ()
        return sum(file.stat().st_size for file in files)


def start(stack: ExitStack, arm: str, setup: Setup, logs: Path) -> Rival:
    """Where answers return, an operator would have the store save them, as p2pkv does."""
    own_bytes = setup.memory_bytes // setup.engines
    answers = {"offload_prompt_only": False} if setup.has_turns else {}
    if arm == OFFLOADING:
        connection = partial(offloading_connection, own_bytes, "BackgroundCopiesSpec", **answers)
        return Rival(connection, own_bytes)
    if arm == LAZY_OFFLOAD:  # It saves nothing until the engine's own cache is full.
        filler_bytes = own_bytes + setup.cache_tokens * TOKEN_BYTES
        return Rival(partial(lazy_offload_connection, own_bytes), filler_bytes)
    if arm in (FILE_TIER, SLOW_FILE_TIER):
        files = tempfile.TemporaryDirectory(prefix="file-tier-", ignore_cleanup_errors=True)
        folder = Path(stack.enter_context(files))
        connection = partial(file_tier_connection, own_bytes, folder, **answers)
        rival = Rival(connection, own_bytes, folder=folder)
        return rival if arm == FILE_TIER else _with_slow_drives(rival, setup, folder / "was-slowed")
    if arm == MOONCAKE:
        store = Mooncake(stack, logs, own_bytes)
        connection = partial(store.connection, save_decode_cache=setup.has_turns)
        return Rival(connection, own_bytes, [store.master_pid])
    if arm == FAIR:
        server = fair_store.start_server(stack) if setup.engines > 1 else {}
        blocks = setup.memory_bytes // (BLOCK_TOKENS * TOKEN_BYTES)
        return Rival(partial(fair_connection, blocks, **server))
    return Rival()


def _with_slow_drives(file_tier: Rival, setup: Setup, proof: Path) -> Rival:
    def check() -> None:
        if not proof.exists():
            raise StoreFailed("the file tier's reads have not passed through the slow drive")

    # vLLM rejects options that it does not know.
    variables = {"DRIVE_READS": str(setup.drive_bytes_per_s), "DRIVE_PROOF": str(proof)}
    usual = file_tier.connection()
    slow = usual._replace(environment=(usual.environment or {}) | variables)
    return file_tier._replace(connection=lambda: slow, check=check)
