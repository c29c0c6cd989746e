"""The client of scripts/test-rdma-image, which has only what the image contains.

With the default choice of transports, puts, second copies and gets must all travel by RDMA.
"""

import json
import mmap
import os
import time
from contextlib import suppress
from pathlib import Path

import p2pkv
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.rdma import ucx_library

BLOCK_BYTES, PACKET_BYTES = 256 << 10, 4 << 10
KEYS = [f"block {number}" for number in range(8)]
BATCH_BYTES = len(KEYS) * BLOCK_BYTES
PACKETS = Path("/sys/class/infiniband/rxe0/ports/1/hw_counters/sent_pkts")


def of_nodes(kv, name):
    return int(sum(stats.figures[name] for stats in kv.stats().values()))


def routes_are_up(kv):
    time.sleep(1)  # Asking without a pause would starve the nodes.
    with suppress(p2pkv.P2PKVError):
        kv.batch_put({f"probe {number}": bytes(BLOCK_BYTES) for number in range(8)})
        return kv.rdma_metrics()["rdma_routes_up"] == of_nodes(kv, "backups_pulling_by_rdma") == 2
    return False


def counters(kv):
    of_copies = ("replicated_by_rdma_bytes_total", "replicated_by_tcp_bytes_total")
    found = {name: of_nodes(kv, name) for name in of_copies}
    return found | kv.rdma_metrics() | {"packets": int(PACKETS.read_text())}


def main():
    facts = ucx_library.doctor(ucx_library.options_for("auto"))
    assert facts.rdma, facts
    buffer = memoryview(mmap.mmap(-1, BATCH_BYTES, flags=mmap.MAP_PRIVATE))
    blocks = [buffer[start : start + BLOCK_BYTES] for start in range(0, BATCH_BYTES, BLOCK_BYTES)]
    batch = os.urandom(BATCH_BYTES)
    with p2pkv.Client(timeout=60) as kv:
        wait_for(lambda: routes_are_up(kv), "client and nodes reach both nodes by RDMA", 180)
        kv.register_buffer(buffer)
        before = counters(kv)
        buffer[:] = batch
        kv.batch_put_from(KEYS, blocks)
        buffer[:] = bytes(BATCH_BYTES)
        kv.batch_get_into(KEYS, blocks)
        counted = {name: now - before[name] for name, now in counters(kv).items()}
    print(json.dumps({"ucx": facts.version, "user": os.getuid()} | counted))
    assert bytes(buffer) == batch
    assert counted["rdma_direct_bytes_total"] == 2 * BATCH_BYTES
    assert counted["replicated_by_rdma_bytes_total"] >= BATCH_BYTES
    assert counted["rdma_copied_bytes_total"] == counted["replicated_by_tcp_bytes_total"] == 0
    assert counted["packets"] >= 3 * BATCH_BYTES // PACKET_BYTES


if __name__ == "__main__":
    main()
