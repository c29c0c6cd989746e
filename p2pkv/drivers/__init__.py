"""Carry out a client's operations: in the calling thread, or on an event loop."""
