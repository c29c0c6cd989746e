"""The manual's examples run as they stand, and print what it says."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
DOWN = "$ p2pkv down"


def blocks(page):
    return re.findall(r"```(console|python)\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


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


def run_session(shell, session):
    for step in session.split("$ ")[1:]:
        command, _, shown = step.partition("\n")
        pattern = ".*".join(map(re.escape, shown.strip().split("...")))
        assert re.fullmatch(pattern, shell(command), re.DOTALL), command


def run_program(shell, program):
    shown = re.findall(r"print\(.*\)  # (.*)", program)
    assert shown
    assert shell("python -", program).splitlines() == shown


def test_the_readme_and_the_python_page_run_block_by_block(shell):
    *first, last = blocks("README.md")
    assert last[1].startswith(DOWN)
    page = ("python", "\n".join(text for _, text in blocks("docs/python.md")))
    for language, text in (*first, page, last):
        (run_session if language == "console" else run_program)(shell, text)
