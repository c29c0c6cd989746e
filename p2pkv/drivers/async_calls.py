"""The name by which replicas know a call."""

from p2pkv.drivers.calls import Call as Posted

__all__ = ["Posted"]
