"""A node's background tasks: hot-key replication, load reports, scrubbing and key rotation."""
