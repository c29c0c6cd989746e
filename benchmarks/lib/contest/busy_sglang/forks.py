"""Imports SGLang once, and forks for each server and each client (see ``busy.forking``).

Its argument is a folder, where it writes the models.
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

from lib.earlier import ROOT

from ..busy.forking import fork_on_request
from . import workloads
from .counters import Counters
from .models import MODELS, VOCABULARY

PRELOADED = (
    "sglang.srt.entrypoints.http_server",
    "sglang.srt.models.registry",
    f"{__package__}.gpu",
    f"{__package__}.clients",
)


def prepare() -> None:
    for name in PRELOADED:
        import_module(name)
    import_module("sglang.srt.mem_cache.cpp_utils.native_hash").ensure_native_hash()
    _write_models(Path(sys.argv[1]))


def _write_models(folder: Path) -> None:
    import torch
    import transformers
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = {f"w{number}": number for number in range(VOCABULARY)}
    tokenizer = Tokenizer(models.WordLevel(words, unk_token="w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    for name, model in MODELS.items():
        torch.manual_seed(0)
        kind = getattr(transformers, f"{model.family}ForCausalLM")
        kind(kind.config_class(**model.config)).to(torch.bfloat16).save_pretrained(folder / name)
        transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(
            folder / name
        )


def serve(counters_file: str, metrics_file: str, model: str, arguments: list[str]) -> None:
    """Runs ``python -m sglang.launch_server``."""
    from .gpu import StandIn

    if MODELS[model].states:  # Otherwise SGLang caches no states on a CPU.
        sys.path.append(str(ROOT / "tests/engines"))
        import_module("sglang_kernels").for_recurrent_layers()
    with open(counters_file, "r+b") as file:
        StandIn(Counters.from_buffer(mmap.mmap(file.fileno(), 0)), Path(metrics_file)).install()
    # SGLang would start new Pythons for its scheduler and its detokenizer.
    multiprocessing.set_start_method("fork", force=True)
    multiprocessing.set_start_method = lambda *_, **__: None
    sys.argv = ["launch_server", *arguments]
    runpy.run_module("sglang.launch_server", run_name="__main__")


def bench(
    result_file: str, urls: list[str], model: str, setup: list[Any], seed: int, warm_up_file: str
) -> None:
    """Sends the requests of a workload, and writes their outcomes to the file.

    A lasting load takes two calls. The first has no ``warm_up_file``, and the second the first's
    result.
    """
    from .clients import Clients

    result = Path(result_file)
    warm_up = json.loads(Path(warm_up_file).read_text()) if warm_up_file else None
    os.environ["HOME"] = str(result.parent)  # SGLang's client keeps its prompts there.
    gc.disable()  # A collection in the client would count as inter-token latency.
    result.write_text(json.dumps(Clients(urls, model, workloads.Setup(*setup), seed).run(warm_up)))


if __name__ == "__main__":
    fork_on_request(prepare, [serve, bench])
