"""What the tests of vLLM's connector share: an engine's requests and its memory."""

from __future__ import annotations

import mmap
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any

from p2pkv.adapters.blocks.layer_groups import LayerGroup, LayerGroups, LayerKind
from p2pkv.adapters.blocks.lookups import Lookups
from p2pkv.adapters.blocks.plans import Run
from p2pkv.adapters.blocks.request_blocks import RequestBlocks
from p2pkv.adapters.blocks.sequence_keys import SequenceKeys
from p2pkv.adapters.cache import CacheConfig
from p2pkv.adapters.cache.backlog import BacklogLimits
from p2pkv.adapters.cache.cost_model import CostModel
from p2pkv.adapters.cache.job_pool import Job, JobPool, StorePool
from p2pkv.adapters.cache.load_pool import LoadPool
from p2pkv.adapters.cache.savings import Savings
from p2pkv.adapters.cache.usage import Reporter
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.placement.placer import Placer
from p2pkv.adapters.vllm.identity.block_names import BlockNames
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.scheduler.held_blocks import HeldBlocks
from p2pkv.adapters.vllm.scheduler.scheduler import ConnectorScheduler
from p2pkv.calls.operations.piece_tables import PieceTable
from p2pkv.calls.operations.registered_memory import RegisteredMemory
from p2pkv.clock import SECOND_NS
from p2pkv.errors import Unreachable

BLOCK = 4
"""Tokens."""
FINGERPRINT = Fingerprint(model="m", dtype="f", block_tokens=BLOCK, layout="vllm")
FULL = LayerGroup(0, LayerKind.FULL, BLOCK)
PLAIN = LayerGroups([FULL], BLOCK)


def chain(blocks: int, seed: int = 0) -> list[bytes]:
    return [bytes([seed, i]) * 16 for i in range(blocks)]


@dataclass
class Request:
    request_id: str = "r"
    num_tokens: int = 0
    num_computed_tokens: int = 0
    num_preemptions: int = 0
    num_prompt_tokens: int = 0
    max_tokens: int = 1 << 30
    block_hashes: list[bytes] = field(default_factory=list)
    kv_transfer_params: dict[str, Any] | None = None
    skip_reading_prefix_cache: bool = False
    shared_prefix_boundary: int = 0
    lora_request: Any = None
    prompt_is_token_ids: list[bool] | None = None
    pooling_params: Any = None
    cache_salt: str | None = None
    all_token_ids: Sequence[int] = range(1000)
    mm_features: list[Any] = field(default_factory=list)


