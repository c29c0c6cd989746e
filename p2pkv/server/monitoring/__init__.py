"""Monitors a cluster's health and diagnoses problems.

Each node runs a monitor (``monitor.py``), which logs cluster events (``event_log.py``) and responds
to queries with a report on the node (``reports.py``). A command, or a node that serves the status
page (``site.py``), polls all nodes for their reports (``polling.py``) and summarizes them
(``overview.py``). The rules that diagnose problems are in ``findings.py``.
"""
