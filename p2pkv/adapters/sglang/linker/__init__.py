"""p2pkv as SGLang's *linker*, which copies pages directly between the GPU's pools and the store.

SGLang runs one scheduler for each rank, and their radix trees must stay equal. So every rank
matches, locks and evicts alike, and only the first one, the *leader*, asks the store where pages
are. It sends its decisions to the others, and each rank copies its own part of a page.

    linker         the class that SGLang loads, and the patches that call the rest
    steps          what happens at the start of each scheduler step; start reading there
    admission      holds a waiting request until its hit is loaded, and its room is free
    saving         locks and saves pages, and writes them back before SGLang evicts them
    conversations  which paths of the tree still need a write-back
    leader         lookups, recalls, the caching mode and the placement of pages
    holding        serves the recalls of other engines
    copies         passes loads and saves to ``adapters.worker``
    memory         views the GPU's pools as that worker's pages
    naming         the fingerprint of all ranks
    tree           the calls to SGLang's radix cache
    ranks          the exchange between the ranks
    records        what is known of a request, and the messages between ranks
    options        the linker's options

Positions in a sequence count pages. The README of the parent folder lists every patch.
"""
