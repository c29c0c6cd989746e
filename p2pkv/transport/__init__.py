"""One connection, or one piece of shared memory, to one peer."""
