"""Runs one of the three members of the Helm chart's etcd: ``python -m p2pkv.etcd_member``.

It takes the steps that etcd's manual leaves to an operator: it creates the cluster with its users,
and replaces members that have lost their data. All agreement is etcd's own.
"""
