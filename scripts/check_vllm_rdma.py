"""Checks that a real vLLM on the CPU saves and loads its blocks by RDMA, without a copy.

    python=.venv-engines/vllm/bin/python                # from: scripts/test-engines --install vllm
    $python tests/engines/tiny_model.py /tmp/model
    scripts/softroce --memory 8192 --cpu max --timeout 7200 -- \\
        $python scripts/check_vllm_rdma.py /tmp/model

It needs root and etcd, since it starts a node with a /dev/shm of its own, which counts as another
host. The last line is JSON. It reports the counters of the client, the RDMA NICs and the loopback
device during a save and during a load. The exit code is 1 if a check fails.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests" / "engines"))

import tiny_model
import vllm_engine
import vllm_process

from p2pkv.testing.cluster import Cluster, wait_for
from p2pkv.testing.vllm_cpu import stand_in_for_cuda_events
from p2pkv.transport.rdma import ucx_library
from p2pkv.transport.rdma.routes import rdma_of

BLOCKS = 8
PROMPT_TOKENS = BLOCKS * vllm_engine.BLOCK_TOKENS + 1
TOKEN_BYTES = (
    tiny_model.LAYERS * tiny_model.KV_HEADS * 2 * (tiny_model.HIDDEN // tiny_model.HEADS) * 4
)
"""Keys and values of all layers, in float32."""
BLOCKS_BYTES = BLOCKS * vllm_engine.BLOCK_TOKENS * TOKEN_BYTES
PACKET_BYTES_MAX = 4096
PATIENCE_S = 600.0
COUNTER_LAG_S = 0.02
"""The kernel serves a NIC's counters from a cache that is up to 10 ms old."""
OWN_SHM = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs tmpfs /dev/shm && exec "$@"', "sh")
CACHE = {"lookup_timeout_s": 60, "transfer_timeout_s": 60, "compute_bytes_per_s": 0}


def counters() -> dict[str, int]:
    time.sleep(COUNTER_LAG_S)
    packets = Path("/sys/class/infiniband").glob("*/ports/*/hw_counters/sent_pkts")
    return rdma_of(ucx_library.options_for("auto", ())).metrics() | {
        "adapter_packets": sum(int(file.read_text()) for file in packets),
        "loopback_bytes": int(Path("/sys/class/net/lo/statistics/tx_bytes").read_text()),
    }


def generate(llm: Any, first_token: int) -> dict[str, Any]:
    """Answers a prompt without the engine's own cache, and returns what was counted meanwhile."""
    before = counters()
    prompt = {"prompt_token_ids": list(range(first_token, first_token + PROMPT_TOKENS))}
    answer = vllm_engine.generate(llm, {"prompts": [prompt], "tokens": 4})
    assert llm.reset_prefix_cache()  # This also waits for the saves.
    counted = {name: now - before[name] for name, now in counters().items()}
    counted = {name: count for name, count in counted.items() if not name.startswith("routes")}
    result = counted | {"cached_tokens": answer["cached"][0], "tokens": answer["tokens"][0]}
    print(json.dumps(result), flush=True)
    return result


def failures(saved: dict[str, Any], loaded: dict[str, Any]) -> list[str]:
    checks = {
        "the first answer was computed": saved["cached_tokens"] == 0,
        "the second answer was loaded": loaded["cached_tokens"] == PROMPT_TOKENS - 1,
        "both answers are equal": saved["tokens"] == loaded["tokens"],
    }
    for name, counted in (("save", saved), ("load", loaded)):
        checks |= {
            f"the {name} went directly": counted["direct_bytes"] >= BLOCKS_BYTES,
            f"the {name} copied nothing": counted["copied_bytes"] == counted["fallbacks"] == 0,
            f"a NIC carried the {name}": (
                counted["adapter_packets"] * PACKET_BYTES_MAX >= BLOCKS_BYTES
            ),
            f"no socket carried the {name}": counted["loopback_bytes"] < BLOCKS_BYTES,
        }
    return [name for name, holds in checks.items() if not holds]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("model", help="the folder that tests/engines/tiny_model.py created")
    model = parser.parse_args().model
    os.environ |= vllm_process.ENVIRONMENT | {"VLLM_ENABLE_V1_MULTIPROCESSING": "0"}
    # Under emulation, torch's C++ compiler and Python's garbage collector would take many minutes.
    os.environ["TORCH_COMPILE_DISABLE"] = "1"
    gc.disable()
    stand_in_for_cuda_events()
    from vllm.model_executor.models import registry

    # vLLM would import itself once more in another Python, only to look at the model's class.
    registry._run_in_subprocess = lambda look: look()
    with Cluster(0, fence_after_s=300.0, reset_after_s=600.0) as cluster:
        etcd = {"endpoints": cluster.etcd.endpoints, "session_ttl_s": 60, "attempt_timeout_s": 30}
        cluster.add_node(prefix=OWN_SHM, wait=False, host="other", etcd=etcd, ucx="on")
        cluster.wait_settled(timeout_s=PATIENCE_S)
        options = {"etcd_endpoints": cluster.etcd.endpoints, "cluster": cluster.name}
        options |= {"connect_timeout_s": PATIENCE_S, "cache": CACHE}
        transfer = {"kv_connector_extra_config": options}
        llm = vllm_engine.engine({"model": model, "transfer": transfer})
        try:
            generate(llm, 2)  # The first save connects, and the route is probed beside it.
            wait_for(lambda: counters()["routes_up"], "RDMA does not come up", PATIENCE_S)
            saved, loaded = generate(llm, 3), generate(llm, 3)
        finally:
            llm.llm_engine.engine_core.shutdown()
    failed = failures(saved, loaded)
    summary = {"failed": failed, "blocks_bytes": BLOCKS_BYTES, "save": saved, "load": loaded}
    print(json.dumps(summary))
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