def request(tokens: int, **changes: Any) -> Request:
    """With a prompt of so many tokens."""
    return Request(
        num_tokens=tokens, num_prompt_tokens=tokens, block_hashes=chain(tokens // BLOCK), **changes
    )


def runs_of(
    hashes: Sequence[bytes], blocks: Sequence[int], start: int, stop: int, length: int
) -> list[Run]:
    """Returns the runs of a model with full attention, for blocks ``start`` to ``stop``."""
    needed = PLAIN.needed(FULL, start * BLOCK, stop * BLOCK)
    keys = SequenceKeys(FINGERPRINT, PLAIN, [[0]], length)
    placed = blocks_in(Store(), keys)
    return placed.runs(FULL, hashes, {at: blocks[at] for at in needed.names})


def blocks_in(store: Any, keys: SequenceKeys) -> RequestBlocks:
    return RequestBlocks(Placer(store, by_host=False), keys)


def keys_of_hit(keys: SequenceKeys, hashes: Sequence[bytes], tokens: int) -> list[bytes]:
    return blocks_in(Store(), keys).keys_of_hit(hashes, tokens)


class Store:
    """Stands for a Cache: answers at once, from a set of keys."""

    def __init__(self, keys: Iterable[bytes] = ()) -> None:
        self.usage = Reporter(None)  # type: ignore[arg-type]
        self.usage.close(0)  # there is no cluster to tell
        self.savings = Savings(self.usage)
        self.values: dict[bytes, bytes] = dict.fromkeys(keys, b"")
        self.config = CacheConfig(threads=1, load_batches=1)
        limits = BacklogLimits(self.config.jobs_max, self.config.jobs_bytes_max, 600 * SECOND_NS)
        self.load_pool, self.store_pool = LoadPool(1, limits), StorePool(1, limits)
        self.fetch_pool, self.offer_pool = (
            JobPool(name, 1, limits) for name in ("fetches", "offers")
        )
        self.client = SimpleNamespace(
            register_buffer=RegisteredMemory().register, locate=lambda keys: [None] * len(keys)
        )
        self.client.router, self.client._driver = SimpleNamespace(table=None), None
        self.client._ops = SimpleNamespace(memories=lambda keys: [], stored_key=lambda key: key)
        self.host = SimpleNamespace(label="", has=lambda keys: [False] * len(keys))
        self.host.has_in_memory = lambda keys: self.host.has(keys)
        self.asked = 0
        self.down = False
        self.late: list[Callable[[], None]] | None = None
        """If a list: answers wait there."""
        self.slow = threading.Lock()
        """Transfers wait for whoever holds it."""

    def submit_lookup(self, job: Job, *, ahead: bool) -> None:
        self.asked += 1
        job.run() if self.late is None else self.late.append(job.run)

    def present(self, keys: list[bytes], *, prefetch: bool, **options: Any) -> list[Any]:
        if prefetch:
            self.prefetched = keys
        return [Unreachable() if self.down else key in self.values for key in keys]

    def count(self, outcomes: list[Any], *, request: str, keys_of_one: Any) -> tuple[int, int]:
        self.counted = outcomes
        return outcomes.count(True), len(outcomes) - outcomes.count(True)

    def submit_prefetch(self, keys: list[bytes]) -> None:
        self.prefetched = keys

    def finished(self, request: str) -> None: ...

    def load(self, keys: Sequence[bytes], rows: Sequence[memoryview], **options: Any) -> list[Any]:
        outcomes: list[Any] = []
        self._wait()
        for key, row in zip(keys, rows, strict=True):
            value = None if self.down else self.values.get(key)
            if value is not None:
                row[: len(value)] = value
            outcomes.append(Unreachable() if self.down else value and len(value))
        return outcomes

    def store(
        self,
        keys: Sequence[bytes],
        rows: Sequence[memoryview],
        *,
        ttl: float | None,
        write_once: bool,
        cost: float | None,
        timeout: float,
        stream: Any,
        size: int,
    ) -> list[Any]:
        assert write_once
        assert size == sum(map(len, rows))
        self._wait()
        if self.down:
            return [Unreachable()] * len(keys)
        self.values |= {key: bytes(row) for key, row in zip(keys, rows, strict=True)}
        return [1] * len(keys)

    def _wait(self) -> None:
        assert self.slow.acquire(timeout=60)
        self.slow.release()


class Pool:
    """Stands for the engine's pool: counts who holds each block."""

    null_block = SimpleNamespace(block_id=-1)

    def __init__(self, size: int) -> None:
        self.blocks = [SimpleNamespace(block_id=number, ref_cnt=0) for number in range(size)]

    @property
    def held(self) -> list[int]:
        return [block.ref_cnt for block in self.blocks]

    def get_cached_block(self, name: bytes, groups: Sequence[int]) -> None: ...

    def get_num_free_blocks(self) -> int:
        return self.held.count(0)

    def touch(self, blocks: Iterable[Any]) -> None:
        for block in blocks:
            block.ref_cnt += 1

    def free_blocks(self, ordered_blocks: Iterable[Any]) -> None:
        for block in ordered_blocks:
            block.ref_cnt -= 1


class CacheManager:
    """Stands for the engine's KVCacheManager. ``tables`` has each request's block ids by group."""

    def __init__(self, pool: Pool, layers: LayerGroups, tables: dict[str, list[list[int]]]) -> None:
        self._pool, self._tables = pool, tables
        groups = [
            SimpleNamespace(
                block_size=group.block_tokens,
                req_to_blocks=SimpleNamespace(get=partial(self._table, place)),
            )
            for place, group in enumerate(layers.groups)
        ]
        self.coordinator = SimpleNamespace(single_type_managers=groups)

    def _table(self, place: int, name: str, default: Any) -> Any:
        tables = self._tables.get(name)
        return [self._pool.blocks[block] for block in tables[place]] if tables else default

    def evict_blocks(self, blocks: Iterable[int]) -> None:
        for block in blocks:
            self._pool.blocks[block].block_hash = None


def scheduling_of(
    lookups: Lookups,
    options: Options,
    pool: Pool,
    layers: LayerGroups = PLAIN,
    ranks: int = 1,
    names: BlockNames | None = None,
    pace: CostModel | None = None,
    **roles: Any,
) -> ConnectorScheduler:
    def keys(fingerprint: Fingerprint) -> SequenceKeys:
        shards = [range(ranks)] * len(layers.groups)
        return SequenceKeys(fingerprint, layers, shards, options.blocks_per_group)

    held_blocks, names = HeldBlocks(pool, ranks, 0.5), names or BlockNames(layers.hash_tokens)
    pace = pace or CostModel()
    return ConnectorScheduler(
        lookups, options, layers, keys, FINGERPRINT, held_blocks, names, pace, **roles
    )


class Buffer:
    """A staging buffer of the slowest GPU, whose copies happen only when they are waited for."""

    stream = None

    def __init__(self, size: int) -> None:
        self.view = memoryview(mmap.mmap(-1, size))  # Its untouched pages cost nothing.
        self.copy: Callable[[], None] | None = None
        self._lock = threading.Lock()

    def wait(self) -> None:
        with self._lock:
            copy, self.copy = self.copy, None
            if copy:
                copy()


class Memory:
    """The engine's memory, as bytes by block. It can only be staged."""

    block_bytes = 8
    on_gpu = True
    rows_max = 512

    def __init__(self, blocks: dict[int, bytes], shards: int = 1) -> None:
        self.blocks = blocks
        self.shards = shards
        self.broken = False
        self.buffers: list[Buffer] = []

    def now(self) -> None: ...

    def piece_tables(self) -> list[PieceTable]:
        return []

    def staging(self, rows: int) -> Buffer:
        self.buffers.append(Buffer(rows * self.block_bytes))
        return self.buffers[-1]

    def gather(self, blocks: Sequence[int], into: Buffer) -> None:
        def copy() -> None:
            into.view[: len(blocks) * self.block_bytes] = b"".join(map(self.blocks.get, blocks))

        self._start(into, copy)

    def scatter(self, source: Buffer, blocks: Sequence[int]) -> None:
        def copy() -> None:
            for row, block in enumerate(blocks):
                start = row * self.block_bytes
                self.blocks[block] = bytes(source.view[start : start + self.block_bytes])

        self._start(source, copy)

    def _start(self, buffer: Buffer, copy: Callable[[], None]) -> None:
        if self.broken:
            raise RuntimeError("the device is lost")
        buffer.wait()
        buffer.copy = copy
