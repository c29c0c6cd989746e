"""Decides which buckets move where: by capacity, by room and by load.

Begin with ``planner.py``, which ``elected_planner.py`` runs on one node. The modules may import all
other parts of the cluster.
"""
