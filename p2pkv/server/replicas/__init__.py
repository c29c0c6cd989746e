"""Runs all replicas of one node: writes, snapshots and anti-entropy."""
