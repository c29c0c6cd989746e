"""All replicas of one node at work: writes, snapshots, anti-entropy."""
