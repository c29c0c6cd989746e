"""Simulates load balancing, by running the production code under a modelled load.

That code is the planner, the load meters, the balancer and the rules of hot-key replication.
benchmarks/simulations.md describes the model and has the results.
"""
