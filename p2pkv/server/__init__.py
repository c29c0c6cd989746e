"""What a node listens on, and what it does with a request."""
