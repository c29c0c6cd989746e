"""Finds out whether a cluster is healthy, and if not, why. The rules are in ``findings``.

Each node's ``monitor`` keeps an ``event_log`` and answers with ``reports``. A command, or a node
that serves its HTTP ``site``, gathers the reports by ``polling`` and shows their ``overview``.
"""
