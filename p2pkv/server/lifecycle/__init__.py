"""Node startup, graceful shutdown and warm restart. Begin with ``life.py``."""
