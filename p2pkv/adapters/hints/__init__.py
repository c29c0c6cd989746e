"""Follows the ``kv_hints`` of requests, which ask to keep or to fetch blocks. See docs/hints.md.

    retention  takes an adapter's calls, and pins and unpins values on a thread of its own
    hints      reads the hints, and decides how much of them is granted and for how long

Begin reading at ``Retention``, which the adapters of vLLM and SGLang use.
"""
