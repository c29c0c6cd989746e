"""The round ``sglang``: a store's benefit and overhead for SGLang servers with a constant backlog.

``workloads``, ``lasting`` and ``models`` define the requests and the runs, and ``targets`` what
p2pkv should reach. ``manual`` reads p2pkv's options from the manual. ``running`` executes the runs,
with the stores of ``arms`` and the ``faults``. ``forks`` starts SGLang's server and the
``clients``, and ``gpu`` and ``marks`` simulate the server's GPU. Only these four import SGLang. The
rows and their tables are those of the round ``busy``.
"""

NAME = "sglang"
