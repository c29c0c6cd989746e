"""The choices that a seed draws. Does no I/O."""

import random
from types import SimpleNamespace
from typing import NamedTuple

EVENTS = (
    *("join", "join_workers", "join_large"),
    *("drain", "drain", "sigterm", "worker_exit", "worker_exit", "kill"),
    *("replace", "replace", "replace_two"),
    *("warm_restarts", "cold_restart", "memory", "crash"),
    *("busy_node", "busy_node"),
)
CHOICES = {
    "nodes": (2, 3, 4, 5, 6),
    "ratio": (1, 1, 2, 4, 16, 64),
    "disk": ("none", "none", "none", "small", "large", "mixed", "mixed"),
    "budget": ("unlimited", "unlimited", "spent"),
    "weights": ("automatic", "automatic", "some", "explicit"),
    "embedded": ("none", "none", "workers", "shim"),
    "hosts": ("own", "own", "shared"),
    "zones": (0, 0, 2, 3),
    "copies": (1, 2),
    "buckets": (64, 64, 128, 256),
    "tenants": (0, 0, 1, 2),
    "shares": ("equal", "less_disk", "less_memory"),
    "cache": ("full", "roomy", "roomy"),
    "fill": (30, 50, 85, 85, 85),
    "values": ("small", "large"),
    "keys": ("hashed", "tags", "blocks", "mixed"),
    "pins": ("none", "soft", "hard", "both"),
    "ttls": ("none", "some"),
    "fault": ("kill", "none", "none", "pause"),
    "event": ("any",),
}
"""A seed draws one value of each. A repeated value is more likely. ``ratio`` is that of the largest
node's memory to the smallest's, and ``fill`` is a percentage of the capacity, unless the
``cache`` is full. The ``fault`` hits a node while a join, a drain or load balancing moves
buckets."""
FULL_CHOICES = {"nodes": (2, 3, 4), "ratio": (1, 1, 2, 4), "values": ("small",)}
"""A full cache draws from these instead, since all of its memory and disks must be written."""


class Share(NamedTuple):
    """A tenant's guarantees and maxima, as fractions of each node's memory and disk."""

    memory_min: float
    memory_max: float
    disk_min: float
    disk_max: float

    def capacity_on(self, node):
        is_disk = node.capacity > node.memory
        return node.capacity * (self.disk_max if is_disk else self.memory_max)


SHARES = {
    "equal": {"t0": Share(0.3, 0.6, 0.3, 0.6), "t1": Share(0.2, 0.9, 0.2, 0.9)},
    "less_disk": {"t0": Share(0.5, 1, 0.1, 0.3), "t1": Share(0.2, 0.9, 0.1, 0.5)},
    "less_memory": {"t0": Share(0.2, 0.3, 0.3, 1), "t1": Share(0.3, 0.5, 0.2, 0.9)},
}


class Settings(SimpleNamespace):
    """Has an attribute for each of ``CHOICES``."""

    @property
    def choices(self):
        return [f"{name}={getattr(self, name)}" for name in CHOICES]

    @property
    def tenant_shares(self):
        return dict(list(SHARES[self.shares].items())[: self.tenants])

    def share_of(self, tenant):
        """Also knows the cluster key, whose tenant is ""."""
        shares = self.tenant_shares
        return shares.get(tenant) or Share(1 - sum(s.memory_min for s in shares.values()), 1, 0, 1)

    @property
    def is_full(self):
        return self.cache == "full"

    @property
    def is_budget_spent(self):
        return self.disk != "none" and self.budget == "spent"

    def random(self, purpose):
        """Returns a generator whose numbers do not depend on the draws for other purposes."""
        return random.Random(f"{self.seed}/{purpose}")


def draw(seed, fixed=()):
    """``fixed`` has choices that replace the seed's, such as ``copies=2``."""
    settings, fixed = Settings(seed=seed), dict(choice.split("=") for choice in fixed)

    def choose(choices):
        for name, values in choices.items():
            value = settings.random(name).choice(values)
            setattr(settings, name, type(value)(fixed.get(name, value)))

    choose(CHOICES)
    if settings.is_full:
        choose(FULL_CHOICES)
    return settings


def known_choices():
    choices = CHOICES | {"event": ("any", *EVENTS)}
    return {f"{name}={value}" for name, values in choices.items() for value in values}
