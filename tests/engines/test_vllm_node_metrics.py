"""Nodes export the counters of real vLLM engines, also if these do not."""

import json
import shutil
import socket
import sys
from importlib.util import find_spec
from pathlib import Path

import psutil
import pytest
import vllm_models
from clusters import Cluster
from onduty import get, urls
from prometheus_client.parser import text_string_to_metric_families
from test_vllm import free_ports
from test_vllm_block_correctness import metric, spoil
from test_vllm_encoder import Viewer, question
from vllm_forks import BLOCK, WHOLE, Engine, connector, encoder, prompt, tier
from vllm_servers import CPU_FLAGS, cached_tokens, environment_for_vllm, serving

pytestmark = pytest.mark.timeout(900)
NAN_TOKEN = 511


class Node:
    def __init__(self, cluster):
        self.cluster, self._url = cluster, urls(cluster)["n0"]

    def samples(self, name):
        families = text_string_to_metric_families(get(self._url, "/metrics")[1])
        return [s for family in families for s in family.samples if s.name == f"p2pkv_{name}"]

    def total(self, name, **labels):
        return sum(s.value for s in self.samples(name) if labels.items() <= s.labels.items())

    def expect(self, name, value, **labels):
        self.cluster.wait(lambda: self.total(name, **labels) >= value, f"{name} is {value}")
        assert self.total(name, **labels) == value

    def process_with_nans(self):
        (age,) = self.cluster.wait(lambda: self.samples("vllm_nonfinite_age_seconds"), "a NaN")
        host, pid = age.labels["process"].split(" pid=")
        assert host == socket.gethostname()
        return psutil.Process(int(pid))


@pytest.fixture
def node(etcd):
    with Cluster(1, etcd=etcd) as cluster:
        yield Node(cluster)


def with_nan_token(model, folder):
    from safetensors.torch import load_file, save_file

    shutil.copytree(model, folder)
    tensors = load_file(model / "model.safetensors")
    tensors["model.embed_tokens.weight"][NAN_TOKEN] = float("nan")
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    return folder


def test_nodes_export_the_counters_of_a_server_with_the_rust_frontend(node, model, tmp_path):
    if not Path(find_spec("vllm").origin).with_name("vllm-rs").exists():
        pytest.skip("this vLLM has no Rust frontend: scripts/test-engines vllm-on-cpu")
    (port,) = free_ports(1)
    model = with_nan_token(model, tmp_path / "model")
    command = [Path(sys.executable).parent / "vllm", "serve", model, *CPU_FLAGS]
    command += ["--host=127.0.0.1", f"--port={port}", "--enable-prompt-tokens-details"]
    command += ["--no-enable-prefix-caching", f"--block-size={BLOCK}"]
    command.append(f"--kv-transfer-config={json.dumps(connector(node.cluster))}")
    variables = environment_for_vllm(tmp_path) | {"VLLM_USE_RUST_FRONTEND": "1"}
    tokens, blocks = prompt()["prompt_token_ids"], WHOLE // BLOCK

    def complete(tokens):
        body = {"model": str(model), "prompt": tokens, "temperature": 0, "max_tokens": 1}
        return server.post("/v1/completions", body)

    with serving(command, port, tmp_path / "vllm.log", variables) as server:
        server.wait_started()
        server.wait_for_fingerprints()
        children = psutil.Process(server.process.pid).children(recursive=True)
        assert "vllm-rs" in [Path(child.exe()).name for child in children]
        complete(tokens)
        node.expect("vllm_saved_blocks_total", blocks)
        assert cached_tokens(complete(tokens)) == WHOLE
        node.expect("vllm_loaded_blocks_total", blocks)
        node.expect("vllm_hit_blocks_total", blocks)
        node.expect("vllm_exclusive_caching_requests_total", 2, state="disabled")
        (seconds,) = node.samples("vllm_load_seconds_total")
        assert seconds.value > 0

        # The manual's queries need these three.
        node.expect("engine_tokens_total", WHOLE, outcome="loaded")
        assert server.metric("vllm:prompt_tokens_total") == 2 * len(tokens)
        assert server.metric("vllm:time_to_first_token_seconds_bucket")

        assert not node.samples("vllm_nonfinite_age_seconds")
        complete([NAN_TOKEN, *tokens[1:]])
        node.expect("vllm_nonfinite_blocks_total", blocks)
        (warning,) = (line for line in server.log.read_text().splitlines() if "hold NaNs" in line)
        assert f"pid={node.process_with_nans().pid})" in warning


def test_nodes_and_the_python_frontend_count_the_same(node, tmp_path):
    with Engine(vllm_models.tiny(tmp_path), connector(node.cluster)) as engine:
        assert [engine.ask(prompt()).cached for _ in "12"] == [0, WHOLE]
        engine.ask(prompt(0, 8))  # vLLM publishes the last counts with a further step.
        names = {name: f"vllm_{name}_total" for name in ("lookups", "saved_bytes", "loaded_blocks")}
        for name, on_node in (names | {"loaded_bytes": "engine_loaded_bytes_total"}).items():
            count = metric(engine, f"vllm:p2pkv_{name}")
            assert count
            node.expect(on_node, count)


@pytest.mark.parametrize(
    ("adapter", "name"), [(connector, "nonfinite_blocks"), (tier, "tier_nonfinite_blocks")]
)
def test_counters_reach_the_node_without_log_stats(node, tmp_path, adapter, name):
    model = vllm_models.tiny(tmp_path)
    with Engine(model, adapter(node.cluster), disable_log_stats=True) as engine:
        spoil(engine, "model.layers.0.mlp")
        engine.ask(prompt())
        node.expect(f"vllm_{name}_total", WHOLE // BLOCK)
        assert node.process_with_nans() != psutil.Process()


def test_blocks_that_the_scheduler_skips_reach_the_node_without_log_stats(node, tmp_path):
    transfer = connector(node.cluster, load_blocks_min=WHOLE // BLOCK + 1)
    with Engine(vllm_models.tiny(tmp_path), transfer, disable_log_stats=True) as engine:
        engine.ask(prompt())
        longer = prompt()["prompt_token_ids"] * 3
        assert engine.ask({"prompt_token_ids": longer}).cached == 0
        node.expect("vllm_unloaded_blocks_total", WHOLE // BLOCK, reason="too_short")


def test_the_encoders_counters_reach_the_node_without_log_stats(node, tmp_path):
    model = vllm_models.llava(tmp_path)
    with Viewer(model, encoder(node.cluster), disable_log_stats=True) as engine:
        heal = spoil(engine, "multi_modal_projector")
        engine.see(question("red"))
        heal()
        assert [engine.see(question("red")).encoded for _ in "12"] == [1, 0]
        for name, count in {"hits": 1, "misses": 2, "nonfinite_outputs": 1}.items():
            node.expect(f"vllm_encoder_{name}_total", count)
        assert node.process_with_nans() != psutil.Process()
