"""What a client's calls mean: checks, routing, retries. Generators, without sockets."""
