"""The trial of docs/vllm.md, with its model and its prompt."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from test_vllm import free_ports
from vllm_servers import environment_for_vllm, serving

from p2pkv.testing.waiting import wait_for

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/vllm.md").read_text().partition("## On a real cluster")[0]
CPU_FLAGS = "--dtype=float32 --enforce-eager --distributed-executor-backend=uni"


@pytest.mark.timeout(1800)
def test_the_manuals_trial_ends_with_the_documented_hit(tmp_path):
    from huggingface_hub import snapshot_download

    first, complete = re.findall(r"^```sh\n(.*?)\n```", PAGE, re.DOTALL | re.MULTILINE)
    _install, up, serve = first.split("\n", 2)
    ready, hit = re.findall(r"```text\n(.*?)\n```", PAGE, re.DOTALL)
    snapshot_download(serve.split()[2], allow_patterns=["*.json", "*.safetensors", "merges.txt"])
    (port,) = free_ports(1)
    variables = environment_for_vllm(tmp_path) | {
        "XDG_STATE_HOME": str(tmp_path),
        "no_proxy": "127.0.0.1",
        # The engine waits for a slow machine.
        "P2PKV_LOOKUP_TIMEOUT_S": "30",
        "P2PKV_TRANSFER_TIMEOUT_S": "30",
    }
    variables["PATH"] = f"{Path(sys.executable).parent}:{variables['PATH']}"

    def run(command):
        return subprocess.check_output(["bash", "-c", command], env=variables, cwd=ROOT, text=True)

    def wait_for_lines(server, lines):
        for line in lines.splitlines():
            pattern = re.compile(".*".join(map(re.escape, line.split("…"))))
            wait_for(lambda p=pattern: p.search(server.log.read_text()), f"no {line!r}", 300)

    def start():
        command = f"{serve} {CPU_FLAGS} --host=127.0.0.1 --port={port}"
        return serving(["bash", "-c", command], port, tmp_path / "vllm.log", variables)

    def ask(server):
        server.wait_started()
        server.wait_for_fingerprints()
        wait_for_lines(server, ready)
        assert "TTFT" in run(f"{complete} --url {server.url}/v1")

    run(up.replace("4GiB", "256MiB"))
    try:
        with start() as server:
            ask(server)
            blocks = int(re.search(r"\d+ of (\d+)", hit)[1])
            saved = "vllm:p2pkv_saved_blocks_total"
            wait_for(lambda: server.metric(saved) >= blocks, "the prompt is not saved", 300)
        with start() as server:
            ask(server)
            wait_for_lines(server, hit)
    finally:
        run("p2pkv down")
