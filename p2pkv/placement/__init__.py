"""Decides which node has which bucket, and keeps the records in etcd that say so."""
