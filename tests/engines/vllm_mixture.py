"""Skips the tests whose engines cannot run in the mixture that scripts/vllm-on-cpu makes."""

import re
from pathlib import Path

import pytest


def is_installed():
    # Each engine imports this module, and a test looks at what else it has imported of p2pkv.
    from p2pkv.engine_versions import folder_of

    return (folder_of("vllm") / "missing_operators.so").exists()


def skip_recurrent_model(model):
    """The older operators for recurrent layers take other arguments than the newer Python gives."""
    if is_installed() and re.search(
        "mamba|linear_attention", Path(model, "config.json").read_text()
    ):
        pytest.skip("vllm-on-cpu cannot compute recurrent states")


def skip_refused_feature(error):
    """vLLM's model runner for CPUs without Triton names what it lacks when an engine starts."""
    refusal = re.search(r"runner without Triton does not yet support: ([\w ,-]+\w)", str(error))
    if refusal and is_installed():
        pytest.skip(f"vllm-on-cpu has no {refusal[1]}")
