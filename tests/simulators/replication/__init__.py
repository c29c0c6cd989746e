"""Deterministic simulation of the production replication code, in virtual time with faults.

The replicas, their stores and the planner are production code. The network, the clocks, etcd and
the clients are models, and faults are injected at random. A *schedule* is one run, determined by
its random seed, and a *life* is one process of a node, from boot to exit.

``python -m simulators.replication --seeds 2000`` runs 2,000 schedules. ``README.md`` in this
directory describes the model, the checks, and the deliberate bugs (mutants) that test those checks.
"""
