"""Imports SGLang once, and forks for each server and each client (see ``busy.forking``).

Its argument is a folder, where it writes the model.
"""

from __future__ import annotations

import gc
import json
import mmap
import multiprocessing
import os
import runpy
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

from ..busy.forking import fork_on_request
from ..busy.forks import write_model
from . import workloads
from .counters import Counters

PRELOADED = (
    "sglang.srt.entrypoints.http_server",
    "sglang.srt.models.registry",
    f"{__package__}.gpu",
    f"{__package__}.clients",
)


def prepare() -> None:
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    for name in PRELOADED:
        import_module(name)
    import_module("sglang.srt.mem_cache.cpp_utils.native_hash").ensure_native_hash()
    folder, words = sys.argv[1], {f"w{number}": number for number in range(workloads.VOCABULARY)}
    write_model(folder, workloads.VOCABULARY, workloads.MODEL_TOKENS_MAX)
    tokenizer = Tokenizer(models.WordLevel(words, unk_token="w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)


def serve(counters_file: str, metrics_file: str, arguments: list[str]) -> None:
    """Runs ``python -m sglang.launch_server``."""
    from .gpu import StandIn

    with open(counters_file, "r+b") as file:
        StandIn(Counters.from_buffer(mmap.mmap(file.fileno(), 0)), Path(metrics_file)).install()
    # SGLang would start new Pythons for its scheduler and its detokenizer.
    multiprocessing.set_start_method("fork", force=True)
    multiprocessing.set_start_method = lambda *_, **__: None
    sys.argv = ["launch_server", *arguments]
    runpy.run_module("sglang.launch_server", run_name="__main__")


def bench(result_file: str, urls: list[str], model: str, setup: list[Any], seed: int) -> None:
    """Sends the requests of a workload, and writes their outcomes to the file."""
    from .clients import Clients

    result = Path(result_file)
    os.environ["HOME"] = str(result.parent)  # SGLang's client keeps its prompts there.
    gc.disable()  # A collection in the client would count as inter-token latency.
    result.write_text(json.dumps(Clients(urls, model, workloads.Setup(*setup), seed).run()))


if __name__ == "__main__":
    fork_on_request(prepare, [serve, bench])
