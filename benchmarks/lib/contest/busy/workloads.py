"""The model's sizes, the requests of each workload, and the order of the runs. Does no I/O."""

from __future__ import annotations

import random
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from ..report import BASELINE, EARLIER
from .steps import PREFILL_TOKEN_S

MODEL = "busy"
VOCABULARY = 64
"""With more tokens, the logits of a step would take the CPU milliseconds."""
LAYERS, KV_HEADS, HEAD_SIZE = 2, 8, 128
TOKEN_BYTES = 2 * LAYERS * KV_HEADS * HEAD_SIZE * 2
"""Each head of each layer has a key and a value in bfloat16."""
WINDOW_TOKENS = 128
"""The hybrid model adds a layer with this sliding window to each of the others, as in gpt-oss."""
BLOCK_TOKENS = 32
MODEL_TOKENS_MAX = 8192

REQUESTS = 200
PREFIXES, PREFIX_TOKENS = 25, 8000
LONG_ANSWER_TOKENS = 512
LINK_BYTES_PER_S = TOKEN_BYTES / PREFILL_TOKEN_S / 3
_SCALE = TOKEN_BYTES / PREFILL_TOKEN_S / (327_680 * 30_000)
"""This engine's prefill produces that fraction of the KV bytes a second of Llama 3 70B."""
DRIVE_BYTES_PER_S, DRIVE_BYTES_PER_DAY = round(_SCALE * 7e9), round(_SCALE * 3 * 4e12)
"""The read rate and the default write budget of one 4 TB drive, at this engine's scale."""
PAUSE_S, PAUSE_EVERY_S = 1.0, 5.0

OFFLOADING, LAZY_OFFLOAD = "offloading", "lazy_offload"
IDEAL = "ideal"
"""This arm has no store, and each engine's own cache gets its part of the store's memory."""
FAIR = "fair"
"""This arm has the usual caches, and one store for all engines whose transfers take no time."""
MOONCAKE, FILE_TIER, SLOW_FILE_TIER = "mooncake", "file_tier", "file_tier_slow"
SHARING_RIVALS = (MOONCAKE, FILE_TIER, SLOW_FILE_TIER)
"""Engines share blocks through these stores. They run only if they are named."""
DISK_ARMS = FAST_DISK, WORN_DISK, SLOW_DISK = "p2pkv_disk", "p2pkv_worn", "p2pkv_slow"
"""These nodes have a disk: a new one, one whose write budget is spent, or a single drive."""
OUR_ARMS = ("p2pkv", EARLIER, *DISK_ARMS)
ARMS = (BASELINE, OFFLOADING, LAZY_OFFLOAD, *SHARING_RIVALS, "p2pkv", *DISK_ARMS, FAIR, IDEAL)
PAIRS = 5


class Request(NamedTuple):
    prompt: Sequence[int]
    answer_tokens: int


class Conversations(NamedTuple):
    """The sizes of a workload's conversations. A pair of numbers is a range."""

    system_tokens: int = 512
    """All conversations begin with one system prompt of this length."""
    first_question_tokens: tuple[int, int] = (1000, 3000)
    question_tokens: tuple[int, int] = (60, 240)
    turns: tuple[int, int] = (8, 32)
    """A conversation ends earlier if it would outgrow the model's context."""


