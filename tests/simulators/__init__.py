"""Runs the package's decisions in virtual time, and its disk tier on a drive in memory.

Start a simulator from ``tests/``, as in ``python -m simulators.replication``.
"""

from pathlib import Path

TESTS = Path(__file__).parents[1]
