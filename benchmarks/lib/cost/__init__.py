"""The parts of ``request_cost.py``, which counts what a request costs vLLM's process.

``arms`` and ``workloads`` define the runs, and ``report`` computes their rows. ``running`` starts
each run's ``nodes``, and its engine as a fork of ``forks``.

The other modules run in that fork, which may import the p2pkv of another release. ``playing`` sends
the turns to the ``engine``, which uses ``llm`` and ``memory``. The counts come from ``meter``,
``connectors``, ``operations``, ``blocks`` and ``node_counts``.
"""
