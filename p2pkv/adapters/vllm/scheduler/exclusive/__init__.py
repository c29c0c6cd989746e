"""Exclusive caching in vLLM, and the inclusive caching that it extends.

``caching.py`` follows a request. An engine that can never cache exclusively needs only
``inclusive.py``. ``p2pkv.adapters.exclusive`` chooses between the two modes.

A finished request's blocks become ``candidates.py``. ``margin.py`` says how many are due for a
write-back, ``selection.py`` selects them, and ``write_backs.py`` starts it. ``recall_holder.py``
starts those that other engines ask for, and ``swaps.py`` those that are part of a load.
"""
