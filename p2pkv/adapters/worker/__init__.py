"""Copies blocks between an engine's KV cache and the store, for vLLM and SGLang. Not public API.

A block takes one of three paths, which docs/gpu.md illustrates. On the *mirrored* path, it moves
from a node's memory straight into a GPU buffer. On the *staged* path, it first passes through a
pinned host buffer. On the *direct* path, which is for CPU engines, it is copied straight into the
KV cache.

At startup:

1. The engine's adapter views each layer group's memory as ``pages``, and ``shards`` says which
   values of a block this rank holds.
2. ``buffer_plan`` divides the memory for staging buffers, once the block size is known.
3. On a GPU, ``warm_up`` launches each kernel once.
4. ``registered_pages`` registers the GPU buffers, or a CPU engine's KV cache, with the client. On a
   GPU, it also registers the local nodes' memory with CUDA.

``worker`` receives the scheduler's list of loads and saves for each step. For each load:

1. ``loads`` queues it in ``Loader.start``, and another thread runs ``_load``. Start reading there.
   Ranks with identical data first copy a remote hit to their host together, in ``relayed_loads``.
2. On a GPU, ``whole_loads`` enqueues copies of the blocks in the local nodes' registered memory. On
   a CPU, ``local_copies`` copies the local blocks. Both are skipped if the blocks must be staged.
3. ``batches`` divides the other blocks into batches, and ``fetching`` keeps several batches in
   flight. ``registered_pages`` chooses each batch's path.
4. The client reads the values into a CPU engine's KV cache (direct), into a GPU buffer (mirrored),
   or into a pinned host buffer (staged).
5. ``pages`` uploads a staged buffer, and scatters a buffer's blocks into the cache with a kernel.
6. ``loads`` reports the blocks that failed to load, which the engine then computes.

``swaps`` runs these steps for one slice of a load at a time, each after a save of its blocks.

A save starts in ``saves``, is checked for NaNs in ``finite_check``, and takes the paths of batches
in reverse. The client's code for copying to and from a GPU is in ``p2pkv.calls.tensors``.
"""
