"""What a seed draws, and which pairs of choices a run has covered. Does no I/O."""

import random
from itertools import combinations
from types import SimpleNamespace

CACHE_BLOCKS = 512
"""The size of each engine's cache."""

FEATURES = {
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
}
"""A seed draws one value of each. A repeated value is more likely."""
TRAFFIC = "system_prompt", "repeats", "moves", "aborts", "preemptions"
NODE_EVENTS = "pause", "death", "restart", "drain", "join", "fence", "etcd_outage", "drive_failure"
CACHE_EVENTS = "lost_blocks", "failed_loads", "reset", "burst"
CHANCES = {
    **dict.fromkeys(TRAFFIC, 0.45),
    **dict.fromkeys(NODE_EVENTS, 0.3),
    **dict.fromkeys(CACHE_EVENTS, 0.4),
    "failed_loads": 0.7,
}
EXCLUSIVE = "exclusive_caching"
"""This cannot be drawn, since the engines decide it."""

CONFLICTS = {
    "engines=one": ("roles=prefill_decode", "tenants=per_engine", "moves"),
    "roles=prefill_decode": ("tenants=per_engine", "moves"),
    "layers=recurrent": ("shards=2",),  # Such a model has one shard per rank.
    "nodes=1": ("copies=2", "drain", "sizes=unequal"),
    "disk=none": ("drive_failure",),
    EXCLUSIVE: ("memory=ample",),
}
INVALID_PAIRS = {frozenset((one, other)) for one in CONFLICTS for other in CONFLICTS[one]}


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


def draw(seed):
    settings = Settings(seed=seed)
    chance, chosen = settings.random("settings"), []

    def is_valid(choice):
        return INVALID_PAIRS.isdisjoint(pairs_of([*chosen, choice]))

    for name, values in FEATURES.items():
        # With its own generator, a later feature leaves the other choices of a seed as they were.
        own = settings.random("node sizes") if name == "sizes" else chance
        value = own.choice([value for value in values if is_valid(f"{name}={value}")])
        setattr(settings, name, value)
        chosen.append(f"{name}={value}")
    for name, probability in CHANCES.items():
        setattr(settings, name, chance.random() < probability and is_valid(name))
    return settings


def pairs_of(choices):
    pairs = combinations(set(choices), 2)
    return {frozenset(pair) for pair in pairs if len({c.partition("=")[0] for c in pair}) == 2}


def valid_pairs():
    features = [f"{name}={value}" for name, values in FEATURES.items() for value in values]
    return pairs_of([*features, *CHANCES, EXCLUSIVE]) - INVALID_PAIRS
