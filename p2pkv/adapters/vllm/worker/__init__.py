"""The connector in each of vLLM's workers, which moves blocks between its cache and the store.

docs/gpu.md draws the paths by which a block reaches a GPU: mirrored and staged. On a CPU it goes
directly into the cache.

At the engine's start:

1. ``reserve`` sets memory of the GPU aside for our buffers, before vLLM sizes its cache.
   ``buffer_plan`` divides it, once the size of a block is known.
2. ``memory`` finds what this rank holds of each layer, and ``shards`` cuts that by KV head. Each
   shard of a block is one value in the store.
3. ``registered_pages`` registers the GPU's memory with the client, and the memory of this host's
   nodes with CUDA.

``worker`` takes the plan of each step. For each load in it:

1. ``loads`` queues it in ``start``, and another thread runs ``_load``. Begin reading there.
   Ranks with the same bytes first bring a remote hit to their host, in ``relayed_loads``.
2. On a GPU, ``whole_loads`` queues all blocks that lie in this host's registered memory. On a CPU,
   ``local_copies`` copies all that lie on this host.
3. The others are divided into ``batches``, of which ``fetching`` keeps several under way.
   ``registered_pages`` chooses the path of each.
4. The client gets the values: straight into a CPU's cache (direct), into a buffer on the GPU
   (mirrored), or into a pinned buffer on the host (staged).
5. ``pages`` uploads a staged buffer, and scatters a buffer's blocks into the cache with a kernel.
6. ``loads`` reports the blocks that did not arrive, and vLLM computes those.

A save begins in ``saves``, passes the ``finite_check``, and takes the same paths backwards.
The client's own copies to and from a GPU know nothing of vLLM, and are in ``p2pkv.tensors``.
"""
