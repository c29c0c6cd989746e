"""The manual's examples run as they stand, and print what it says."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.fixture
def shell(tmp_path):
    """In a fresh checkout, as after ``pip install .``: what was built lies elsewhere."""
    checkout = tmp_path / "checkout"
    # The imports of other tests write bytecode under a temporary name, which is soon gone.
    left_out = shutil.ignore_patterns("*.so", "*.pyc.*")
    shutil.copytree(ROOT / "p2pkv", checkout / "p2pkv", ignore=left_out)
    environ = {k: v for k, v in os.environ.items() if k == "P2PKV_ETCD" or "P2PKV" not in k}
    environ |= {"XDG_STATE_HOME": str(tmp_path), "PYTHONPATH": str(ROOT)}
    environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environ['PATH']}"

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
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    yield run
    run("p2pkv down || true")


def run_program(shell, program):
    shown = re.findall(r"print\(.*\)  # (.*)", program)
    assert shown
    assert shell("python -", program).splitlines() == shown


def test_the_python_page_runs_block_by_block_against_the_trial(shell):
    (start,) = re.findall(r"^.*p2pkv up .*$", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert shell(start.replace("4GiB", "256MiB")).startswith("1 node serves cluster 'default'")
    page = (ROOT / "docs/python.md").read_text()
    run_program(shell, "\n".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL)))
