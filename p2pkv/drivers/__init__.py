"""Carry out a client's operations.

A request goes from a driver, which only waits, through ``channel`` to its ``peer``, which chooses
the path, and on to the ``data_connection``, where ``transfers`` move the values. Calls that need
no decision are made by native code on the same connections (``direct``).
"""
