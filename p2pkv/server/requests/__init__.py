"""A node's listening sockets and request handlers."""
