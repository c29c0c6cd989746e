"""Clients whose transfers take a known path."""

from p2pkv.testing.waiting import wait_for

DIRECT = {"direct", "asyncio", "embedded"}
"""These values of the fixture ``path`` need no staging buffer."""
PROBES = [f"probe {n}" for n in range(32)]


def await_direct_path(kv, gpu):
    """Waits until copies between this GPU and the node need no staging buffer."""
    address = kv.register_buffer(gpu.zeros(4096))

    def is_direct():
        kv.batch_put(dict.fromkeys(PROBES, b"x"))
        return kv.batch_get(PROBES) and all(kv.reaches_directly(PROBES))

    wait_for(is_direct, "the client reaches the node's memory directly")
    kv.unregister_buffer(address)


def blocks_of(address, layers, blocks, page_bytes):
    """Returns the pages of each block, in a registered cache of this shape."""
    return [
        [(address + (layer * blocks + block) * page_bytes, page_bytes) for layer in range(layers)]
        for block in range(blocks)
    ]
