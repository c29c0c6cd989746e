"""A real ``vllm serve`` with data parallelism, whose replicas load each other's blocks."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import vllm_mixture
import vllm_models
from clusters import Cluster
from test_vllm import free_ports
from vllm_forks import BLOCK, WHOLE, Engine, connector, prompt, stored_blocks
from vllm_servers import CPU_FLAGS, cached_tokens, environment_for_vllm, serving

from p2pkv.testing.waiting import wait_for

MODELS = {
    "independent replicas": ("Llama", {}),
    "replicas that share experts and step together": ("Mixtral", {"num_local_experts": 4}),
}
PROMPTS = 8


def complete(server, seed, replica):
    body = {"prompt": prompt(seed)["prompt_token_ids"], "temperature": 0, "max_tokens": 8}
    body |= {"ignore_eos": True, "return_token_ids": True}
    response = server.post("/v1/completions", body, {"X-data-parallel-rank": str(replica)})
    return response["choices"][0]["token_ids"], cached_tokens(response)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("kind", "fields"), MODELS.values(), ids=MODELS)
def test_each_replica_loads_what_the_other_has_saved(etcd, tmp_path, kind, fields):
    if vllm_mixture.is_installed() and not Path("/sys/devices/system/node/node1").exists():
        pytest.skip("the newest vLLM wants a NUMA node for each replica on a CPU")
    model, seeds = vllm_models.tiny(tmp_path / "model", kind, **fields), range(PROMPTS)
    with Engine(model) as plain:
        right = [plain.ask(prompt(seed)).tokens for seed in seeds]
    (port,) = free_ports(1)
    command = [Path(sys.executable).parent / "vllm", "serve", model, *CPU_FLAGS]
    command += ["--host=127.0.0.1", f"--port={port}", "--enable-prompt-tokens-details"]
    command += ["--data-parallel-size=2", "--api-server-count=1", "--skip-tokenizer-init"]
    command.append("--worker-cls=vllm_experts.WorkerThatSharesExperts")
    variables = environment_for_vllm(tmp_path) | {"TORCH_COMPILE_DISABLE": "1"}
    variables["PYTHONPATH"] += f":{Path(__file__).parent}"
    with Cluster(1, etcd=etcd) as cluster, ThreadPoolExecutor(PROMPTS) as pool:
        command.append(f"--kv-transfer-config={json.dumps(connector(cluster))}")
        with serving(command, port, tmp_path / "vllm.log", variables) as server:
            server.wait_started()
            server.wait_for_fingerprints(2)
            computed = pool.map(lambda seed: complete(server, seed, seed % 2), seeds)
            assert list(computed) == [(tokens, 0) for tokens in right]
            blocks = PROMPTS * WHOLE // BLOCK
            saved = "vllm:p2pkv_saved_blocks_total"
            wait_for(lambda: server.metric(saved) >= blocks, "the blocks are not saved", 300)
            assert len(stored_blocks(cluster)) == blocks
            assert complete(server, 0, 1) == (right[0], WHOLE), "while the other replica is idle"
            loaded = pool.map(lambda seed: complete(server, seed, 1 - seed % 2), seeds[1:])
            assert list(loaded) == [(tokens, WHOLE) for tokens in right[1:]]
            loads = "vllm:p2pkv_loaded_blocks_total"
            wait_for(lambda: server.metric(loads) == blocks, "the hits were not loads", 300)
