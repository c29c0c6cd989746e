"""Saves blocks on the host that computed them, and finds them there. See docs/design.md.

A key's tag decides its bucket, so a writer chooses a node by choosing a tag. The number that it
puts into the tag for that is the *home* of the blocks.

    placer       finds a chain's blocks and gives homes to new ones, by the rules of the others
    chains       the blocks of a sequence, and what is known of their homes
    directory    the entries by which other hosts find blocks
    probes       where a lookup asks
    recent       the runs that need no lookup for now
    survey       asks the nodes for their reports
    node_choice  on which node a run is saved
    homes        which home puts it there
    hosts        which nodes are on the engine's host
    relay        brings a remote hit to a host once for all its ranks, through ``relay_buffers``
"""
