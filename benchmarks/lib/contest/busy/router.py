"""Starts vLLM's router, vllm-router, in front of the engines."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path

from lib.compare.processes import Servers, StoreFailed, free_port

FIRST_ENGINE_PORT = 8100
"""The router hashes the engines' URLs. With fixed ports, all arms divide the sessions alike."""


def check_needs() -> None:
    """Raises StoreFailed if the router cannot run here."""
    if find_spec("vllm_router") is None:
        raise StoreFailed("vllm-router is missing: scripts/test-engines --install vllm-on-cpu")


def start_router(stack: ExitStack, urls: Sequence[str], is_sticky: bool, logs: Path) -> str:
    """Returns the URL of a router, which the stack ends. The engines must be up."""

    def command(port: int) -> list[str]:
        return [
            sys.executable,
            "-m",
            "vllm_router.launch_router",
            "--host=127.0.0.1",
            f"--port={port}",
            "--prometheus-host=127.0.0.1",
            f"--prometheus-port={free_port()}",
            f"--policy={'consistent_hash' if is_sticky else 'round_robin'}",
            "--disable-retries",  # A retry would hide a failed request.
            "--worker-startup-check-interval=1",
            "--worker-urls",
            *urls,
        ]

    (folder := logs / "router").mkdir()
    port = stack.enter_context(Servers(folder)).start_on_port(command, no_proxy="127.0.0.1")
    return f"http://127.0.0.1:{port}"
