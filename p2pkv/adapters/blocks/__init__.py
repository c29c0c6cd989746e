"""Finds the blocks of a request in the store, for vLLM's connector and SGLang's linker.

    layer_groups    the blocks that a hit needs of each kind of layer
    sequence_keys   the keys of those blocks
    request_blocks  where one request's blocks are stored, and where new ones go
    lookups         runs the lookups, whose queries and results are in ``hits``
    disk_hits       decides which blocks on disk are part of a hit
    written_blocks  tells whether a write-back has outdated a lookup
    recalling       makes a request wait for blocks that only another engine has
    hinted          selects the blocks to which a request's hints apply
    plans           the loads and saves that ``adapters.worker`` executes
    tally           the counters of all this

Not public API.
"""
