"""``p2pkv doctor --gpu`` checks and benchmarks this host's GPUs, and writes a report file.

``plan`` lists the checks, whose code is in ``checks``. ``run`` starts a node and runs them.
``processes`` runs one check on all GPUs concurrently, and isolates crashes and hangs.
``facts`` describes the host, and ``rows`` evaluates the measurements.

The checks run only in subprocesses, so the command can still write the report if the NVIDIA driver
crashes or hangs during a check.
"""
