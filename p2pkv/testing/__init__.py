"""Helpers for tests of p2pkv and of programs that use it.

They start real processes, and may import everything but the adapters. The simulators are in
``tests/simulators/``.
"""
