"""Transports: individual connections and shared-memory mappings between two peers.

They may import the protocol and the native library, but know nothing of buckets or stores.
"""
