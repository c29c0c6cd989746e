"""Replays conversations against a cache, and counts the usable prefix hits.

A cache is a real store, a real node, or an ideal LRU cache of the same capacity. What a real cache
hits less than the ideal one are needless misses. Each *model* stores values of one size.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple, Protocol

from p2pkv import Client
from p2pkv.calls.operations.touch_requests import touch
from p2pkv.client_access import ClientAccess
from p2pkv.protocol.replica_messages import WRITE_ONCE
from p2pkv.protocol.wire import Touching, TouchSpan
from p2pkv.store.objects import Object, extent_bytes
from p2pkv.store.store import Store

TURNS_PER_MEMORY = 128
"""An average turn adds this fraction of the memory to its conversation."""
TURNS_PER_CONVERSATION = 5
TAIL_BYTES = 4
PIECE_BYTES = 8192
"""The size of the puts of interleaved saves, unless a value is larger."""
DIRECTORY_ENTRY_BYTES = 40
ENGINE = 1

Finish = Callable[[], object]
"""Completes a save that is in flight."""


class Model(NamedTuple):
    value_bytes: int
    tenant: bytes = b""
    """The tenant's key prefix."""


class Workload(NamedTuple):
    memory_bytes: int
    models: Sequence[Model]
    seed: int
    turnovers: int = 8
    """New turns add the memory's size this many times. Only the second half is counted."""
    saves_in_flight: int = 2
    in_engine: int = 0
    """The engine caches this many conversations exclusively, so their blocks are redundant."""
    interleaved: int = 1
    """This many conversations are saved side by side. If above 1, each put has ``PIECE_BYTES``."""
    former_models: Sequence[Model] = ()
    """These models replace ``models`` until hits are counted."""


@dataclass(eq=False)
class Conversation:
    head: bytes
    model: Model
    size: float = 0
    keys: list[bytes] = field(default_factory=list)

    def grow(self, more_bytes: float) -> None:
        self.size += more_bytes
        blocks = range(len(self.keys), max(1, round(self.size / self.model.value_bytes)))
        self.keys += [self.head + block.to_bytes(TAIL_BYTES) for block in blocks]

    def span(self, how: Touching) -> TouchSpan:
        tails = b"".join([key[-TAIL_BYTES:] for key in self.keys])
        return TouchSpan([self.head], tails, TAIL_BYTES, how, 1)


class Cache(Protocol):
    def leading(self, keys: list[bytes]) -> int:
        """Returns the length of the stored prefix."""

    def save(self, tenant: bytes, keys: list[bytes], size: int) -> Finish: ...

    def touch(self, conversation: Conversation, how: Touching) -> None: ...


class IdealCache:
    """Evicts redundant blocks first, and then the least recently used prompt from its tail."""

    def __init__(self, capacities: Mapping[bytes, float]) -> None:
        self._free = dict(capacities)
        self._queues = {
            tenant: (OrderedDict[bytes, int](), OrderedDict[bytes, int]()) for tenant in capacities
        }
        self._stored: set[bytes] = set()

    def leading(self, keys: list[bytes]) -> int:
        return next((i for i, key in enumerate(keys) if key not in self._stored), len(keys))

    def save(self, tenant: bytes, keys: list[bytes], size: int) -> Finish:
        redundant, others = self._queues[tenant]
        new = [key for key in reversed(keys) if key not in self._stored]
        self._free[tenant] -= len(new) * extent_bytes(size)
        while self._free[tenant] < 0:
            victim, freed = (redundant or others).popitem(last=False)
            self._stored.remove(victim)
            self._free[tenant] += freed
        self._stored.update(new)
        others.update(dict.fromkeys(new, extent_bytes(size)))
        return lambda: None

    def touch(self, conversation: Conversation, how: Touching) -> None:
        redundant, others = self._queues[conversation.model.tenant]
        queue = redundant if how == Touching.REDUNDANT else others
        for key in reversed(conversation.keys):
            if size := others.pop(key, 0) or redundant.pop(key, 0):
                queue[key] = size


