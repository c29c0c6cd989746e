"""The disk below a node's memory."""
