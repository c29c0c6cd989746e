"""The released import path of ``node_thread``."""

from p2pkv.node_thread import NodeThread, new_event_loop

__all__ = ["NodeThread", "new_event_loop"]
