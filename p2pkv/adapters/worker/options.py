"""The options that a worker reads from those of its engine's adapter."""

from __future__ import annotations

from typing import Protocol


class WorkerOptions(Protocol):
    @property
    def blocks_per_group(self) -> int: ...
    @property
    def ttl_s(self) -> float | None: ...
    @property
    def relay_wait_s(self) -> float: ...
    @property
    def staging_bytes(self) -> int: ...
    @property
    def direct_piece_bytes_min(self) -> int: ...
    @property
    def gpu_registered_bytes_max(self) -> int | None: ...
