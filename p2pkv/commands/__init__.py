"""Implements the subcommands of ``p2pkv``.

Only ``p2pkv.cli`` imports this package, and the processes that ``doctor --gpu`` starts.
"""
