"""Saves blocks on the host that computed them, and finds them there. See docs/design.md.

A key's tag decides its bucket, so a writer chooses a node by choosing a tag. The number that it
puts into the tag for that is the *home* of the blocks. The store knows nothing else of it.
"""
