"""Finds a client's first node, through seeds or etcd.

This is the only part of the cluster that a client imports. It reads the metadata, and writes none.
"""
