"""Tells the nodes how an engine's blocks age, and hears whether its host's memory is tight."""

from __future__ import annotations

from binascii import hexlify
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from random import SystemRandom

from p2pkv.adapters import logs
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import JoinedJobs
from p2pkv.adapters.keys import BlockKeys, heads_of
from p2pkv.errors import P2PKVError
from p2pkv.operations.touches import Prompts
from p2pkv.protocol.wire import Touched, Touching, TouchSpan
from p2pkv.types import Member

log = logs.logger(__name__)

ENGINE_MAX = 0xFFFF
"""An engine's number must fit into an entry of the directory."""


def spans_of(
    shards: Sequence[BlockKeys], first: bytes, names: Sequence[bytes], home: int, how: Touching
) -> Iterator[TouchSpan]:
    """Yields the spans for blocks of one run. The arguments are those of ``keys.of_run``."""
    heads = heads_of(shards, first, home)
    for length, alike in groupby(names, len):
        yield TouchSpan(heads, hexlify(b"".join(alike)), 2 * length, how)


class Toucher:
    """Any thread may use it. Only ``send`` waits."""

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self.engine = SystemRandom().randint(1, ENGINE_MAX)
        """Nodes and entries tell engines apart by this number. Two that share it only miss more."""
        self.cache_bytes = 0
        """The size of the engine's own cache, or 0 if it is not known."""
        self._answers: list[Touched] = []
        """What the nodes of this host have said last."""
        # A touch that has waited too long could call a block redundant after its late save.
        self._jobs = JoinedJobs(cache.offer_pool, self._send_waiting, lambda waiting, why: None)

    @property
    def is_ample(self) -> bool:
        """Returns True if this host's nodes have said that they gain nothing by late saves."""
        return not all(answer.is_small for answer in self._answers)

    @property
    def is_tight(self) -> bool:
        """Returns True if they have said that they do, and some of them is full."""
        return not self.is_ample and any(answer.is_full for answer in self._answers)

    def submit(self, describe: Callable[[], Prompts]) -> None:
        """Has a thread of the cache describe prompts and touch them."""
        self._jobs.submit(describe)

    def _send_waiting(self, waiting: Sequence[Callable[[], Prompts]]) -> None:
        self.send([prompt for describe in waiting for prompt in describe()], self.engine)

    def send(self, prompts: Prompts, engine: int) -> list[bool]:
        """Touches prompts. Returns for each of their blocks whether the store certainly has it."""
        cache, caches = self._cache, self._parts_of_cache()
        away, timeout = (
            set(filter(None, cache.calls.health.failing)),
            cache.config.transfer_timeout_s,
        )
        try:
            found, answers = cache.client.touch_prompts(
                prompts, engine, away, caches, timeout=timeout
            )
        except P2PKVError as e:  # Saves meet the same trouble, and warn of it.
            log.debug("blocks were not touched: %s", e)
            found, answers = [False] * sum(s.block_count for p in prompts for s in p), {}
        self._answers = [answers.get(node, Touched(b"")) for node in caches] or [Touched(b"")]
        return found

    def _parts_of_cache(self) -> dict[Member, int]:
        """Divides the engine's cache among the nodes of its host, as its blocks are."""
        if not self.cache_bytes:
            return {}
        known = self._cache.survey.choice.sizes
        sizes = {node: known[node] for node in self._cache.host.nodes if node in known}
        total = sum(sizes.values())
        return {node: max(1, int(self.cache_bytes * n / total)) for node, n in sizes.items()}
