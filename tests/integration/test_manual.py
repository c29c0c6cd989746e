"""The manual's examples run as they stand, and print what it says."""

import importlib.util
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from p2pkv.config import PORTS
from p2pkv.etcd_server import EtcdCluster
from p2pkv.transport.rdma.ucx_library import doctor

ROOT = Path(__file__).parents[2]


def examples(page, language, containing=""):
    blocks = re.findall(rf"```{language}\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    return [block for block in blocks if containing in block]


@pytest.fixture
def environ(tmp_path):
    environ = {k: v for k, v in os.environ.items() if k == "P2PKV_ETCD" or "P2PKV" not in k}
    path = os.pathsep.join([str(ROOT), str(ROOT / "tests/helpers")])  # The latter has the mock GPU.
    environ |= {"XDG_STATE_HOME": str(tmp_path), "PYTHONPATH": path}
    environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environ['PATH']}"
    return environ


@pytest.fixture
def shell(tmp_path, environ):
    """In a fresh checkout, as after ``pip install .``: what was built lies elsewhere."""
    checkout = tmp_path / "checkout"
    # The imports of other tests write bytecode under a temporary name, which is soon gone.
    left_out = shutil.ignore_patterns("*.so", "*.pyc.*")
    shutil.copytree(ROOT / "p2pkv", checkout / "p2pkv", ignore=left_out)

    def run(command, typed=""):
        done = subprocess.run(
            command,
            shell=True,
            input=typed,
            env=environ,
            cwd=checkout,
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.strip()

    yield run
    run("p2pkv down || true")


def run_program(shell, program):
    shown = re.findall(r"print\(.*\)  # (.*)", program)
    assert shown
    assert shell("python -", program).splitlines() == shown


@pytest.fixture
def trial(shell):
    (start,) = re.findall(r"^.*p2pkv up --.*$", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert shell(start.replace("4GiB", "256MiB")).startswith("1 node serves cluster 'default'")


def test_the_readmes_python_example_runs_against_the_trial(shell, trial):
    (example,) = examples("README.md", "python")
    (in_docstring,) = examples("p2pkv/client.py", "python")
    run_program(shell, example + textwrap.dedent(in_docstring))


def test_the_python_page_runs_block_by_block_against_the_trial(shell, trial):
    on_gpu = re.compile("import (torch|cupy)")
    blocks = [block for block in examples("docs/python.md", "python") if not on_gpu.search(block)]
    run_program(shell, "\n".join(blocks))


ON_THE_MOCK = """
from fakecuda import FakeCuda
from fakecuda.torch_shim import FakeTorchGpu

with FakeTorchGpu(FakeCuda()).installed() as mock:
{example}
    assert block.is_cuda and loaded.is_cuda
    assert mock.contents(loaded).tolist() == [[1, 2], [3, 4]]
    assert not mock.gpu.faults
"""


@pytest.mark.long
@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs torch")
def test_the_example_for_gpus_runs_on_the_mock_driver(shell, trial):
    (example,) = examples("docs/python.md", "python", "import torch")
    run_program(shell, ON_THE_MOCK.format(example=textwrap.indent(example, "    ")))


CUPY_ON_THE_MOCK = """
from fakecuda import FakeCuda, cupy_shim

with cupy_shim.installed(gpu := FakeCuda()):
{example}
    assert loaded.get().tolist() == [[1] * 3] * 2
    assert not gpu.faults
"""


@pytest.mark.long
@pytest.mark.skipif(not importlib.util.find_spec("cupy"), reason="needs cupy")
def test_the_example_for_cupy_runs_on_the_mock_driver(shell, trial):
    (example,) = examples("docs/python.md", "python", "import cupy")
    run_program(shell, CUPY_ON_THE_MOCK.format(example=textwrap.indent(example, "    ")))


@pytest.mark.long
@pytest.mark.parametrize("transport", ["tcp", "sm"])
def test_the_example_for_ucx_moves_its_bytes_by_ucx(shell, transport):
    if not (facts := doctor()).usable:
        pytest.skip(f"no UCX here: {facts.why_not}")
    (choices,) = examples("docs/rdma.md", "sh", "UCX_TLS=")
    (choice,) = [line for line in choices.splitlines() if f"UCX_TLS={transport}" in line]
    (example,) = examples("docs/rdma.md", "sh", "P2PKV_PATH=ucx")
    example = example.replace("4GiB", "256MiB")
    assert "2097152" in shell(f"set -e; cd ..; {choice}\n{example}").splitlines()


@pytest.mark.long
def test_the_example_for_each_host_starts_a_node_that_clients_find(shell, environ, tmp_path):
    (example,) = examples("docs/manual-setup.md", "sh", "launch_node.sh")
    assert all(f"--{port.replace('_', '-')} " in example for port in PORTS)
    example = re.sub(r"\b740\d\b", "0", example).replace("64GiB", "16MiB").replace("4096", "64")
    exports, launch = example.strip().split("\n", 1)
    # Even an editable installation has only a copy of the script, which may be out of date.
    environ["PATH"] = f"{ROOT / 'scripts'}{os.pathsep}{environ['PATH']}"
    environ |= {
        "VIRTUAL_ENV": sys.prefix,
        "P2PKV_NODE_ID": f"manual-{os.getpid()}",
        "HOST_IP": "127.0.0.1",
        "KEY_FILE": str(tmp_path / "key"),
    }
    shell("p2pkv keys new $KEY_FILE")
    with EtcdCluster() as etcd:
        environ["ETCD_URLS"] = ",".join(etcd.endpoints)
        command = f"{exports}; exec {launch} --json"
        with subprocess.Popen(command, shell=True, env=environ, stdout=subprocess.PIPE) as node:
            try:
                assert json.loads(node.stdout.readline())["event"] == "ready"
                shell(f"{exports}; p2pkv put greeting hello --timeout 60")
                assert shell(f"{exports}; p2pkv get greeting") == "hello"
            finally:
                node.send_signal(signal.SIGINT)
                node.communicate(timeout=60)
                shell(f"{exports}; p2pkv memory $P2PKV_NODE_ID --free")


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.slow
def test_the_example_for_failover_kills_a_node_and_passes(shell):
    (example,) = examples("docs/cli.md", "sh", "p2pkv failover")
    # A slow machine must not fail the run.
    report = shell(f"{example.strip()} --seed 1 --rate-min 1 --timeout 20")
    assert report.startswith("passed")
    assert "kill 1" in report
