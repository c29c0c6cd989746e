"""The inside of a node, which ``p2pkv/node.py`` wires together.

From the bottom: ``replicas`` runs the node's replicas, ``requests`` serves clients and peers,
``background`` has the periodic tasks, ``lifecycle`` starts and stops them all, and ``monitoring``
reports on them. Each may import those before it, and any package below the public client.
"""
