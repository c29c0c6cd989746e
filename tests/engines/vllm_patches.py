"""Finds what p2pkv has changed in the vLLM of this process, without asking p2pkv.

This module imports nothing of p2pkv, so that it can tell what an engine has imported.
"""

import sys

import patch_scanner

OF_THE_PLUGIN = ("the plugin",)
OF_THE_ENCODER = (*OF_THE_PLUGIN, "any adapter")
OF_THE_TIER = (*OF_THE_ENCODER, "connector, tier, third party")
OF_THIRD_PARTIES = (*OF_THE_TIER, "third party")
OF_THE_CONNECTOR = (*OF_THE_TIER, "connector")
OF_WINDOWS = ("connector, tier, and such layers",)
ON_INPUTS = "MultiModalKwargsItem.p2pkv_digest"
"""Only an engine that has served a multimodal input has this patch."""


def listed(engines):
    return patch_scanner.listed("vllm", engines)


def made(llm):
    model = llm.llm_engine.engine_core.engine_core.model_executor.driver_worker.get_model()
    return patch_scanner.made("vllm", model)


def imported(llm):
    return {name for name in sys.modules if name.partition(".")[0] == "p2pkv"}
