"""The round ``busy``: what a store gives and costs engines that always have requests to serve.

``workloads`` says what is sent and which runs there are, ``turns`` plans conversations, ``steps``
has the time of a step, and ``report`` makes rows and ratios. These four are pure. ``running`` makes
the runs, with the engines of ``servers``, the p2pkv nodes of ``node`` and the stores of ``rivals``.
For conversations it puts them on ``hosts`` behind a ``router``, to which ``chat`` talks. Only
``forks`` imports vLLM, and ``forking`` is its loop.
"""

NAME = "busy"
