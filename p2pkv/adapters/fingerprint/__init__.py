"""Decides which engines may share blocks, by their weights and their settings."""
