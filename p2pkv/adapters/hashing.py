"""When weights are hashed. Every vLLM engine imports this, so it is apart from ``fingerprint``."""

from enum import Enum, auto


class Hashing(Enum):
    """When an engine's weight files are hashed."""

    NEVER = auto()
    ON_DEMAND = auto()
    """The loader's files are recorded, and hashed if an adapter asks for them."""
    WHILE_LOADING = auto()
