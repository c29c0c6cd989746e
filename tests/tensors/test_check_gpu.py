"""The script that checks GPUs, with one that is not there."""

from __future__ import annotations

import json
import os
import runpy
import subprocess
import sys
from collections.abc import Callable, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from p2pkv.tensors import staging
from p2pkv.tensors.cuda import Run
from p2pkv.testing.fakecuda import FakeCuda

pytestmark = pytest.mark.processes

SCRIPT = Path(__file__).parents[2] / "scripts" / "check_gpu.py"
OF_VLLM = [
    f"vLLM's blocks, {way}" for way in ("mirrored", "direct", "staged") if find_spec("torch")
]
SMALL = ["--fake", "--json", "--largest", "1048576"]


@pytest.fixture
def check() -> Callable[..., int]:
    main: Callable[..., int] = runpy.run_path(str(SCRIPT))["main"]
    return main


def test_without_a_gpu_the_script_says_why() -> None:
    done = subprocess.run(
        [sys.executable, str(SCRIPT)], capture_output=True, text=True, timeout=60, check=False,
        env={**os.environ, "CUDA_VISIBLE_DEVICES": ""},
    )  # fmt: skip
    assert done.returncode == 1
    assert "no GPU to check" in done.stderr


def test_every_check_is_in_the_report(
    check: Callable[..., int], capsys: pytest.CaptureFixture[str]
) -> None:
    assert check(SMALL) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["right"] is True
    checks = [row["check"] for row in report["rows"]]
    of_a_size = [
        "copy, pinned memory", "copy, plain memory", "copy, registered shared",
        "round trip, direct", "round trip, staged",
    ]  # fmt: skip
    assert checks == [
        "node's memory, registered", *of_a_size, *of_a_size,
        "KV blocks of 4 KiB, direct", "cache of 8 KiB pages, direct",
        "stream order, direct", "new thread, direct",
        "KV blocks of 4 KiB, staged", "cache of 8 KiB pages, staged",
        "stream order, staged", "new thread, staged",
        "asyncio order, direct", "asyncio order, staged",
        *OF_VLLM,
        "contexts on other GPUs", "all GPUs at once, direct", "all GPUs at once, staged",
    ]  # fmt: skip
    assert report["rows"][0]["refused"] == "no"
    rates = [row[k] for row in report["rows"] for k in ("put", "get", "to_host") if k in row]
    assert len(rates) == 22
    assert min(rates) > 0


class Forgetful(FakeCuda):
    """Its marks are reached at once, and what is still on the streams never happens."""

    def mark(self, device: int, stream: int) -> Callable[[], None]:
        self.library.streams.clear()
        return lambda: None


class Lazy(FakeCuda):
    """Does not copy to the host."""

    def gather(self, device: int, runs: Sequence[Run], stream: int) -> None:
        pass


@pytest.mark.parametrize("fake", [Forgetful, Lazy])
def test_wrong_bytes_are_found(
    check: Callable[..., int], capsys: pytest.CaptureFixture[str], fake: type[FakeCuda]
) -> None:
    assert check(SMALL, fake()) == 1
    rows: list[dict[str, Any]] = json.loads(capsys.readouterr().out)["rows"]
    assert {row["check"] for row in rows if not row.get("right", True)} >= {
        f"{check}, {way}"
        for check in (
            "round trip",
            "cache of 8 KiB pages",
            "stream order",
            "asyncio order",
            "all GPUs at once",
        )
        for way in ("direct", "staged")
    }
    staging.forget_stages()


class Trespassing(FakeCuda):
    """Pins memory by the context of GPU 0."""

    def pinned(self, size: int, device: int) -> memoryview:
        return super().pinned(size, 0)


def test_a_context_on_another_gpu_is_found(
    check: Callable[..., int], capsys: pytest.CaptureFixture[str]
) -> None:
    assert check(SMALL, Trespassing()) == 1
    rows: list[dict[str, Any]] = json.loads(capsys.readouterr().out)["rows"]
    assert [row["touched"] for row in rows if not row.get("right", True)] == [[0]]
