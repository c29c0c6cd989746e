"""Keeps ``p2pkv.hosted``, the former name of ``node_thread``, importable."""

from p2pkv.node_thread import NodeThread, new_event_loop

__all__ = ["NodeThread", "new_event_loop"]
