"""Detects broken links between nodes, and keeps a bucket's copies off them.

The modules read the metadata, and the planner uses their results.
"""
