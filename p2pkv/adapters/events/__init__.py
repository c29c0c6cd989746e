"""Finds out which blocks of the store an engine must report to routers."""
