"""The parts of ``two_caches.py``, which plays a trace through vLLM's scheduler and real nodes.

``turns`` makes the requests, ``hosts`` starts the processes, ``player`` sends the requests to them,
and ``report`` judges the rows. The other modules but ``scale`` run in an engine's process.
"""
