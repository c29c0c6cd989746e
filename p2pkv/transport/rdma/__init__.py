"""RDMA through UCX. The public API is ``p2pkv.ucx_transfer``.

A get or a put passes address ranges (*pieces*) to the process's *route* (RDMA connection) to a
node. Native code transfers their bytes, and returns when nothing accesses the caller's memory any
more. The node's CPU locates or allocates the values, but with RDMA hardware it takes no part in the
transfer.

This folder::

    routes           the routes of a process, and the thread that probes them; begin here
    route_health     when a route is probed
    remote_memory    which pieces a get or a put moves, and how a copy is validated
    registrations    the buffers, of the host or a GPU, that the NICs may reach
    worker_rotation  which of a node's UCX workers serves a client
    ucx_library      finding libucp, its options, and what it can do on this host
    cuda_modules     keeps UCX from initializing CUDA before the process uses it
    ucx_memory       a UCX context and its registered regions
    ucx_handles      addresses and regions as they are sent to peers
    ucx_errors       how a transfer fails

``_native/rdma/``, where the files ``ucx*`` are the extension that ``_native/build_ucx.py`` builds::

    rdma.c, pull.c   what the main library calls to move pieces, and to copy between nodes
    ucx_move.c       moves all pieces, a few megabytes at a time
    ucx_mover.c      polls one UCX worker for all moves, and opens and closes routes
    ucx_jobs.c       runs moves on an event loop, for ``UcxEngine``
    ucx_link.c       an endpoint, and the reads and writes that are posted to it
    ucx_engine.c, ucx_memory.c, ucx_context.c, ucx_library.c
                     a UCX worker, regions, a context, and libucp itself

The users of RDMA need sessions, stores or tensors, and so are in their own layers::

    _native/client/remote.c, calls/drivers/rdma_transfers.py      a client's gets and puts
    calls/tensors/direct_copies.py                                gets and puts of GPU memory
    server/requests/one_sided.py, server/requests/quarantine.py   a node's memory, opened to clients
    server/requests/pulls.py, _native/server/pulls.c              copies between nodes
"""
