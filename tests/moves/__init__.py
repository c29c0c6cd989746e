"""Tests that moving buckets loses no value while the cluster has room. See README.md."""
