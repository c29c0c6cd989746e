"""The inside of a client, below the public methods of ``p2pkv/client.py``.

``operations`` has the logic of each call, ``drivers`` runs it over sockets and shared memory, and
``tensors`` adds tensors and GPUs. Each may import those before it. Nodes use the drivers too, to
talk to each other. Nothing here imports the server, or uses the cluster except to find a node.
"""
