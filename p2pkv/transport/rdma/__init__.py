"""RDMA through UCX."""
