"""A block's copies in memory and on disk have different bytes, as they may on a GPU."""

import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count, takewhile

import pytest
from cold_values import MIB, assert_no_corruption, leave_on_disk, nodes_with_disks, save_block
from support import figure

from p2pkv.transport.rdma.ucx_library import doctor

SIZE = MIB // 4
NEEDS_UCX = pytest.mark.skipif(not doctor({"TLS": "tcp"}).usable, reason="no UCX here")


@pytest.mark.parametrize("path", ["auto", "tcp", pytest.param("ucx", marks=NEEDS_UCX)])
def test_readers_get_one_whole_computation_while_saves_race_loads(
    etcd, tmp_path, monkeypatch, path
):
    monkeypatch.setenv("UCX_TLS", "tcp")
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    keys, over = [f"kv:{n}" for n in range(64)], threading.Event()

    def save():
        with cluster.client(path=path, checksums="always") as writer:
            for n in takewhile(lambda _: not over.is_set(), count()):
                save_block(writer, keys[n % len(keys)], bytes([1 + n % 255]) * SIZE)

    with (
        nodes_with_disks(etcd, tmp_path, 1, ucx="on" if path == "ucx" else "off") as cluster,
        cluster.client(path=path) as plain,
        cluster.client(path=path, checksums="always") as checking,
        ThreadPoolExecutor(1) as thread,
    ):
        for key in keys:
            save_block(checking, key, bytes(SIZE))
        leave_on_disk(cluster)
        written, saves, seen = figure(plain, "disk_written_total"), thread.submit(save), set()

        def read():
            for reader in plain, checking:
                for key in reversed(keys):
                    value = bytearray(SIZE)
                    assert reader.get_into(key, value) == SIZE
                    assert value.count(value[0]) == SIZE
                    seen.add(value[0])
            return 0 in seen and len(seen) > 100

        try:
            cluster.wait(read, "both kinds of copy were read")
        finally:
            over.set()
        saves.result()
        assert figure(plain, "disk_written_total") == written
        assert_no_corruption(cluster, plain)
