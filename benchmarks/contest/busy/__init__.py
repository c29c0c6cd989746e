"""The round ``busy``: what a store gives and costs an engine that has 200 requests at once.

``workloads`` says what is sent and which runs there are, ``steps`` has the time of a step, and
``report`` makes rows and ratios. These three are pure. ``running`` makes the runs, with the
engines of ``servers`` and the p2pkv node of ``node``. Only ``forks`` imports vLLM.
"""

NAME = "busy"
