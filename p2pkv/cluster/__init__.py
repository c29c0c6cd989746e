"""What the nodes agree on: who is alive, and who holds which bucket.

``membership`` and ``etcd`` know nothing of the records in ``metadata``. Above that, ``discovery``
finds a client's first node, ``links`` watches the network, and ``planning`` moves buckets. These
may import the store and the transports, but nothing of a client or of a node's inside.
"""
