"""Saves blocks on the host that computed them, and finds them there. See docs/design.md.

A key's tag decides its bucket, so a writer chooses a node by choosing a tag. The number that it
puts into the tag for that is the *home* of the blocks. ``adapters.nodes`` chooses the node.

    placer         finds a chain's blocks and gives homes to new ones, by the rules of the others
    chains         the blocks of a sequence, and what is known of their homes
    directory      the entries by which other hosts find blocks
    entry_writer   writes those entries in the background
    finding        the round trips of one lookup
    search_plan    where a lookup asks
    recent         the runs that need no lookup for now
    homes          which home puts a run on a chosen node
    moves          whether conversations stay on one engine
    offers         offers saved prompts to disks that cannot take every block
    touches        tells the nodes how blocks age, and hears whether their memory is tight
    relay          brings a remote hit to a host once for all its ranks
    relay_buffers  the memory through which the relay copies

A save writes one entry for each run. A lookup reads entries on three nodes for each host on which
its hit goes on. It reads them along the whole prompt only if the hit lies on many hosts, or for
sliding windows and recurrent states: always under SGLang, and under vLLM if none lies near the
hit's end. Since lookups are bounded, they can miss these blocks:

* Those that other hosts have behind an evicted part of a prompt. The engine saves them again.
* A copy on a third host, while an entry names a place that has lost the block.
* On other hosts, the last blocks of a prompt that was saved while some node was away.
* For up to 30 s, a long or shared prefix that the store has lost and its engine still has.

While an engine's own node is away, few of that node's conversations are saved again elsewhere,
since all of them would push out the blocks of other hosts.
"""
