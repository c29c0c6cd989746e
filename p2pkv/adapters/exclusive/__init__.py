"""Exclusive caching: the store keeps the blocks that the GPU does not have. Not public API.

With *inclusive* caching, the GPU and the store both keep the most recent blocks, so a store that is
not much larger than the GPU's cache adds few hits. With *exclusive* caching, the engine marks
stored blocks that its GPU also has as *redundant*, and the store evicts those first. vLLM does not
even save its new blocks. Before the engine evicts a block from the GPU, it saves it (a
*write-back*).

``policy.py`` chooses between the two modes, from the reuse distances that ``reuse_distances.py``
measures. ``reporting.py`` logs and counts that choice. The adapters of vLLM and SGLang report
events to the policy, and perform the write-backs.

A conversation that moves to another engine is *recalled* from the first one's GPU. ``recalls.py``
has the decisions of that protocol, and ``mailbox.py`` carries its messages.
"""
