"""Starts small vLLM engines side by side, on a real GPU or else on the CPU.

``P2PKV_TEST_VLLM_ARGUMENTS`` may hold further engine arguments that the host needs, as JSON.
``P2PKV_TEST_LOGS`` may name a folder that keeps the engines' logs.
"""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from gpus import IS_REAL
from timeouts import PATIENT_ENVIRON

from p2pkv.commands.gpu.checks.tokens import OUTPUT_TOKENS, Generated
from p2pkv.testing.waiting import wait_for

HERE = Path(__file__).parent
START_S, ANSWER_S = (240, 45) if IS_REAL else (900, 300)
LOG_LINES = 20
ARGUMENTS = {
    "skip_tokenizer_init": True,
    "enable_prefix_caching": True,
    "max_model_len": 2048,
    "max_num_seqs": 16,
    "max_num_batched_tokens": 1024,
}
VARIABLES = {
    "HF_HUB_OFFLINE": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "VLLM_ALLOW_INSECURE_SERIALIZATION": "1",  # ``in_worker`` sends a function.
    "OMP_NUM_THREADS": "1",
    "PYTHONUNBUFFERED": "1",
}
if IS_REAL:
    # With a given cache size, vLLM only checks that this share of the GPU is free.
    ARGUMENTS |= {"dtype": "bfloat16", "gpu_memory_utilization": 0.02}
else:
    ARGUMENTS |= {"dtype": "float32", "enforce_eager": True, "distributed_executor_backend": "uni"}
    ARGUMENTS |= {"block_size": 32}  # This comes closest to a GPU's 16.
    VARIABLES |= {"VLLM_TARGET_DEVICE": "cpu", "VLLM_CPU_OMP_THREADS_BIND": "nobind"}
    VARIABLES |= {"TORCH_COMPILE_DISABLE": "1"}


def flag_of_the_readme():
    readme = (HERE.parents[1] / "README.md").read_text()
    return json.loads(re.search(r"--kv-transfer-config '(.*?)'", readme)[1])


class Engine:
    """Imports vLLM in the background, until ``start``. With a ``cluster``, it has the connector."""

    def __init__(self, name, folder, cluster=None, **variables):
        self.name, self._has_connector, self._socket = name, bool(cluster), folder / f"{name}.sock"
        self._log = Path(os.environ.get("P2PKV_TEST_LOGS") or folder, f"{name}.log")
        self._log.parent.mkdir(parents=True, exist_ok=True)
        self._deadline, self._has_failed = time.monotonic() + START_S, False
        paths = [HERE, HERE.with_name("helpers"), HERE.with_name("engines")]
        variables |= {
            "PYTHONPATH": os.pathsep.join(map(str, [os.getenv("PYTHONPATH") or HERE, *paths])),
            # Engines that compile at the same time must not read each other's unfinished files.
            "VLLM_CACHE_ROOT": str(folder / name),
        }
        if cluster:
            variables |= PATIENT_ENVIRON | {
                "P2PKV_CLUSTER": cluster.name,
                "P2PKV_ETCD__ENDPOINTS": ",".join(cluster.etcd.endpoints),
                "P2PKV_COMPUTE_BYTES_PER_S": "0",  # So tiny a model computes faster than it loads.
            }
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, HERE / "gpu_engine_main.py", self._socket],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | VARIABLES | variables,
                start_new_session=True,
            )

    def start(self, model, **arguments):
        wait_for(self._listens, f"{self.name} imports vLLM", START_S)
        arguments = ARGUMENTS | {"model": str(model)} | arguments
        arguments |= json.loads(os.environ.get("P2PKV_TEST_VLLM_ARGUMENTS") or "{}")
        if self._has_connector:
            arguments["kv_transfer_config"] = flag_of_the_readme()
        mode = self._order("start", max(1, self._deadline - time.monotonic()), **arguments)
        if self._has_connector:
            self.in_worker("delay_steps")
        # The first request may still have to build kernels.
        left_s = max(ANSWER_S, self._deadline - time.monotonic())
        self._order("generate", left_s, prompt=[3] * 100, tokens=4, salt=None)
        seconds = time.monotonic() - self._deadline + START_S
        return f"{self.name} has started in {seconds:.0f} s, with {mode}"

    def _listens(self):
        assert self._process.poll() is None, f"{self.name} has exited\n{self.log_tail()}"
        return self._socket.exists()

    def generate(self, prompt, tokens=OUTPUT_TOKENS, salt=None):
        return Generated(*self._order("generate", prompt=prompt, tokens=tokens, salt=salt))

    def forget(self):
        """Empties the engine's own cache. Saves pin blocks, and only a later step unpins them."""
        wait_for(
            lambda: self.generate([3], 1) and self._order("reset_prefix_cache"),
            f"the saves of {self.name} release their blocks",
            ANSWER_S,
        )

    def counters(self):
        """Returns the connector's metrics and the preemptions, as ``name`` or ``name:label``."""
        return Counter(self._order("counters"))

    def in_worker(self, function):
        """Calls the function of this name in ``late_steps``."""
        self._order("in_worker", function=function)

    def _order(self, name, timeout_s=ANSWER_S, **arguments):
        assert not self._has_failed, f"{self.name} has failed earlier\n{self.log_tail()}"
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as lines:
            connection.settimeout(timeout_s)
            try:
                connection.connect(str(self._socket))
                connection.sendall(json.dumps([name, arguments]).encode() + b"\n")
                outcome = json.loads(lines.readline())
            except (OSError, ValueError) as error:
                if not self._has_failed:
                    self._has_failed = True  # Otherwise each queued request would wait again.
                    self._signal(signal.SIGUSR1)  # Its processes write their stacks to the log.
                time.sleep(1)
                outcome = {"error": f"no answer: {error!r}"}
        if "error" in outcome:
            raise AssertionError(f"{name} in {self.name}: {outcome['error']}\n{self.log_tail()}")
        return outcome["result"]

    def complaints(self):
        """Returns p2pkv's warnings and errors."""
        return re.findall(r"(?:WARNING|ERROR) .*p2pkv: .*", self._log.read_text(errors="replace"))

    def log_tail(self):
        """Returns the last errors and the last lines. The core's error precedes the frontend's."""
        lines = self._log.read_text(errors="replace").splitlines()
        lines = [line for line in lines if not line.endswith(("^", "~"))]
        errors = [line for line in lines[:-LOG_LINES] if "ERROR" in line]
        shown = [*errors[-LOG_LINES:], "...", *lines[-LOG_LINES:]]
        short = [re.sub(r" pid=\d+|[\d-]+ [\d:]{8} ", "", line)[:240] for line in shown]
        return "\n".join([f"--- {self._log}", *short])

    def _signal(self, number):
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, number)

    def close(self):
        self._signal(signal.SIGKILL)
        self._process.wait(ANSWER_S)
