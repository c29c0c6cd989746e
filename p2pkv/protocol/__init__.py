"""What processes say to each other, and how values lie in memory."""
