"""Tells the nodes that a prompt was used, so that they evict its last blocks first.

A block is useless without the blocks before it, but a prompt's first blocks are saved first and
would be evicted first. A recency update (a *touch*) corrects that order for the whole prompt.

The responses also say whether each local node is full, and whether it is small relative to its
engines' own caches. ``adapters.exclusive`` needs this to decide whether the store should duplicate
the GPU's blocks.
"""

from __future__ import annotations

import math
from binascii import hexlify
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from random import SystemRandom

from p2pkv.adapters import logs
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import Job, JoinedJobs
from p2pkv.adapters.exclusive.policy import StoreState
from p2pkv.adapters.keys import BlockKeys, heads_of
from p2pkv.adapters.placement.directory import ENGINE_MAX
from p2pkv.client_access import Prompts
from p2pkv.errors import DeadlineExceeded, P2PKVError
from p2pkv.protocol.wire import Touched, Touching, TouchSpan
from p2pkv.types import Member

log = logs.logger(__name__)

USABLE = 0.9
"""The fraction of a node's memory available for blocks. The rest is for directory entries and free
space for puts.
"""


def spans_of(
    shards: Sequence[BlockKeys], first: bytes, names: Sequence[bytes], home: int, how: Touching
) -> Iterator[TouchSpan]:
    """Yields the spans for blocks of one run. The arguments are those of ``keys.of_run``."""
    heads = heads_of(shards, first, home)
    for length, alike in groupby(names, len):
        yield TouchSpan(heads, hexlify(b"".join(alike)), 2 * length, how)


def _state_of(responses: Sequence[Touched | None]) -> StoreState:
    nodes = [response for response in responses if response is not None]
    if not nodes or len(nodes) < len(responses):
        return StoreState.UNAVAILABLE
    if not all(node.is_small for node in nodes):
        return StoreState.LARGE
    return StoreState.FULL if any(node.is_full for node in nodes) else StoreState.NOT_FULL


class Toucher:
    """Sends an engine's recency updates (touches). Thread-safe, and only ``send`` blocks."""

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self.engine = SystemRandom().randint(1, ENGINE_MAX)
        """Identifies the engine to nodes and in directory entries, and names its mailbox. Among
        100,000 engines, two are equal with a probability of one in a billion."""
        self.cache_bytes = 0
        """The size of the engine's own cache, or 0 if it is not known."""
        self.store = StoreState.UNAVAILABLE
        self.is_full = True
        """False if the local nodes have said that they evict nothing yet."""
        # Expired touches are dropped. Sent late, a touch could mark a block as redundant (evict
        # first) after the engine has written it back.
        self._jobs = JoinedJobs(cache.offer_pool, self._send_waiting, lambda waiting, why: None)

    @property
    def capacity(self) -> float:
        """Returns how much the local nodes hold, as a multiple of the engine's cache."""
        table = self._cache.client.router.table
        copies = 1 + max(map(len, table.backups), default=0) if table else 1
        return USABLE * sum(self._local_sizes().values()) / copies / max(1, self.cache_bytes)

    @property
    def has_disk(self) -> bool:
        """Returns True if a local node has a disk."""
        known = self._cache.client.router.welcomes.of
        return any(known[node].abilities.disk for node in self._cache.host.nodes if node in known)

    def submit(self, describe: Callable[[], Prompts]) -> None:
        """Builds and sends the touches of prompts in the background."""
        self._jobs.submit(describe)

    def cancel_prefetch(self, describe: Callable[[], Prompts]) -> None:
        """Sends spans of ``Touching.UNWANTED`` in the background."""

        def send() -> None:
            away = set(filter(None, self._cache.calls.health.failing))
            timeout = self._cache.config.transfer_timeout_s
            with suppress(P2PKVError):  # The prefetch then ends with its timeout.
                self._cache.client.touch_prompts(describe(), self.engine, away, {}, timeout=timeout)

        self._cache.offer_pool.submit(Job(send, lambda why: None))

    def _send_waiting(self, waiting: Sequence[Callable[[], Prompts]]) -> None:
        self.send([prompt for describe in waiting for prompt in describe()], self.engine)

    def send(self, prompts: Prompts, engine: int, timeout: float = math.inf) -> list[bool]:
        """Updates the prompts' recency. Returns True for each block confirmed to be stored."""
        cache, caches = self._cache, self._parts_of_cache()
        unavailable = set(filter(None, cache.calls.health.failing))
        timeout = min(timeout, cache.config.transfer_timeout_s)
        try:
            if timeout <= 0:
                raise DeadlineExceeded("the deadline has passed")
            found, responses = cache.client.touch_prompts(
                prompts, engine, unavailable, caches, timeout=timeout
            )
        except P2PKVError as e:  # Saves hit the same error, and log a warning.
            log.debug("blocks were not touched: %s", e)
            found, responses = [False] * sum(s.block_count for p in prompts for s in p), {}
        local = [responses.get(node) for node in caches]
        self.store = _state_of(local)
        self.is_full = not local or any(node is None or node.is_full for node in local)
        return found

    def _local_sizes(self) -> dict[Member, float]:
        known = self._cache.survey.choice.sizes
        return {node: known[node] for node in self._cache.host.nodes if node in known}

    def _parts_of_cache(self) -> dict[Member, int]:
        """Splits the engine's cache size among the local nodes, in proportion to their memory."""
        if not self.cache_bytes:
            return {}
        sizes = self._local_sizes()
        total = sum(sizes.values())
        return {node: max(1, int(self.cache_bytes * n / total)) for node, n in sizes.items()}
