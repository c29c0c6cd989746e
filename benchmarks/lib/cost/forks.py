"""Imports vLLM once, and forks for each run (see ``lib.contest.busy.forking``).

Only a fork imports p2pkv, since each arm may have another one.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

from lib.contest.busy.forking import fork_on_request
from lib.contest.busy.workloads import VOCABULARY
from lib.cost.arms import Arm
from lib.cost.workloads import CONTEXT_TOKENS, WORKLOADS, Run

IMPORT_TIMEOUT_S = 600
WINDOW_TOKENS = 128
"""This is the window of gpt-oss."""
PRELOADED = (
    "transformers.models.llama.modeling_llama",
    "vllm.entrypoints.llm",
    "vllm.model_executor.layers.quantization.online.base",
    "vllm.model_executor.models.transformers",
    "lib.contest.lazy_offload",
    f"{__package__}.llm",
)
"""Each fork would otherwise import these anew."""


def prepare() -> None:
    signal.alarm(IMPORT_TIMEOUT_S)
    del os.environ["LD_PRELOAD"]  # The meter is only for this process and its forks.
    gc.disable()  # The start of an engine makes many objects and no garbage.
    for name in PRELOADED:
        importlib.import_module(name)
    assert "p2pkv" not in sys.modules, "all arms would get the same p2pkv"
    signal.alarm(0)


def measure(result_file: str, fields: list[Any], nodes: list[Any] | None) -> None:
    """Plays a run, and writes its counts to the file."""
    run = Run(*fields)
    arm = Arm(*run.arm)
    os.environ.update(arm.settings)
    if arm.checkout:
        sys.path.insert(0, arm.checkout)
    from lib.contest.busy.forks import write_model
    from lib.cost.node_counts import Address
    from lib.cost.playing import play
    from lib.earlier import CURRENT
    from lib.playback import models

    print(f"p2pkv is imported from {CURRENT}")
    assert not arm.checkout or CURRENT.samefile(arm.checkout), "the arm has another's p2pkv"
    model = f"{result_file}.model"
    if kind := WORKLOADS[run.workload].agents_model:
        window = {"sliding_window": WINDOW_TOKENS} if kind == "window" else {}
        models.write_model(Path(model), kind, heads=1, layers=None, **window)
    else:
        write_model(model, VOCABULARY, CONTEXT_TOKENS)
    counts = play(run._replace(arm=arm), model, Address(*nodes) if nodes else None)
    unready = Path(f"{result_file}.new")
    unready.write_text(json.dumps(counts))
    sys.stdout.flush()
    unready.rename(result_file)


if __name__ == "__main__":
    fork_on_request(prepare, [measure])
