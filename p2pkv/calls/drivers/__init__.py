"""The client's I/O layer, which executes operations over sockets and shared memory.

An *operation* is the logic of one client call, written as a generator that yields requests and does
no I/O (``calls/operations/``). A *driver* sends these requests and waits for the responses. Each
request passes through ``channel.py`` (a set of sessions, one per node in use) to ``peer.py``, which
selects the transport to one node, and then usually to ``data_connection.py``. ``transfers.py``
moves the values. Ordinary calls that need no retry or other special handling take a native fast
path over the same connections (``fast_path.py``).
"""
