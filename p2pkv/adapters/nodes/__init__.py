"""What an engine knows of the cluster's nodes. Both ``cache`` and ``placement`` rely on it.

Each ``Cache`` has one of each class, which all placers of its process share.

    survey       asks the nodes for their reports, on a thread of its own, and tells the others
    health       which nodes are healthy, read-only or away
    hosts        which nodes are on the engine's host
    neighbours   which nodes of other hosts the survey follows
    node_choice  on which node a run of blocks is saved, by how full and how busy each one is
"""
