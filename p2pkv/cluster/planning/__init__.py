"""Assigns buckets to nodes, rebalances them, and maintains the cluster metadata in etcd."""
