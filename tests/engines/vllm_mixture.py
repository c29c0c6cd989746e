"""Fits the tests' engines to the mixture that scripts/vllm-on-cpu makes, or skips them."""

import re
from functools import partial
from pathlib import Path

import pytest


def is_installed():
    # Each engine imports this module, and a test looks at what else it has imported of p2pkv.
    from p2pkv.engine_fit.versions import folder_of

    return (folder_of("vllm") / "missing_operators.so").exists()


def has_recurrent_layers(model):
    """Returns True if this is the mixture, and the model needs ``fit_recurrent_operators``."""
    return is_installed() and bool(
        re.search("mamba|linear_attention", Path(model, "config.json").read_text())
    )


def fit_recurrent_operators():
    """The older operators for recurrent layers keep no state from within a step, so the engine
    must not ask for one."""
    import torch
    from vllm.model_executor.layers.mamba import abstract

    def without_checkpoints(operator, *arguments):
        assert arguments[-2] is None
        return operator(*arguments[:-2])

    abstract.get_kv_cache_checkpoint_alignment = lambda config: None
    for name in "mamba_chunk_scan_fwd_cpu", "chunk_gated_delta_rule_cpu":
        setattr(torch.ops._C, name, partial(without_checkpoints, getattr(torch.ops._C, name)))


def skip_refused_feature(error):
    """vLLM's model runner for CPUs without Triton names what it lacks when an engine starts."""
    refusal = re.search(r"runner without Triton does not yet support: ([\w ,-]+\w)", str(error))
    if refusal and is_installed():
        pytest.skip(f"vllm-on-cpu has no {refusal[1]}")
