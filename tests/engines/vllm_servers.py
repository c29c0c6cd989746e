"""Servers in processes of their own, such as ``vllm serve``, which a test asks over HTTP."""

import json
import os
import signal
import subprocess
import urllib.request
from contextlib import contextmanager, suppress
from pathlib import Path

from vllm_async import CONFIRMATION
from vllm_process import ENVIRONMENT, START_TIMEOUT_S

from p2pkv.testing.vllm_cpu import named_vllm
from p2pkv.testing.waiting import wait_for

BLOCK = 32
CPU_FLAGS = (
    "--dtype=float32",
    "--enforce-eager",
    "--max-model-len=1024",
    f"--block-size={BLOCK}",
    "--distributed-executor-backend=uni",
)
DIRECTLY = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Server:
    def __init__(self, process, port, log):
        self.process, self.url, self.log = process, f"http://127.0.0.1:{port}", log

    def wait_started(self):
        wait_for(self._is_up, "a server does not start", START_TIMEOUT_S)

    def wait_for_fingerprints(self, engines=1):
        def are_logged():
            return self.log.read_text().count("is on record") >= engines

        wait_for(are_logged, "an engine logs no fingerprint", 300)
        assert CONFIRMATION in self.log.read_text()

    def _is_up(self):
        assert self.process.poll() is None, self.log.read_text()[-8000:]
        with suppress(OSError), DIRECTLY.open(f"{self.url}/health", timeout=60):
            return True
        return False

    def post(self, path, body, headers=None):
        headers = {"Content-Type": "application/json"} | (headers or {})
        request = urllib.request.Request(self.url + path, json.dumps(body).encode(), headers)
        with DIRECTLY.open(request, timeout=600) as response:
            return json.load(response)

    def metric(self, name):
        with DIRECTLY.open(f"{self.url}/metrics", timeout=60) as response:
            lines = response.read().decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(name + "{"))


def cached_tokens(response):
    """Returns how many tokens of the prompt were not computed."""
    return (response["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)


def environment_for_vllm(folder):
    """Returns the environment in which the command ``vllm`` runs on a CPU. It uses ``folder``."""
    variables = os.environ | ENVIRONMENT | {"VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"}
    paths = [named_vllm(folder, "vllm_async:require_async_scheduling"), str(Path(__file__).parent)]
    variables["PYTHONPATH"] = os.pathsep.join([*paths, os.getenv("PYTHONPATH", "")])
    return variables


@contextmanager
def serving(command, port, log, variables):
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
