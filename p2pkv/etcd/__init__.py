"""A client for etcd's API. It knows nothing of what p2pkv keeps there."""
