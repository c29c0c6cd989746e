"""A client for etcd's API, independent of p2pkv's metadata schema."""
