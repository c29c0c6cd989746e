"""Stores one node's objects: its memory, index and eviction. Nothing here uses the network."""
