"""Which node has which bucket, and the records in etcd that say so."""
