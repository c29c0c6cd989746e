"""Whether a cluster is well, and if not, why. ``findings`` has the rules.

Each node's ``monitor`` keeps a ``event_log`` and answers with ``reports``. A command, or a node for
its ``site``, gathers these by ``polling`` and shows their ``overview``.
"""
