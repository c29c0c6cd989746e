"""What a seed draws, and which pairs of choices a run has covered. Does no I/O."""

import random
from itertools import combinations
from types import SimpleNamespace
from typing import NamedTuple

from combinations.layouts import REAL, TINY

TENANT_SHARE = 0.9
"""A tenant may use this fraction of a node's memory."""

FEATURES = {
    "model": ("tiny", "tiny", *REAL),
    "engines": ("one", "one", "two_on_one_host", "two_hosts", "two_hosts"),
    "layers": ("full", "window", "recurrent"),
    "shards": (1, 2),
    "policy": ("fcfs", "priority"),
    "scheduling": ("async", "async", "sync"),
    "connector": ("alone", "alone", "multi"),
    "roles": ("both", "both", "prefill_decode"),
    "nodes": (1, 2, 3),
    "memory": ("tight", "tight", "tight", "ample"),
    "copies": (1, 2),
    "disk": ("none", "none", "fast", "slow", "exhausted"),
    "path": ("shm", "tcp"),
    "tenants": ("none", "none", "one", "per_engine"),
    "ttl": ("none", "none", "short"),
    "prompts": ("short", "long", "long", "mixed"),
    "sizes": ("equal", "unequal"),
    "histories": ("quarter", "whole"),
    "turns": ("short", "long"),
    "chats": ("plain", "agents", "agents"),
    "answers": ("short", "short", "short", "long"),
}
"""A seed draws one value of each. A repeated value is more likely."""
TRAFFIC = "system_prompt", "repeats", "moves", "aborts", "preemptions"
NODE_EVENTS = "pause", "death", "restart", "drain", "join", "fence", "etcd_outage", "drive_failure"
_LATER_EVENTS = "kill", "hang", "engine_pause", "weight_update"
ENGINE_EVENTS = "reset", *_LATER_EVENTS
CACHE_EVENTS = "lost_blocks", "failed_loads", "reset", "burst", *_LATER_EVENTS
CHANCES = {
    **dict.fromkeys(TRAFFIC, 0.45),
    **dict.fromkeys(NODE_EVENTS, 0.3),
    **dict.fromkeys(CACHE_EVENTS, 0.4),
    "failed_loads": 0.7,
    "idle_bursts": 0.6,
}
OWN_GENERATORS = {"sizes": "node sizes"} | {
    name: name
    for name in ("model", "histories", "turns", "idle_bursts", "chats", "answers", *_LATER_EVENTS)
}
"""With its own generator, a later choice leaves the other draws of a seed as they were."""
EXCLUSIVE = "exclusive_caching"
"""This cannot be drawn, since the engines decide it."""

CONFLICTS = {
    **{f"model={name}": ("layers=full", "layers=recurrent") for name in REAL},
    "shards=2": ("model=deepseek_v4",),  # It has one KV head.
    "engines=one": ("roles=prefill_decode", "tenants=per_engine", "moves", "hang"),
    "roles=prefill_decode": ("tenants=per_engine", "moves"),
    "layers=recurrent": ("shards=2",),  # Such a model has one shard per rank.
    "nodes=1": ("copies=2", "drain", "sizes=unequal"),
    "disk=none": ("drive_failure",),
    EXCLUSIVE: ("memory=ample",),
}
INVALID_PAIRS = {frozenset((one, other)) for one in CONFLICTS for other in CONFLICTS[one]}


LINKS = 30, 100, 400


class EngineSizes(NamedTuple):
    requests_max: int
    step_tokens: int
    link_gb_per_s: int


class Settings(SimpleNamespace):
    """Has an attribute for each of ``FEATURES``, and a flag for each of ``CHANCES``."""

    @property
    def features(self):
        return [f"{name}={getattr(self, name)}" for name in FEATURES]

    @property
    def choices(self):
        return self.features + [name for name in CHANCES if getattr(self, name)]

    @property
    def hosts(self):
        """Returns the host of each engine, which is also the name of its node, if there is one."""
        hosts = {"one": ["n0"], "two_on_one_host": ["n0", "n0"], "two_hosts": ["n0", "n1"]}
        return hosts[self.engines]

    @property
    def layout(self):
        return TINY[self.layers] if self.model == "tiny" else REAL[self.model]

    @property
    def arguments(self):
        """Returns further arguments for vLLM."""
        return {}

    @property
    def engine(self):
        chance = self.random("engine")
        return EngineSizes(*map(chance.choice, ([256, 256, 256, 6], self.layout.steps, LINKS)))

    @property
    def prefill_blocks(self):
        steps = 2 if self.scheduling == "async" else 1
        return self.layout.prefill_blocks(steps * self.engine.step_tokens)

    @property
    def tokens_max(self):
        """Returns the engines' ``max_model_len``. A request of this length may fill a cache."""
        whole = (self.layout.blocks - self.prefill_blocks - 1) * self.layout.block_tokens
        return whole if self.histories == "whole" else min(whole, self.layout.cache_tokens // 3)

    @property
    def run_blocks(self):
        return self.random("connector").choice([16, 64])

    @property
    def may_lose_entries(self):
        return self.memory == "tight" or self.ttl == "short" or self.death or self.drive_failure

    def tenant_of(self, engine):
        return {"none": "", "one": "t0", "per_engine": f"t{engine}"}[self.tenants]

    def random(self, purpose):
        """Returns a generator whose numbers do not depend on the draws for other purposes."""
        return random.Random(f"{self.seed}/{purpose}")


def draw(seed, fixed=()):
    """``fixed`` has choices that replace the seed's, such as ``model=tiny`` or ``reset=no``."""
    settings, fixed = Settings(seed=seed), dict(choice.split("=") for choice in fixed)
    shared, chosen = settings.random("settings"), []

    def chance(name):
        return settings.random(OWN_GENERATORS[name]) if name in OWN_GENERATORS else shared

    def is_valid(choice):
        return INVALID_PAIRS.isdisjoint(pairs_of([*chosen, choice]))

    for name, values in FEATURES.items():
        value = chance(name).choice([value for value in values if is_valid(f"{name}={value}")])
        value = type(value)(fixed.get(name, value))
        setattr(settings, name, value)
        chosen.append(f"{name}={value}")
    for name, probability in CHANCES.items():
        is_drawn = chance(name).random() < probability
        setattr(
            settings, name, (fixed[name] == "yes" if name in fixed else is_drawn) and is_valid(name)
        )
    return settings


def known_choices():
    features = {f"{name}={value}" for name, values in FEATURES.items() for value in values}
    return features | {f"{name}={answer}" for name in CHANCES for answer in ("yes", "no")}


def pairs_of(choices):
    pairs = combinations(set(choices), 2)
    return {frozenset(pair) for pair in pairs if len({c.partition("=")[0] for c in pair}) == 2}


def valid_pairs():
    features = [f"{name}={value}" for name, values in FEATURES.items() for value in values]
    return pairs_of([*features, *CHANCES, EXCLUSIVE]) - INVALID_PAIRS
