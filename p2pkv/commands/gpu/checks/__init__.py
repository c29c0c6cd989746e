"""The checks of ``p2pkv doctor --gpu``, which runs most of them in one process per GPU.

``rank`` is the context passed to each check, and ``frameworks`` creates its tensors. ``copies``
times the driver's copies, and ``transfers`` compares the client's calls with them. ``registering``
measures what registering a node's memory costs an engine. ``tokens`` checks a hit in a real vLLM.
"""
