"""The bounds that several parts of an adapter share. Pure."""

LOOKUP_KEYS_MAX = 4096
"""This many keys share one message and one ``lookup_timeout_s``.

All keys of a long prompt on several ranks take healthy nodes longer than that.
"""
REMEMBERED_MAX = 1 << 14
"""A table of recent runs, answers or engines forgets its oldest row beyond so many."""
