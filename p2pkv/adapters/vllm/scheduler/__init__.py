"""The connector's side in vLLM's scheduler, which decides which blocks are loaded and saved.

``scheduler.py`` passes vLLM's events to three parts. Each has a record per request that only it
writes, and uses only the parts before it.

    hits        looks a waiting request up, and plans its load
    saves       plans the saves of what a request computes
    exclusive   sets the store's eviction order, and writes blocks back before vLLM evicts them

To follow one request, read the file of each part that its guide names first. ``tracking.py`` has
what all parts know, and ``held_blocks.py`` pins vLLM's blocks during saves.
"""
