"""What a running node does without being asked: hot copies, load reports, scrubbing and keys."""
