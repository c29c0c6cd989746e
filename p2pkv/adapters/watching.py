"""The public path of ``Watcher``, whose code is in ``events`` (docs/routers.md)."""

from p2pkv.adapters.events.watching import Watcher

__all__ = ["Watcher"]
