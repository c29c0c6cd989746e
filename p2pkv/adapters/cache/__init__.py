"""The store as an engine's cache: whatever is wrong with it is a miss, and soon."""

from p2pkv.adapters.cache.cache import Cache
from p2pkv.adapters.cache.history import Reason, WhyMiss
from p2pkv.adapters.cache.probing import NotAsked
from p2pkv.adapters.cache.sizes import size_of
from p2pkv.config import CacheConfig

__all__ = ["Cache", "CacheConfig", "NotAsked", "Reason", "WhyMiss", "size_of"]
