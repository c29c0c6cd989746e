"""Locality-aware placement: saves blocks on the host that computed them. See docs/placement.md.

The keys of a *run* of consecutive blocks share a hash tag, which determines their bucket and
thereby their node. A writer steers a run to a node by putting a suitable number, the *home*, into
the tag. ``adapters.nodes`` chooses that node. Other hosts do not know which node was chosen, so the
writer records the home in a small value, a *directory entry*.

    placer            the entry point: finds a chain's blocks, and assigns homes to new blocks
    chains            the blocks of a sequence (a chain), and their known homes
    directory         the directory entries through which other hosts find blocks
    entry_writer      writes directory entries in the background
    lookup            runs the round trips of one lookup
    search_plan       plans the queries of a lookup
    local_index       looks blocks up in the local nodes' shared indexes
    remote_search     decides whether a lookup needs more than those indexes
    recent            caches recent lookup results
    home_choice       decides where a chain's new blocks are saved
    homes             computes the home that maps a run to a chosen node
    admission_sender  asks nodes whose disks cannot keep up to write a saved prompt to disk
    toucher           sends recency updates to the nodes, and tracks the local nodes' memory state
    relay             fetches a remote hit once per host instead of once per rank
    relay_buffers     the relay's buffer pool

A save writes about one directory entry per run. A lookup reads entries where its hit ends, and
wherever the hit starts or continues on a remote node. Each of these reads normally contacts at most
three nodes per chain.

A lookup reads entries along the whole prompt if the hit spans many hosts. It may also do so for
blocks that are not stored consecutively, such as a hybrid model's sliding windows and recurrent
states. SGLang always searches the whole prompt for such blocks. vLLM normally starts at the end of
the full-attention hit, and searches backwards only until it has a usable hit.

Because a lookup's work is bounded, it can overlook:

* A prompt's last 512 tokens on another host or on a disk, while recent searches for such tails have
  found nothing (see ``remote_search.py``).
* Remote blocks that follow an evicted part of a prompt. The engine saves them again.
* A remote block to which no entry points: its entries are gone, or point to another host's copy.
  A window or state is still found if it is on the node of the last full-attention block.
* The last blocks of a prompt that another host saved while some node was unavailable.
* For up to 30 s, the store's loss of a long or shared prefix that is still in the engine's own
  cache (see ``recent.py``).

While an engine's local node is unavailable, only a few of the conversations stored on that node are
saved again elsewhere, since saving all of them would evict other hosts' blocks.
"""
