"""The arms, the workloads and the order of the runs. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from ..busy.workloads import IDEAL, MOONCAKE, Run
from ..report import EARLIER
from .models import MODELS

PREFIXES_PER_ENGINE, PREFIX_TOKENS, PROMPTS_PER_PREFIX = 25, 4000, 12
PREFIX_ANSWER_TOKENS = (2, 14)
"""With equal lengths, a batch would end all at once, and no prefill would interrupt a decode."""
QUESTION_TOKENS = 64

LINKER, BACKEND = "p2pkv", "p2pkv_hicache"
HICACHE, WRITE_BACK = "hicache", "hicache_write_back"
HICACHE_OPTIONS = {
    HICACHE: {},
    "hicache_lpm": {"schedule_policy": "lpm"},
    WRITE_BACK: {"hicache_write_policy": "write_back"},
}
"""The arms without a store, and the options of SGLang in which they differ."""
USUAL_ARMS = (*HICACHE_OPTIONS, LINKER, BACKEND, MOONCAKE)
ARMS = (*USUAL_ARMS, IDEAL)
QUICK_ARMS = (HICACHE, LINKER)
OUR_ARMS = (LINKER, BACKEND, EARLIER)
KILLED, PAUSED = "killed", "paused"
PAIRS = 3


class Setup(NamedTuple):
    """All that a run depends on, apart from its arm and its seed."""

    turns: int = 0
    """A conversation has so many turns. With 0, the requests share prefixes or the load lasts."""
    engines: int = 1
    """Several engines get the requests by turns, unless ``is_sticky``."""
    clients: int = 128
    """So many requests are under way at once."""
    pools: float = 4
    """Each engine brings host memory of so many times its GPU's pool."""
    idle_conversations: int = 0
    """So many more conversations than clients are open. Each turn goes to a random idle one."""
    system_tokens: int = 0
    first_tokens: int = 448
    answer_tokens: tuple[int, int] = (16, 48)
    gpu_slowdown: float = 1.0
    """The GPU is this many times slower."""
    model: str = "full"
    open_conversations: int = 0
    """Under a lasting load, each engine has so many. A new one replaces each that ends."""
    is_sticky: bool = False
    fault: str = ""
    """This happens to p2pkv's node."""

    @property
    def is_lasting(self) -> bool:
        return self.open_conversations > 0

    @property
    def memory_bytes(self) -> int:
        return round(self.engines * self.pools * MODELS[self.model].gpu_bytes)


_TIGHT = Setup(
    turns=16,
    clients=3,
    pools=1.25,
    idle_conversations=17,
    system_tokens=256,
    first_tokens=1920,
    answer_tokens=(4, 12),
)
TURNS_VARIANTS = {"turns_tight": _TIGHT, "turns_large_store": _TIGHT._replace(pools=4)}
_QUICK = {
    "prefixes": Setup(),
    "turns": Setup(turns=5),
    "two_engines": Setup(engines=2, clients=200),
    "two_engines_turns": Setup(turns=5, engines=2, clients=200),
}
_LASTING = _TIGHT._replace(turns=0, idle_conversations=0, open_conversations=24)
_LOADS = {
    "sticky": _LASTING._replace(engines=2, clients=6, is_sticky=True),
    "round_robin": _LASTING._replace(engines=2, clients=6),
    "one_engine": _LASTING,
    "saturated": _LASTING._replace(clients=18),
}
LASTING_WORKLOADS = {
    **{
        f"{model}_{name}": setup._replace(model=model)
        for model in MODELS
        for name, setup in _LOADS.items()
    },
    # With so many clients, some request always runs, and any stall shows.
    **{f"{fault}_node": _LOADS["saturated"]._replace(fault=fault) for fault in (KILLED, PAUSED)},
}
WORKLOADS = _QUICK | TURNS_VARIANTS | LASTING_WORKLOADS
QUICK_WORKLOADS = list(_QUICK)
GROUPS = {"lasting": list(LASTING_WORKLOADS)}
"""Each of these names stands for several workloads."""


def default_arms(setup: Setup, is_quick: bool) -> tuple[str, ...]:
    """A lasting load has only the arms that its targets need."""
    if not setup.is_lasting:
        return QUICK_ARMS if is_quick else USUAL_ARMS
    if setup.fault:
        return (LINKER,)
    if setup.engines == 1:
        return (LINKER, WRITE_BACK)
    return (LINKER, IDEAL) if setup.is_sticky else (LINKER, MOONCAKE, IDEAL)


def _as_seen_by(arm: str, setup: Setup) -> Setup:
    """Leaves out a fault in an arm without a node, and the router in front of a single engine."""
    if arm not in OUR_ARMS:
        setup = setup._replace(fault="")
    return setup._replace(is_sticky=False) if arm == IDEAL else setup


def runs(
    workloads: Sequence[str],
    arms: Collection[str] | None,
    pairs: int,
    has_earlier: bool = False,
    is_quick: bool = False,
) -> Iterator[Run]:
    """Yields the runs, in the opposite order in every other pair.

    An arm runs once for workloads that make no difference to it.
    """
    shared: dict[tuple[str, Setup], list[str]] = {}
    for name in workloads:
        setup = WORKLOADS[name]
        for arm in [*(arms or default_arms(setup, is_quick)), *[EARLIER] * has_earlier]:
            shared.setdefault((arm, _as_seen_by(arm, setup)), []).append(name)
    for pair in range(pairs):
        for arm, setup in reversed(shared) if pair % 2 else shared:
            yield Run(arm, setup, pair, shared[arm, setup])