class Setup(NamedTuple):
    """All that a run depends on, apart from its arm and its seed."""

    has_prefixes: bool = True
    cache_tokens: int = 8 * PREFIX_TOKENS + 27 * BLOCK_TOKENS
    """An engine's own cache admits eight prefixes, and is then too small for the answers."""
    memory_bytes: int = 2 << 30
    """The store has this much memory for all engines together."""
    engines: int = 1
    is_sticky: bool = False
    moved_share: float = 0.0
    """A sticky router sends this share of the turns to another engine, which then keeps them."""
    moves_last_turns: bool = False
    """The first rank serves all turns but each conversation's last. Only those are measured."""
    is_data_parallel: bool = False
    """The engines are the ranks of one server, which has no router in front of it."""
    has_slow_link: bool = False
    has_pauses: bool = False
    open_share: float = 0.0
    """Open conversations take this multiple of the engines' caches. With 0 there are none."""
    clients_per_engine: int = 5
    """Each client has one turn in flight, so five hold about 0.3 of an engine's cache."""
    answer_tokens: tuple[int, int] = (8, 32)
    conversations: Conversations = Conversations()
    settling_turns: int = 160
    """Nearly every open conversation has a turn among these, so the opening no longer shows."""
    measured_turns: int = 200
    shares_host: bool = True
    """Otherwise each engine has a host of its own, as it always does behind a router."""
    is_hybrid: bool = False
    """Every second layer has a sliding window. Sizes in tokens count only the other layers."""
    gpu_slowdown: float = 1.0
    """The GPU is this many times slower, as are the links and drives that are scaled to it."""

    @property
    def drive_bytes_per_s(self) -> int:
        return round(DRIVE_BYTES_PER_S / self.gpu_slowdown)

    @property
    def has_turns(self) -> bool:
        """Returns True if the requests are turns of conversations."""
        return self.open_share > 0

    @property
    def has_router(self) -> bool:
        return self.has_turns and not self.is_data_parallel

    @property
    def ranks(self) -> int:
        """Returns the number of engines in each server."""
        return self.engines if self.is_data_parallel else 1

    @property
    def has_hosts(self) -> bool:
        """Returns True if the engines are on hosts of their own."""
        return self.has_router or not self.shares_host

    def cache_tokens_of(self, arm: str) -> int:
        """Returns the size of each engine's own cache in this arm."""
        store_tokens = self.memory_bytes // self.engines // TOKEN_BYTES
        return self.cache_tokens + (store_tokens if arm == IDEAL else 0)


class Workload(NamedTuple):
    rival: str
    """The arm that p2pkv is compared with."""
    setup: Setup
    other_arms: tuple[str, ...] = ()
    """These arms also run by default."""


_TWO = Setup(engines=2, memory_bytes=round(1.2 * PREFIXES * PREFIX_TOKENS * TOKEN_BYTES))
_TURNS_CACHE_TOKENS = 65_536
_TURNS = Setup(
    cache_tokens=_TURNS_CACHE_TOKENS,
    memory_bytes=2 * _TURNS_CACHE_TOKENS * TOKEN_BYTES,
    engines=2,
    is_sticky=True,
    open_share=1.7,
)
_SATURATED = _TURNS._replace(clients_per_engine=18, answer_tokens=(16, 64))
_QUEUED = _SATURATED._replace(
    engines=1,
    memory_bytes=round(2.25 * _TURNS_CACHE_TOKENS * TOKEN_BYTES),
    clients_per_engine=320,
    open_share=2.25,
    conversations=Conversations(4096, (128, 384), (16, 48), (4, 10)),
    settling_turns=700,  # Exclusive caching turns on during the first pass through the queue.
    measured_turns=1000,
)
"""A conversation returns behind the whole queue, so hits need short ones and a larger store."""
_BUSY_HOLDER = _TURNS._replace(
    is_data_parallel=True,
    moves_last_turns=True,
    open_share=1.1,
    answer_tokens=(2, 4),
    conversations=Conversations(question_tokens=(500, 1500), turns=(3, 7)),
    measured_turns=300,
)
"""Long questions and short answers keep the first rank prefilling, while the second is idle."""
TURNS_VARIANTS = {
    "turns_few": _TURNS._replace(open_share=1.2),
    "turns_many": _TURNS._replace(open_share=3.0),
    "turns_round_robin": _TURNS._replace(is_sticky=False),
    "turns_moving": _TURNS._replace(moved_share=0.1),
    "turns_ranks": _TURNS._replace(is_data_parallel=True, is_sticky=False),
    "turns_ranks_sticky": _TURNS._replace(is_data_parallel=True),
    # This store evicts no conversation, so only the engines' caches need to settle.
    "turns_large_store": _TURNS._replace(memory_bytes=4 * _TURNS.memory_bytes, settling_turns=40),
}
STICKY_TWINS = {"turns_moving": "turns", "turns_ranks": "turns_ranks_sticky"}
"""Each of these workloads differs from its twin only in that conversations change engines."""
WORKLOADS = {
    "prefixes": Workload(OFFLOADING, Setup()),
    "decode": Workload(BASELINE, Setup(has_prefixes=False, cache_tokens=112_000), (OFFLOADING,)),
    "slow_link": Workload(BASELINE, Setup(has_slow_link=True)),
    "pauses": Workload(BASELINE, Setup(has_pauses=True)),
    "two_engines": Workload(OFFLOADING, _TWO),
    "two_engines_sticky": Workload(OFFLOADING, _TWO._replace(is_sticky=True)),
    "two_hosts": Workload(OFFLOADING, _TWO._replace(shares_host=False)),
    "turns": Workload(OFFLOADING, _TURNS, (LAZY_OFFLOAD, BASELINE, FAIR, IDEAL)),
    "turns_saturated": Workload(OFFLOADING, _SATURATED, (LAZY_OFFLOAD, FAIR, IDEAL)),
    "turns_hybrid": Workload(
        LAZY_OFFLOAD, _SATURATED._replace(is_hybrid=True), (OFFLOADING, IDEAL)
    ),
    "turns_queued": Workload(LAZY_OFFLOAD, _QUEUED, (FAIR, IDEAL)),
    "turns_busy_holder": Workload(BASELINE, _BUSY_HOLDER),
    **{name: Workload(OFFLOADING, own, (LAZY_OFFLOAD,)) for name, own in TURNS_VARIANTS.items()},
}
QUICK_WORKLOADS = [name for name in WORKLOADS if not name.startswith("turns_")]


