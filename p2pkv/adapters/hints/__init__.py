"""Follows the ``kv_hints`` of requests, by which a router asks to keep their blocks."""
