"""Tracks which nodes are alive, and which may go on serving when etcd is silent."""