class StoreCache:
    """Allocates each value of a save, and commits them later, as a put from a GPU does."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def leading(self, keys: list[bytes]) -> int:
        found = self._store.find_batch([0] * len(keys), keys, 0)
        return next((i for i, item in enumerate(found) if item is None), len(keys))

    def save(self, tenant: bytes, keys: list[bytes], size: int) -> Finish:
        count = len(keys)
        made = self._store.allocate_batch([0] * count, keys, [size] * count, 0, flags=WRITE_ONCE)
        return lambda: self._store.commit_batch([o for o in made if isinstance(o, Object)], 0)

    def touch(self, conversation: Conversation, how: Touching) -> None:
        self._store.touch([conversation.span(how)], ENGINE, 0)


class NodeCache:
    """Uses a node through a client, whose saves run on ``threads``."""

    def __init__(self, client: Client, threads: Executor) -> None:
        self._client = client
        self._threads = threads

    def leading(self, keys: list[bytes]) -> int:
        return [*self._client.batch_exists(keys), False].index(False)

    def save(self, tenant: bytes, keys: list[bytes], size: int) -> Finish:
        values = dict.fromkeys(keys, bytes(size))
        return self._threads.submit(self._client.batch_put, values, write_once=True).result

    def touch(self, conversation: Conversation, how: Touching) -> None:
        prompts = [[conversation.span(how)]]
        ClientAccess(self._client).run(lambda ctx: touch(ctx, prompts, ENGINE, (), {}), 60)


class _Saver:
    """Saves conversations in slices, and touches each when its last slice is complete."""

    def __init__(self, cache: Cache, workload: Workload) -> None:
        self._cache = cache
        self._workload = workload
        self._in_flight: deque[tuple[Conversation, Finish, Touching | None]] = deque()
        self._unsent: deque[tuple[Conversation, Iterator[bool]]] = deque()

    def wait_for(self, conversation: Conversation | None) -> None:
        """Completes the saves of this conversation, or all saves."""
        while any(conversation in (saving, None) for saving, _ in self._unsent):
            self._send_one()
        while any(conversation in (saving, None) for saving, _, _ in self._in_flight):
            self._finish_one()

    def _finish_one(self) -> None:
        conversation, finish, how = self._in_flight.popleft()
        finish()
        if how is not None:
            self._cache.touch(conversation, how)

    def save(self, conversation: Conversation, start: int, how: Touching) -> None:
        self._cache.touch(conversation, Touching.USED if start < len(conversation.keys) else how)
        self._unsent.append((conversation, self._slices(conversation, start, how)))
        while len(self._unsent) >= self._workload.interleaved:
            self._send_one()

    def _send_one(self) -> None:
        if next((first := self._unsent.popleft())[1], False):
            self._unsent.append(first)

    def _slices(self, conversation: Conversation, start: int, how: Touching) -> Iterator[bool]:
        keys, (size, tenant), workload = conversation.keys, conversation.model, self._workload
        whole = workload.memory_bytes // TURNS_PER_MEMORY
        count = max(1, (whole if workload.interleaved == 1 else PIECE_BYTES) // size)
        for at in range(start, len(keys), count):
            while len(self._in_flight) >= self._workload.saves_in_flight:
                self._finish_one()
            finish = self._cache.save(tenant, keys[at : at + count], size)
            self._in_flight.append((conversation, finish, how if at + count >= len(keys) else None))
            yield True


def hit_rate(cache: Cache, workload: Workload) -> float:
    """Returns the percentage of earlier turns' bytes that the cache had as a prefix.

    The seed determines the turns and their bytes, whatever the models' value sizes are.
    """
    chance, saver = Random(workload.seed), _Saver(cache, workload)
    active: dict[int, Conversation] = {}
    in_engine: list[Conversation] = []
    turns, asked, found = workload.turnovers * TURNS_PER_MEMORY, 0, 0
    for turn in range(turns):
        user = chance.randrange(TURNS_PER_MEMORY // TURNS_PER_CONVERSATION + workload.in_engine)
        models = (turn < turns // 2 and workload.former_models) or workload.models
        is_new = user not in active or active[user].model not in models
        if chance.random() < 1 / TURNS_PER_CONVERSATION or is_new:
            model = models[int(chance.random() * len(models))]
            active[user] = Conversation(model.tenant + b"{%d}" % turn, model)
        conversation = active[user]
        size, tenant = conversation.model
        saver.wait_for(conversation)
        stored = cache.leading(conversation.keys)
        if conversation in in_engine:
            in_engine.remove(conversation)
        elif turn >= turns // 2:
            asked, found = asked + len(conversation.keys) * size, found + stored * size
        conversation.grow(chance.expovariate(TURNS_PER_MEMORY / workload.memory_bytes))
        saver.save(
            conversation, stored, Touching.REDUNDANT if workload.in_engine else Touching.USED
        )
        cache.save(tenant, [tenant + b"kv-directory:%d" % turn], DIRECTORY_ENTRY_BYTES)()
        if workload.in_engine:
            in_engine.append(conversation)
        if len(in_engine) > workload.in_engine:
            saver.wait_for(evicted := in_engine.pop(0))
            saver.save(evicted, cache.leading(evicted.keys), Touching.WRITTEN_BACK)
    saver.wait_for(None)
    return 100 * found / asked
