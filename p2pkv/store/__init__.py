"""The objects of one node: memory, index, eviction. No network."""
