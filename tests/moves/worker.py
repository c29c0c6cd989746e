"""A program that embeds a node, itself or through the Mooncake shim. SIGUSR1 makes it exit."""

import logging
import os
import signal
import sys
import time

import p2pkv.adapters.mooncake.contribution  # noqa: F401 (for the fork server to preload)
from moves.plan import SHIM_SUFFIX
from p2pkv.adapters.mooncake import MooncakeDistributedStore
from p2pkv.config import NodeConfig, load
from p2pkv.node_thread import NodeThread


def main():
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    signal.signal(signal.SIGUSR1, lambda *_: sys.exit())
    config = load(NodeConfig, {})
    if config.node_id.endswith(SHIM_SUFFIX):
        os.environ["P2PKV_NODE_ID"] = config.node_id.removesuffix(SHIM_SUFFIX)
        store = MooncakeDistributedStore()
        fields = {"local_hostname": config.host, "metadata_server": "none"}
        assert store.setup(fields | {"global_segment_size": config.memory_limit_bytes}) == 0
    else:
        NodeThread(config).start()
    print('{"event":"ready"}', flush=True)
    while True:
        time.sleep(0.2)  # The signal may reach another thread, which would not end a longer sleep.


if __name__ == "__main__":
    main()
