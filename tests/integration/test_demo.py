"""The demo without its model. These tests download nothing; .ci/run runs the model."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from p2pkv.testing.waiting import wait_for

DEMO = Path(__file__).parents[2] / "examples" / "demo.py"
Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Starts the demo in a process group of its own, with a torch that cannot be imported."""
    (tmp_path / "torch.py").write_text("raise OSError('libtorch.so is missing')")

    def started(*arguments: str) -> subprocess.Popen[str]:
        demo = subprocess.Popen(
            [sys.executable, str(DEMO), *arguments],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env={**os.environ, "PYTHONPATH": str(tmp_path)},
            process_group=0,
        )
        stack.enter_context(demo)
        stack.callback(demo.terminate)
        return demo

    with ExitStack() as stack:
        yield started


@pytest.mark.long
def test_without_torch_it_says_why_and_stores_arrays(start: Start) -> None:
    demo = start("--seed=3")
    said, _ = demo.communicate(timeout=300)
    assert demo.returncode == 0, said
    assert "needs torch and transformers (OSError: libtorch.so is missing)" in said
    assert "seed 3" in said
    assert said.splitlines()[-1].startswith("Every byte that was read was what it had to be")


def test_it_fails_instead_if_the_model_is_required(start: Start) -> None:
    demo = start("--require-model")
    said, _ = demo.communicate(timeout=300)
    assert demo.returncode == 1
    assert said.splitlines()[-1].startswith("The model cannot run")


def running(processes: list[psutil.Process], word: str = "") -> list[psutil.Process]:
    """Returns those that have not ended, and have the word in their command."""
    found = []
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            if process.is_running() and any(word in part for part in process.cmdline()):
                found.append(process)
    return found


@pytest.mark.long
def test_ctrl_c_leaves_no_process_and_no_shared_memory(start: Start) -> None:
    demo = start("--numpy")
    parent = psutil.Process(demo.pid)
    wait_for(lambda: len(running(parent.children(), "spawn_main")) == 2)
    processes = parent.children(recursive=True)
    mapped = {mapping.path for process in processes for mapping in process.memory_maps()}
    shared = [path for path in mapped if path.startswith("/dev/shm/") and os.path.exists(path)]
    assert shared
    os.killpg(demo.pid, signal.SIGINT)
    said, _ = demo.communicate(timeout=120)
    assert demo.returncode == 130, said
    assert "Traceback" not in said
    wait_for(lambda: not running(processes))
    assert not any(map(os.path.exists, shared))
