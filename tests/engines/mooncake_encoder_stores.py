"""Puts and looks up a value through an engine's own Mooncake store for encoder outputs."""

import json
import os
import subprocess
import sys

from clusters import Cluster

from p2pkv.commands.mooncake import SHIM

SETTINGS = {
    "mode": "standalone-store",
    "global_segment_size": 0,
    "local_hostname": "localhost",
    "protocol": "tcp",
    "metadata_server": "P2PHANDSHAKE",
    "master_server_address": "unused:1",
}
USE = """
from p2pkv.adapters.mooncake import MooncakeDistributedStore
other = MooncakeDistributedStore()
other.setup("localhost", "P2PHANDSHAKE", 0, 1 << 20, "tcp", "", "unused:1")
saved, refused = other.put("old", b"1"), store.put("new", b"2") < 0
print(saved, store.is_exist("old"), refused, other.is_exist("new"))
"""


def assert_it_shares_nothing(etcd, folder, making, environ=os.environ):
    """``making`` is the code that sets ``store``."""
    (file := folder / "mooncake.json").write_text(json.dumps(SETTINGS))
    with Cluster(1, etcd=etcd) as cluster:
        variables = dict(environ) | {
            "PYTHONPATH": f"{SHIM}:{environ.get('PYTHONPATH', '')}",
            "MOONCAKE_CONFIG_PATH": str(file),
            "SGLANG_HICACHE_MOONCAKE_CONFIG_PATH": str(file),
            "P2PKV_CLUSTER": cluster.name,
            "P2PKV_ETCD__ENDPOINTS": ",".join(cluster.etcd.endpoints),
            "P2PKV_LOOKUP_TIMEOUT_S": "30",
            "P2PKV_TRANSFER_TIMEOUT_S": "30",
        }
        command = [sys.executable, "-c", making + USE]
        output = subprocess.check_output(command, env=variables, text=True, timeout=600)
    assert "0 0 True 0" in output.splitlines()
