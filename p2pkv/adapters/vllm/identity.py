"""Which engines may share blocks: the fingerprint of a vLLM engine."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.plans import LOG, WorkerFacts
from p2pkv.errors import ConfigError

log = logs.logger(LOG)

RANDOM = "random"
"""Instead of a seed that is another one in every process."""


def fingerprint(
    engine: Any, block_tokens: int, facts: Sequence[WorkerFacts], seed: str, options: Options
) -> Fingerprint:
    """That of an engine, by its VllmConfig and what its workers said.

    ``seed``: that of the block hashes, where the environment has none.
    Raises ConfigError if the options demand another one.
    """
    model, parallel, cache = engine.model_config, engine.parallel_config, engine.cache_config
    algorithm = cache.prefix_caching_hash_algo
    context = int(getattr(parallel, "decode_context_parallel_size", 1))
    context *= int(getattr(parallel, "prefill_context_parallel_size", 1))
    made = Fingerprint(
        model=(options.model or f"{model.model}@{model.revision or 'main'}")[:512],
        dtype=f"{model.dtype}/{cache.cache_dtype}",
        block_tokens=block_tokens,
        layout="vllm",
        tensor_parallel=parallel.tensor_parallel_size,
        pipeline_parallel=parallel.pipeline_parallel_size,
        context_parallel=context,
        hash_seed=f"{algorithm}:{_seed(algorithm, seed)}",
        extra=(
            ("namespace", options.namespace),
            ("quantization", str(model.quantization)),
            ("memory", "|".join(sorted({fact.layout for fact in facts}))),
        ),
    )
    check_demanded(made, options)
    return made


def check_demanded(made: Fingerprint, options: Options) -> None:
    """Raises ConfigError if the options demand another one."""
    if options.fingerprint not in ("", made.digest()):
        raise ConfigError(
            f"fingerprint = {options.fingerprint!r}: this engine has {made.digest()}: {made}"
        )


def _seed(algorithm: str, default: str) -> str:
    """As vLLM chooses it, which it has not done yet at this time."""
    seed = os.environ.get("PYTHONHASHSEED")
    if seed is None and algorithm.startswith("xxhash"):
        log.warning(
            "block hashes by %s have a random seed: nothing is shared with other engines. Set "
            "PYTHONHASHSEED, or take sha256", algorithm,
        )  # fmt: skip
        return RANDOM
    return default if seed is None else seed
