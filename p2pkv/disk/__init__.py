"""Implements the disk tier below a node's memory."""