class Run(NamedTuple):
    arm: str
    setup: Any
    """The ``Setup`` of its round."""
    pair: int
    workloads: list[str]
    """The run gives a row for each of these."""


def runs(
    workloads: Sequence[str], arms: Collection[str] | None, pairs: int, has_earlier: bool = False
) -> Iterator[Run]:
    """Yields the runs, in the opposite order in every other pair.

    Without ``arms``, a workload has p2pkv, its rival and its other arms. What happens to the node
    does not concern an arm without one, so such an arm runs once for workloads that differ in
    nothing else.
    """
    shared: dict[tuple[str, Setup], list[str]] = {}
    for name in workloads:
        rival, setup, other_arms = WORKLOADS[name]
        undisturbed = setup._replace(has_slow_link=False, has_pauses=False)
        for arm in [*(arms or ("p2pkv", rival, *other_arms)), *[EARLIER] * has_earlier]:
            shared.setdefault((arm, setup if arm in OUR_ARMS else undisturbed), []).append(name)
    for pair in range(pairs):
        for arm, setup in reversed(shared) if pair % 2 else shared:
            yield Run(arm, setup, pair, shared[arm, setup])


def slowed(runs: Iterable[Run], gpu_slowdown: float) -> list[Run]:
    """Gives the runs of either round a slower GPU."""
    return [run._replace(setup=run.setup._replace(gpu_slowdown=gpu_slowdown)) for run in runs]


def model_folder(models: str, is_hybrid: bool) -> str:
    return f"{models}/{'hybrid' if is_hybrid else 'full'}"


def random_tokens(seed: str, count: int) -> list[int]:
    return random.Random(seed).choices(range(VOCABULARY), k=count)


def prefixes_of(seed: int) -> list[list[int]]:
    return [random_tokens(f"prefix {seed} {n}", PREFIX_TOKENS) for n in range(PREFIXES)]


def requests_of(setup: Setup, seed: int) -> list[list[Request]]:
    """Returns the requests of each engine.

    Their lengths vary, so that they do not all fill a block or end in the same step. Each answer
    needs a further block, for which vLLM may have to preempt a request.
    """
    chance, prefixes = random.Random(seed), prefixes_of(seed)
    order = [number % PREFIXES for number in range(REQUESTS)]
    chance.shuffle(order)
    by_engine: list[list[Request]] = [[] for _ in range(setup.engines)]
    for number, prefix in enumerate(order):
        own_tokens = chance.randint(58, 64) if setup.has_prefixes else chance.randint(64, 192)
        own = random_tokens(f"request {seed} {number}", own_tokens)
        if setup.has_prefixes:
            request = Request(prefixes[prefix] + own, chance.randint(8, 24))
        else:
            request = Request(own, LONG_ANSWER_TOKENS)
        by_engine[(prefix if setup.is_sticky else number) % setup.engines].append(request)
    return by_engine
