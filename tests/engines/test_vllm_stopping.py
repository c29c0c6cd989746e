"""``vllm serve`` with only the README's flag leaves its latest conversations when it is stopped."""

import os
import random
import re
import signal
import sys
from pathlib import Path

import pytest
import vllm
import vllm_mixture
import vllm_models
from clusters import Cluster
from test_vllm import free_ports
from vllm_forks import BLOCK, Engine, connector
from vllm_servers import CPU_FLAGS, environment_for_vllm, serving

from p2pkv.testing.waiting import wait_for

README = (Path(__file__).parents[2] / "README.md").read_text()
(FLAG,) = re.findall(r"--kv-transfer-config\s+'(.*?)'", README, re.DOTALL)
BLOCKS, BLOCK_BYTES, PROMPT_BLOCKS, LATEST = 128, 32 << 10, 8, 6
EXPERTS = "vllm_experts.WorkerThatSharesExperts"
LAUNCHES = {
    "one server": [],
    "ctrl-c": ["--distributed-executor-backend=mp"],
    "two api servers": ["--api-server-count=2"],
    "data parallel": ["--data-parallel-size=2"],
    "data parallel with experts": ["--data-parallel-size=2", f"--worker-cls={EXPERTS}"],
    "rust frontend": [],
}


def with_tokenizer(model):
    """The Rust frontend does not start without one."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({letter: n for n, letter in enumerate(letters)}, []))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(), decoders.ByteLevel()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(model)
    return model


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("launch", LAUNCHES)
def test_a_stop_without_options_leaves_the_latest_conversations(etcd, tmp_path, launch):
    replicas = 2 if "data parallel" in launch else 1
    has_numa_nodes = Path("/sys/devices/system/node/node1").exists()
    if replicas > 1 and vllm_mixture.is_installed() and not has_numa_nodes:
        pytest.skip("the newest vLLM wants a NUMA node for each replica on a CPU")
    if launch == "rust frontend" and not Path(vllm.__file__).with_name("vllm-rs").exists():
        pytest.skip("this vLLM has no Rust frontend")
    kind = ("Mixtral", {"num_local_experts": 4}) if "experts" in launch else ("Llama", {})
    model = with_tokenizer(vllm_models.tiny(tmp_path / "model", kind[0], **kind[1]))
    (port,) = free_ports(1)
    command = [Path(sys.executable).parent / "vllm", "serve", model, *CPU_FLAGS, *LAUNCHES[launch]]
    command += ["--host=127.0.0.1", f"--port={port}", f"--num-gpu-blocks-override={BLOCKS + 1}"]
    command += ["--disable-uvicorn-access-log", "--kv-transfer-config", FLAG]
    frontend = {"VLLM_USE_RUST_FRONTEND": str(int(launch == "rust frontend"))}
    chance = random.Random(0)
    prompts = [
        chance.choices(range(256), k=PROMPT_BLOCKS * BLOCK + 3) for _ in range(21 * replicas)
    ]

    with Cluster(1, etcd=etcd, memory_limit_bytes=replicas * BLOCKS * BLOCK_BYTES) as cluster:
        variables = environment_for_vllm(tmp_path) | {
            "P2PKV_CLUSTER": cluster.name,
            "P2PKV_ETCD__ENDPOINTS": ",".join(cluster.etcd.endpoints),
            "TORCH_COMPILE_DISABLE": "1",
            "VLLM_TARGET_DEVICE": "cpu",
            **frontend,
            # The engine waits for a slow machine.
            "P2PKV_LOOKUP_TIMEOUT_S": "30",
            "P2PKV_TRANSFER_TIMEOUT_S": "30",
        }
        with serving(command, port, tmp_path / "vllm.log", variables) as server:
            server.wait_started()
            server.wait_for_fingerprints(replicas)

            def ask(number):
                body = {"prompt": prompts[number], "temperature": 0, "max_tokens": 4}
                rank = {"X-data-parallel-rank": str(number % replicas)}
                server.post("/v1/completions", body | {"model": str(model)}, rank)

            def is_exclusive():
                for number in range(len(prompts)):
                    ask(number)
                return server.log.read_text().count("exclusive caching is on") >= replicas

            wait_for(is_exclusive, "the caching stays inclusive", 300)
            for number in range(len(prompts)):  # These reach the store only by a write-back.
                prompts[number] = prompts[number][::-1]
                ask(number)
            if "ctrl-c" in launch:
                os.killpg(server.process.pid, signal.SIGINT)
            else:
                server.process.terminate()
            server.process.wait(300)

        worker = {"worker_cls": EXPERTS} if "experts" in launch else {}
        with Engine(model, connector(cluster), variables=frontend, **worker) as successor:
            latest = prompts[-LATEST:]
            cached = [successor.ask({"prompt_token_ids": prompt}).cached for prompt in latest]
            assert "are not shared" not in successor.log()
    assert cached == [PROMPT_BLOCKS * BLOCK] * LATEST, server.log.read_text()[-6000:]
