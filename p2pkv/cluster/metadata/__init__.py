"""The cluster's records in etcd, each node's copy of them, and their recovery after etcd lost data.

Begin with ``records.py`` for the schema, and ``authority.py`` for the access to it. Nothing here
decides where a bucket goes, so nothing imports the planner.
"""
