"""Real ``vllm serve`` processes with a real model, asked over HTTP."""

import json
import os
import shutil
import signal
import subprocess
import sys
import urllib.request
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from clusters import Cluster
from test_vllm import free_ports
from vllm_forks import connector, stored
from vllm_process import ENVIRONMENT, START_TIMEOUT_S

from p2pkv.testing.vllm_cpu import named_vllm
from p2pkv.testing.waiting import wait_for

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
BLOCK = 32
RULES = " ".join(f"Shelf {n} of the library holds {17 * n + 3} books." for n in range(1, 21))
MESSAGES = [
    {"role": "system", "content": f"You work in a library. {RULES}"},
    {"role": "user", "content": "How many books does shelf 7 hold?"},
]
DIRECTLY = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Server:
    def __init__(self, process, port, log):
        self.process, self.url, self.log = process, f"http://127.0.0.1:{port}", log

    def is_up(self):
        assert self.process.poll() is None, self.log.read_text()[-8000:]
        with suppress(OSError), DIRECTLY.open(f"{self.url}/health", timeout=60):
            return True
        return False

    def chat(self):
        """Returns the tokens of the answer, and how many of the prompt were not computed."""
        body = {"messages": MESSAGES, "temperature": 0, "max_tokens": 16, "return_token_ids": True}
        request = urllib.request.Request(
            f"{self.url}/v1/chat/completions",
            json.dumps(body).encode(),
            {"Content-Type": "application/json"},
        )
        with DIRECTLY.open(request, timeout=600) as response:
            answer = json.load(response)
        print(answer["choices"][0]["message"]["content"], answer["usage"])
        self.prompt_tokens = answer["usage"]["prompt_tokens"]
        cached = (answer["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)
        return answer["choices"][0]["token_ids"], cached

    def metric(self, name):
        with DIRECTLY.open(f"{self.url}/metrics", timeout=60) as response:
            lines = response.read().decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(name + "{"))


@contextmanager
def serving(model, port, log, transfer):
    command = [
        Path(sys.executable).parent / "vllm", "serve", model, "--host=127.0.0.1", f"--port={port}",
        "--dtype=float32", "--enforce-eager", "--max-model-len=1024", f"--block-size={BLOCK}",
        "--enable-prompt-tokens-details", "--distributed-executor-backend=uni",
    ]  # fmt: skip
    if transfer:
        command.append(f"--kv-transfer-config={json.dumps(transfer)}")
    variables = os.environ | ENVIRONMENT | {"VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"}
    variables["PYTHONPATH"] = os.pathsep.join([named_vllm(log.parent), os.getenv("PYTHONPATH", "")])
    with log.open("w") as out:
        process = subprocess.Popen(
            command, env=variables, stdout=out, stderr=out, start_new_session=True
        )
    try:
        yield Server(process, port, log)
    finally:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(60)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.mark.timeout(1800)
def test_a_second_server_loads_the_blocks_of_the_first_and_both_answer_as_without(etcd, tmp_path):
    from huggingface_hub import snapshot_download

    snapshot = snapshot_download(MODEL, allow_patterns=["*.json", "*.safetensors", "merges.txt"])
    copy = shutil.copytree(snapshot, tmp_path / "copy")
    with Cluster(2, etcd=etcd, memory_limit_bytes=128 << 20) as cluster, ExitStack() as stack:
        roles = [(MODEL, None), (MODEL, connector(cluster)), (copy, connector(cluster))]
        plain, first, second = servers = [
            stack.enter_context(serving(model, port, tmp_path / f"{port}.log", transfer))
            for (model, transfer), port in zip(roles, free_ports(3), strict=True)
        ]
        for server in servers:
            wait_for(server.is_up, "a server does not start", START_TIMEOUT_S)
        right, _ = plain.chat()
        blocks = (plain.prompt_tokens - 1) // BLOCK
        assert blocks > 5
        assert first.chat() == (right, 0)
        wait_for(lambda: len(stored(cluster)) >= blocks, "the blocks are not saved", 300)
        assert second.chat() == (right, blocks * BLOCK)
        loaded = "vllm:p2pkv_loaded_blocks_total"
        wait_for(lambda: second.metric(loaded) == blocks, "the metrics show no load", 300)
