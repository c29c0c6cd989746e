"""Wire messages between processes, and the memory layout of values.

Both clients and nodes import this package, which imports only the settings and the native library.
"""
