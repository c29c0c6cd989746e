"""The logic of client calls: validation, routing and retries, as sans-I/O generators.

Each such generator is an *operation*. It yields requests, and ``calls/drivers/`` sends them and
passes back the responses. ``protocol/requests.py`` defines this interface.
"""
