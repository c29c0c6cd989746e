"""What happens when a node starts, stops and comes back. Begin with ``life.py``."""
