"""An engine's view of the cluster's nodes: which are local, healthy, or have room.

``adapters.cache`` and ``adapters.placement`` both use this package. Each ``Cache`` has one
``NodeSurvey``, ``CircuitBreakers`` and ``ThisHost``, which all ``Placer`` objects of that cache
share.

    survey           polls the nodes on a background thread, and updates the other modules
    circuit_breaker  which nodes are healthy, read-only or unavailable
    hosts            which nodes are local, that is, on the engine's host
    neighbours       which remote nodes are polled
    node_choice      which node new blocks are saved on, by memory use and load
"""
