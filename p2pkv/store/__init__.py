"""Stores one node's objects: its memory, index and eviction. Nothing here uses the network.

It includes the ``disk`` tier, and may import the protocol and the native library.
"""
