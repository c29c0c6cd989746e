"""The store as an engine's cache: whatever is wrong with it is a miss, and soon.

Every adapter is built on ``Cache``, in ``cache``. Begin reading there. A call passes these modules:

1. ``job_pool`` runs it on a thread, unless the caller waits for it. ``backlog`` bounds that queue,
   and drops the work that has waited too long. ``bounds`` has the limits of messages and tables.
2. ``sizes`` measures its values, from which its deadline follows.
3. ``guarded_calls`` holds back the keys of nodes that have failed, by the record of their health.
   ``probing`` keeps that record, and finds out when those nodes are back.
4. The client makes the call, and ``outcomes`` turns its errors into a value for each key.
5. After a lookup, ``pace`` decides whether the hits load faster than the engine computes them.

The others keep the records, and never change what a call returns:

    hits     counts each block of a request once, as a hit or as a miss
    usage    reports an engine's counts to a node, for the cluster's metrics
    savings  estimates the time that loads have spared the engine
    misses   answers ``why_miss``
    history  the notes on recent keys, and the reason for a miss that follows from them
"""

from p2pkv.adapters.cache.cache import Cache
from p2pkv.adapters.cache.history import Reason, WhyMiss
from p2pkv.adapters.cache.outcomes import NotAsked
from p2pkv.adapters.cache.sizes import size_of
from p2pkv.config import CacheConfig

__all__ = ["Cache", "CacheConfig", "NotAsked", "Reason", "WhyMiss", "size_of"]
