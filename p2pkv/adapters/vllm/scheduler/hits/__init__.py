"""Finds what a waiting request can load from the store, and plans that load.

``hits.py`` follows a request. ``waiting.py`` decides when it is looked up, ``matching.py`` how much
it loads, and ``loads.py`` whether it first waits for another request's load. ``accounting.py``
reports the result.
"""
