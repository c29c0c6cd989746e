"""Failure detection, leases and fencing: which nodes are alive, and which may keep serving."""
