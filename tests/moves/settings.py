"""The choices that a seed draws. Does no I/O."""

import random
from types import SimpleNamespace
from typing import NamedTuple

EVENTS = (
    *("join", "join_workers", "join_large"),
    *("drain", "drain", "sigterm", "worker_exit", "worker_exit", "kill"),
    *("replace", "replace", "replace_two"),
    *("warm_restarts", "cold_restart", "memory"),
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
    "fill": (30, 50, 85, 85, 85),
    "values": ("small", "large"),
    "keys": ("hashed", "tags", "blocks", "mixed"),
    "pins": ("none", "soft", "hard", "both"),
    "ttls": ("none", "some"),
    "event": ("any",),
}
"""A seed draws one value of each. A repeated value is more likely. ``ratio`` is that of the largest
node's memory to the smallest's, and ``fill`` is a percentage of the capacity."""


class Share(NamedTuple):
    """A tenant's guarantee and maximum, as fractions of each node's memory and disk."""

    least: float
    most: float


SHARES = {"t0": Share(0.3, 0.6), "t1": Share(0.2, 0.9)}


class Settings(SimpleNamespace):
    """Has an attribute for each of ``CHOICES``."""

    @property
    def choices(self):
        return [f"{name}={getattr(self, name)}" for name in CHOICES]

    @property
    def shares(self):
        return dict(list(SHARES.items())[: self.tenants])

    @property
    def is_budget_spent(self):
        return self.disk != "none" and self.budget == "spent"

    def random(self, purpose):
        """Returns a generator whose numbers do not depend on the draws for other purposes."""
        return random.Random(f"{self.seed}/{purpose}")


def draw(seed, fixed=()):
    """``fixed`` has choices that replace the seed's, such as ``copies=2``."""
    settings, fixed = Settings(seed=seed), dict(choice.split("=") for choice in fixed)
    for name, values in CHOICES.items():
        value = settings.random(name).choice(values)
        setattr(settings, name, type(value)(fixed.get(name, value)))
    return settings


def known_choices():
    choices = CHOICES | {"event": ("any", *EVENTS)}
    return {f"{name}={value}" for name, values in choices.items() for value in values}
