"""The round ``busy``: a store's benefit and overhead for engines that always have work.

``workloads`` defines the requests and runs, ``turns`` plans conversations, ``steps`` defines the
step time, ``cpu_bound`` judges what ``cores`` has measured, and ``report`` computes rows and
ratios. All but ``cores`` are pure. ``running`` executes the runs, with the engines of ``servers``,
the p2pkv nodes of ``node`` and the stores of ``rivals``. For conversations it puts them on
``hosts`` behind a ``router``, or makes them the ranks of one server, and ``chat`` sends the turns.
Only ``forks`` and the simulated ``gpu`` import vLLM, and ``forking`` is the loop of ``forks``.
"""

NAME = "busy"
