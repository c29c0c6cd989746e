"""The cache layer of all adapters. Store errors and timeouts become cache misses.

Start with the class ``Cache``, in ``cache.py``. A call passes through these modules:

1. ``job_pool`` runs background calls in a thread pool, and ``load_pool`` has the pools for loads.
   ``backlog`` bounds the queue and drops expired jobs. ``bounds`` has the size limits of lookup
   messages and of the adapters' tracking tables.
2. ``sizes`` computes the size of the values, from which a transfer's timeout is derived.
3. ``guarded_calls`` skips the keys of nodes whose circuit breaker is open. ``probing`` maintains
   the breakers, and probes failed nodes until they recover.
4. The client runs the call, and ``outcomes`` converts its errors into per-key results.
5. After a lookup, ``cost_model`` decides whether loading the hits is faster than computing them.
   For hits on disk, ``disk_prefetcher`` lets the nodes decide.

The other modules collect statistics, and never change the result of a lookup, load or save:

    hit_counts   counts each block of a request once, as a hit or as a miss
    prompts      counts each request's prompt tokens by their source
    usage        reports an engine and its counters to a node, for the cluster's metrics
    savings      estimates the prefill time that loads have saved
    misses       implements ``why_miss``
    key_history  records recent operations on keys, and derives the reason for a miss
"""

from p2pkv.adapters.cache.cache import Cache
from p2pkv.adapters.cache.key_history import Reason, WhyMiss
from p2pkv.adapters.cache.outcomes import NotAsked
from p2pkv.adapters.cache.sizes import size_of
from p2pkv.config import CacheConfig

__all__ = ["Cache", "CacheConfig", "NotAsked", "Reason", "WhyMiss", "size_of"]
