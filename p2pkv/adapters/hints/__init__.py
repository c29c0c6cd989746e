"""Implements ``kv_hints``, with which a request asks to keep or fetch blocks (docs/routers.md).

    retention  the adapters' interface, which pins and unpins values on a background thread
    hints      parses the hints, and decides how much is retained and for how long

Start with ``Retention``, which the vLLM and SGLang adapters use.

vLLM pins the prompt and any saved output when the request finishes, and ``ttl_s`` starts then. A
later ``cpu.retain`` never shortens a lease. If the engine stops, its pins still expire on time.
Pinned blocks can still be deleted, or expire by the adapter's own ``ttl_s``.

An engine keeps up to 4,096 leases with 262,144 keys, and blocks beyond any limit are marked as
recently used instead. A request may have up to 64 actions and 65,536 hashes.
"""
