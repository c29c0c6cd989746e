"""Real ``vllm serve`` processes with a real model, asked over HTTP."""

import json
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from clusters import Cluster
from test_vllm import free_ports
from vllm_forks import connector, stored
from vllm_servers import BLOCK, CPU_FLAGS, cached_tokens, environment_for_vllm, serving
from weight_locks import being_read

from p2pkv.testing.waiting import wait_for

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
RULES = " ".join(f"Shelf {n} of the library holds {17 * n + 3} books." for n in range(1, 21))
MESSAGES = [
    {"role": "system", "content": f"You work in a library. {RULES}"},
    {"role": "user", "content": "How many books does shelf 7 hold?"},
]
CHAT = {"messages": MESSAGES, "temperature": 0, "max_tokens": 16, "return_token_ids": True}


def vllm_serve(model, transfer, port, folder):
    command = [Path(sys.executable).parent / "vllm", "serve", model, *CPU_FLAGS]
    command += ["--host=127.0.0.1", f"--port={port}", "--enable-prompt-tokens-details"]
    if transfer:
        command.append(f"--kv-transfer-config={json.dumps(transfer)}")
    return serving(command, port, folder / f"{port}.log", environment_for_vllm(folder))


def chat(server):
    """Returns the tokens of the answer, and how many of the prompt were not computed."""
    response = server.post("/v1/chat/completions", CHAT)
    return response["choices"][0]["token_ids"], cached_tokens(response)


@pytest.mark.timeout(1800)
def test_a_second_server_loads_the_firsts_blocks_and_both_match_a_plain_servers_output(
    etcd, tmp_path
):
    from huggingface_hub import snapshot_download

    snapshot = snapshot_download(MODEL, allow_patterns=["*.json", "*.safetensors", "merges.txt"])
    copy = shutil.copytree(snapshot, tmp_path / "copy")
    with Cluster(2, etcd=etcd, memory_limit_bytes=128 << 20) as cluster, ExitStack() as stack:
        end_reading = stack.enter_context(being_read(copy / "model.safetensors"))
        roles = [(MODEL, None), (MODEL, connector(cluster)), (copy, connector(cluster))]
        plain, first, second = servers = [
            stack.enter_context(vllm_serve(model, transfer, port, tmp_path))
            for (model, transfer), port in zip(roles, free_ports(3), strict=True)
        ]
        for server in servers:
            server.wait_started()
        assert "the weights are being read" in second.log.read_text()
        end_reading()
        first.wait_for_fingerprints()
        second.wait_for_fingerprints()
        response = plain.post("/v1/chat/completions", CHAT)
        right = response["choices"][0]["token_ids"]
        blocks = (response["usage"]["prompt_tokens"] - 1) // BLOCK
        assert blocks > 5
        assert chat(first) == (right, 0)
        wait_for(lambda: len(stored(cluster)) >= blocks, "the blocks are not saved", 300)
        assert chat(second) == (right, blocks * BLOCK)
        loaded = "vllm:p2pkv_loaded_blocks_total"
        wait_for(lambda: second.metric(loaded) == blocks, "the metrics show no load", 300)
