"""Implements the subcommands of ``p2pkv``.

Only ``p2pkv.cli`` imports this package.

It may import everything but the adapters and the test clusters.
"""
